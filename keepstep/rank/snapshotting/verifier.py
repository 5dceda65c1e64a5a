"""Records the sketch of the step after each snapshot, and compares the one that a restart repeats.

It never ends a training. Its samples also show the agent whether the weights are NaN.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, Any

from keepstep.frameworks.base import FrameworkAdapter
from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.sanitizing import cut_text
from keepstep.protocol.status_page import StatusPage
from keepstep.protocol.verification import (
    MAX_DETAIL,
    RANK_SLOTS,
    SketchFile,
    SketchHeader,
    StepVerdict,
    Verification,
    read_sketch,
    read_sketches,
    read_verdict,
    write_sketch,
)
from keepstep.reasons import EventReason
from keepstep.state.arrays import is_number, isinstance_by_name
from keepstep.state.rank_local import RankLocalState
from keepstep.verification.nan_watch import NanWatch
from keepstep.verification.sampling import LateSample
from keepstep.verification.selection import select_from_state
from keepstep.verification.sketch import (
    LeafSelector,
    ReadingKind,
    SelectedLeaves,
    has_trained,
    unpack_sample,
)

if TYPE_CHECKING:
    from keepstep.rank.stages.stage import TrainingStage

ORIGIN = "verification"  # name of the attached state
MAX_METRICS = 4
NAN_STAGE = (
    "a stage ended with weights that were NaN since step {0}. "
    "The next stage has sound weights, so the job goes on. That is normal in a search. "
    "Otherwise, do not use the result of that stage"
)


@dataclass
class _BaseSample:
    """The sample at a snapshot.

    ``kept_steps``: of the snapshots whose sketches its own must not overwrite.
    """

    step: int
    sample: LateSample
    kept_steps: Collection[int]
    has_sketch: bool = False


class ResumeVerifier:
    """Verifies that one stage resumes exactly. It does nothing before ``begin``.

    ``sample_seconds``: what the newest sample has cost.
    """

    def __init__(
        self,
        environment: RankConfig,
        framework: FrameworkAdapter,
        stage: TrainingStage,
        status_page: StatusPage | None,
    ) -> None:
        self._environment = environment
        self._framework = framework
        self._stage = stage
        self._place = environment.place
        self._job = os.environ.get("KEEPSTEP_JOB_ID", "")
        self._is_active = False
        self._has_stepped = False
        self._origin: dict[str, Any] = {}  # of the restored state
        self._last: Verification | None = None
        self._expected: SketchFile | None = None  # of the step that will be repeated
        self._selections: dict[str, LeafSelector] = {}
        self._problem = ""  # why the newest sample lacks something
        self._newest: LateSample | None = None  # of the current step
        # All ranks sample now. Only then may we call a ``state_dict``, which may be a collective.
        self._is_in_lockstep = False
        self._base: _BaseSample | None = None
        self._arriving: deque[tuple[_BaseSample, int, LateSample]] = deque()
        self._lock = threading.RLock()  # the thread of a background copy stores sketches too
        self._slots = [0] * RANK_SLOTS  # the base step in each
        self._pinned_step = 0
        self._step_seconds = 0.0
        self.sample_seconds = 0.0
        self._status_page = status_page
        self._nan_watch = NanWatch()
        self._unchecked: deque[tuple[int, LateSample]] = deque()  # for NaN, with their steps
        # The step since which the previous stage was NaN. 0 once this one has valid weights.
        self._earlier_nan_step = 0

    def begin(self, restored: RankLocalState | None) -> None:
        """Start to verify, unless this rank has a role or runs a trial.

        Ranks with roles train asynchronously, so no step can be repeated.
        A trial makes its own comparison, or measures.
        """
        self._is_active = (
            self._environment.verifies
            and self._environment.role is None
            and self._environment.trial is None
        )
        origin = restored.attached.get(ORIGIN) if restored else None
        self._origin = origin if isinstance(origin, dict) else {}
        if self._origin.get("job") == self._job and self._origin.get("last") in list(Verification):
            self._last = Verification(self._origin["last"])
        self._inherit_nan()

    def _inherit_nan(self) -> None:
        """Take over the step since which the weights are NaN.

        A snapshot records it, because its coordinator may be lost before it rolls back.
        """
        self._earlier_nan_step = self._nan_since
        # False if a later stage has followed.
        is_newest = self._origin.get("nan_until") == self._stage.job_steps
        if self._status_page and is_newest and self._origin.get("job") == self._job:
            self._status_page.mark_weights(self._origin["nan_since"], is_ruined=True)
        self._nan_watch = NanWatch(follows_nan=self._nan_since > 0)

    @property
    def _nan_since(self) -> int:
        return self._status_page.nan_since if self._status_page else 0

    def mark_snapshot(self, own: RankLocalState) -> None:
        """Add what ties a snapshot to its sketch."""
        if self._is_active:
            own.attached[ORIGIN] = {
                "job": self._job,
                "generation": self._place.generation,
                "last": str(self._last or ""),
            }
        if self._nan_since:
            own.attached.setdefault(ORIGIN, {}).update(
                job=self._job, nan_since=self._nan_since, nan_until=self._stage.job_steps
            )

    def forget_selections(self) -> None:
        """Choose the sampled leaves again. Call it when the state has another structure."""
        self._selections = {}

    # -- recording

    def step_finished(self, metrics: Mapping[str, Any], seconds: float) -> None:
        if not self._is_active:
            if self._nan_since:
                self.sample_weights()
                self.store_sketches()
            return
        step = self._stage.job_steps
        base = self._base
        self._newest = None
        self._step_seconds = seconds
        follows_restore = step > 1 and not self._has_stepped
        follows_snapshot = (step == base.step + 1) if base else follows_restore
        self._is_in_lockstep = follows_snapshot or self._place.world_size == 1
        if follows_snapshot or self._nan_since:  # the script may restore its weights in any step
            self._take_sample(metrics)
        if not self._has_stepped:
            self._has_stepped = True
            self._survey_slots()
            self._find_expected()
        if self._expected is not None and self._expected.header.step == step:
            self._compare(self._expected, self._take_sample(metrics))
        # The next update may be many steps away, so sample after 1, 2, 4, ... steps.
        if base and not base.has_sketch and (step - base.step).bit_count() == 1:
            self._arriving.append((base, step, self._take_sample(metrics)))
        self.store_sketches()

    def snapshot_begins(self, held_steps: Collection[int], is_pinned: bool) -> None:
        """Sample the state from which a restart would resume.

        ``held_steps``: of the rank's other snapshots.
        """
        if self._is_active or is_pinned or self._newest is None:
            self.sample_weights()
        if not self._is_active:
            return
        step = self._stage.job_steps
        sample = self._take_sample({})
        if self._base and not self._base.has_sketch:
            self._arriving.append((self._base, step, sample))
        self._base = _BaseSample(step, sample, {*held_steps, self._pinned_step})
        if is_pinned:
            self._pinned_step = step

    def sample_weights(self) -> None:
        """Sample the state of a snapshot.

        Without verification, only the first one and those for checkpoints need that.
        """
        if self._environment.role is not None or self._environment.trial is not None:
            return
        if not (self._is_active and self._is_in_lockstep):
            self._newest = None
            self._is_in_lockstep = self._is_active
        self._take_sample({})

    def store_sketches(self) -> None:
        """Store the sketches whose values have arrived. Any thread may call it."""
        with self._lock:
            self._check_weights()
            while self._arriving and self._arriving[0][2].has_arrived():
                base, step, after = self._arriving.popleft()
                if not base.has_sketch and has_trained(base.sample.wait(), after.wait()):
                    base.has_sketch = True
                    header = SketchHeader(
                        base.step,
                        step,
                        self._place.generation,
                        self._place.world_size,
                        self._step_seconds,
                        self._last,
                    )
                    self._write(
                        SketchFile(header, base.sample.packed + after.packed), base.kept_steps
                    )

    def _check_weights(self) -> None:
        while self._unchecked and self._unchecked[0][1].has_arrived():
            step, sample = self._unchecked.popleft()
            is_ruined = self._nan_watch.is_ruined(sample.wait())
            if self._status_page and is_ruined is not None:
                self._status_page.mark_weights(step, is_ruined)
            if self._earlier_nan_step and not self._nan_since and self._environment.shm:
                text = NAN_STAGE.format(self._earlier_nan_step)
                self._earlier_nan_step = 0
                leave_note(
                    self._environment.shm, self._place.rank, EventReason.DIVERGED, text, text
                )

    def _write(self, sketch: SketchFile, kept_steps: Collection[int]) -> None:
        assert self._environment.shm is not None
        base_step = sketch.header.base_step

        def keep_priority(step: int) -> tuple[bool, bool, int]:
            """Overwrite the same step first, then the oldest one that need not be kept."""
            is_kept = step > 0 and step in kept_steps
            return step != base_step, is_kept, step

        slot = self._slots.index(min(self._slots, key=keep_priority))
        self._slots[slot] = base_step
        with contextlib.suppress(OSError):  # then the resume says that it has no sketch
            write_sketch(self._environment.shm, self._place.rank, slot, sketch)

    def _take_sample(self, metrics: Mapping[str, Any]) -> LateSample:
        if self._newest is None:
            begun = time.perf_counter()
            try:
                self._newest = LateSample([*self._select_leaves(), *_select_hints(metrics)])
            except Exception as error:
                # A part's own code may raise anything, and the next snapshot reports what matters.
                self._newest = LateSample(())
                self._problem = f"KeepStep cannot sample the state ({type(error).__name__})"
                self.forget_selections()
            self._unchecked.append((self._stage.job_steps, self._newest))
            self.sample_seconds = time.perf_counter() - begun
        return self._newest

    def _select_leaves(self) -> SelectedLeaves:
        for name, part in self._stage.parts.items():
            if name in self._stage.unsampled_parts:
                continue
            if isinstance_by_name(part, "torch.utils.data.DataLoader"):
                continue  # reading its state may start an epoch
            if name not in self._selections:
                chosen = self._framework.choose_samples(name, part)
                self._selections[name] = chosen or select_from_state
            select = self._selections[name]
            calls_state_dict = select is select_from_state and hasattr(part, "state_dict")
            if calls_state_dict and not self._is_in_lockstep:
                continue
            for path, kind, leaf in select(part):
                yield name + path, kind, leaf

    # -- comparing

    def _survey_slots(self) -> None:
        """Take over the sketches of earlier generations, except for steps that this one repeats."""
        shm = self._environment.shm
        rank = self._place.rank
        assert shm is not None
        for slot in range(RANK_SLOTS):
            sketch = read_sketch(shm, rank, slot)
            if sketch is None:
                continue
            # The verdict may be newer than the snapshot.
            if sketch.header.base_step > (self._stage.steps_elsewhere or 0):
                self._last = self._last or sketch.header.last_verification
            if sketch.header.base_step < self._stage.job_steps:
                self._slots[slot] = sketch.header.base_step
            else:
                with contextlib.suppress(OSError):
                    NodeFiles(shm).sketch(rank, slot).unlink()

    def _find_expected(self) -> None:
        shm = self._environment.shm
        restore = self._environment.restore
        assert shm is not None
        # An earlier stage may have given the verdict.
        if restore is None or read_verdict(shm, self._place.rank, self._place.generation):
            return
        sketch = read_sketches(shm, self._place.rank).get(self._stage.job_steps - 1)
        obstacle = self._find_obstacle(sketch, restore.world_size)
        if obstacle:
            self._publish(Verification.UNVERIFIED, step=None, detail=obstacle)
        else:
            self._expected = sketch

    def _find_obstacle(self, sketch: SketchFile | None, saved_world_size: int | None) -> str | None:
        """Return why there is nothing to compare."""
        sketch_has_other_size = sketch and sketch.header.world_size != self._place.world_size
        if saved_world_size is not None or sketch_has_other_size:
            return "The number of ranks has changed, so no step can have the same result"
        names = self._stage.settings.changed_names
        if names:
            return f"Settings have changed, so no step can have the same result: {', '.join(names)}"
        if self._stage.steps == 1:
            return "Training went on with the first step of a stage, which has no sketch"
        if self._origin and self._origin.get("job") != self._job:
            return "The state comes from another job, whose code or settings may differ"
        if sketch is not None and sketch.header.generation == self._origin.get("generation"):
            return None
        if self._last and self._last.has_passed:
            return (
                f"An earlier resume of this stage was {self._last}, "
                "so KeepStep did not go back to repeat a step"
            )
        return self._problem or "No recorded update was repeated"

    def _compare(self, sketch: SketchFile, repeated: LateSample) -> None:
        # A script without NumPy loads it only now.
        from keepstep.verification.comparison import compare_step

        step = sketch.header.step
        self._expected = None
        updates = self._framework.count_device_updates()
        try:
            before, rest = unpack_sample(sketch.body)
            after, _ = unpack_sample(rest)
            verification, detail, _ = compare_step(before, after, repeated.wait(), updates)
        except (ValueError, TypeError, LookupError):
            verification = Verification.UNVERIFIED
            detail = "has a sketch that cannot be read"
        if verification is not Verification.UNVERIFIED or self._last is None:
            self._last = verification
            header = replace(sketch.header, last_verification=verification)
            with self._lock:
                self._write(replace(sketch, header=header), kept_steps=())
        self._publish(verification, step, f"Step {step} {detail}")

    def _publish(self, verification: Verification, step: int | None, detail: str) -> None:
        assert self._environment.shm is not None
        verdict = StepVerdict(
            self._place.generation, verification, step, cut_text(detail, MAX_DETAIL)
        )
        with contextlib.suppress(OSError):  # then the coordinator reports that there is none
            write_atomically(
                NodeFiles(self._environment.shm).verification(self._place.rank),
                json.dumps(vars(verdict)).encode(),
            )


def _select_hints(metrics: Mapping[str, Any]) -> SelectedLeaves:
    for name, value in islice(metrics.items(), MAX_METRICS):
        if is_number(value) or type(value) is getattr(sys.modules.get("torch"), "Tensor", None):
            yield f"metric {name}", ReadingKind.HINT, value
