"""Records the sketch of the step after each snapshot, and compares the one that a restart repeats.

Its samples also show the agent whether the weights are NaN.

A sample has a few fixed elements of the state. On a device, it is read without waiting, so its
values "arrive" later. The "base" of a sketch is its snapshot, or the sample taken there. A rank
keeps its sketches in a few files in shared memory, the "slots". The "origin" is the record that
``mark_snapshot`` attaches to each snapshot. The "verdict" is the result of the comparison.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from keepstep.frameworks.base import FrameworkAdapter
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.sanitizing import cut_text
from keepstep.protocol.status_page import StatusPage
from keepstep.protocol.verification import (
    MAX_DETAIL,
    OTHER_SIZE,
    RANK_SLOTS,
    Explanation,
    SketchFile,
    SketchHeader,
    StepVerdict,
    Verification,
    read_sketch,
    read_sketches,
    read_verdict,
    write_sketch,
    write_verdict,
)
from keepstep.run.evidence import select_evidence
from keepstep.snapshot.sampling import LateSample, select_from_state
from keepstep.snapshot.sketch import (
    LeafSelector,
    NanWatch,
    ReadingKind,
    SelectedLeaves,
    has_trained,
    unpack_sample,
)
from keepstep.state.arrays import is_number, isinstance_by_name
from keepstep.state.saved_stages import RankLocalState

if TYPE_CHECKING:
    from keepstep.run.training import Training

ORIGIN = "verification"  # name of the attached state
MAX_METRICS = 4
NAN_CHECK_S = 60.0  # between two samples of the weights, however rare snapshots are
NAN_STAGE = (
    "a stage ended with weights that were NaN since step {0}. "
    "The next stage has sound weights, so the job goes on. That is normal in a search. "
    "Otherwise, do not use the result of that stage"
)


@dataclass
class _BaseSample:
    """The sample of the state at a snapshot, which is the first half of a sketch.

    ``kept_steps`` are the snapshots whose sketches this one's must not overwrite.
    """

    step: int
    sample: LateSample
    kept_steps: Collection[int]
    has_sketch: bool = False


class _PendingSketch(NamedTuple):
    """A sketch whose sample after ``step`` may still be on its way from the device."""

    base: _BaseSample
    step: int
    after: LateSample


class ResumeVerifier:
    """Verifies that one stage resumes exactly.

    A sketch holds two small samples of the state: one at a snapshot, and one after the next update.
    A restart from that snapshot repeats the update, and compares its result with the sketch.

    ``restored`` is the state that the stage has loaded, if any.
    """

    def __init__(
        self,
        config: RankConfig,
        framework: FrameworkAdapter,
        training: Training,
        status_page: StatusPage | None,
        restored: RankLocalState | None,
    ) -> None:
        self._config = config
        self._framework = framework
        self._training = training
        self._unsampled_parts = training.trainer.unsampled_parts if training.trainer else ()
        self._place = config.position
        self._job_id = os.environ.get("KEEPSTEP_JOB_ID", "")
        # Ranks with roles train asynchronously, so no step can be repeated.
        self._is_active = config.verifies and config.role is None
        self._has_stepped = False
        self._last_verification: Verification | None = None
        self._expected_sketch: SketchFile | None = None  # for the step that will be repeated
        self.compared_step: int | None = None  # that step
        self.verdict: StepVerdict | None = None
        self._selector_by_part: dict[str, LeafSelector] = {}
        self._sampling_problem = ""  # why the newest sample lacks something
        self._current_sample: LateSample | None = None  # None until this step is sampled
        # All ranks sample now. Only then may we call a ``state_dict``, which may be a collective.
        self._is_in_lockstep = False
        self._snapshot_sample: _BaseSample | None = None
        self._pending_sketches: deque[_PendingSketch] = deque()
        # For each slot, the step of the snapshot whose sketch it holds; 0 if the slot is empty.
        self._base_step_by_slot = [0] * RANK_SLOTS
        # The step of the newest snapshot that was taken for a checkpoint.
        self._pinned_step = 0
        self._status_page = status_page
        self._nan_watch = NanWatch()
        self._sampled_at = time.monotonic()
        self._samples_to_check_for_nan: deque[tuple[int, LateSample]] = deque()  # (step, sample)
        # The step since which the previous stage was NaN. 0 once this one has valid weights.
        self._earlier_nan_step = 0
        # Take over the result of the last verification, unless another job has saved the state.
        origin = restored.attached.get(ORIGIN) if restored else None
        self._restored_origin: dict[str, Any] = origin if isinstance(origin, dict) else {}
        is_same_job = self._restored_origin.get("job") == self._job_id
        if is_same_job and self._restored_origin.get("last") in list(Verification):
            self._last_verification = Verification(self._restored_origin["last"])
        self._inherit_nan()

    def _inherit_nan(self) -> None:
        """Take over the step since which the weights are NaN, from the restored snapshot.

        A snapshot records that step, because the coordinator may be lost before it has rolled the
        job back. We show the step on the status page again, for the next coordinator.
        """
        # So far, the status page shows what the previous stage has left.
        self._earlier_nan_step = self._nan_since
        # "nan_until" is the job's step of that snapshot. If the job has come further in a later
        # stage, the record is out of date.
        is_newest = self._restored_origin.get("nan_until") == self._training.job_steps
        if self._status_page and is_newest and self._restored_origin.get("job") == self._job_id:
            self._status_page.mark_weights(self._restored_origin["nan_since"], is_ruined=True)
        self._nan_watch = NanWatch(follows_nan=self._nan_since > 0)

    @property
    def _nan_since(self) -> int:
        return self._status_page.nan_since if self._status_page else 0

    def mark_snapshot(self, rank_local: RankLocalState) -> None:
        """Attach to a snapshot what ties it to its sketch, and since when its weights are NaN."""
        if self._is_active:
            rank_local.attached[ORIGIN] = {
                "job": self._job_id,
                "generation": self._place.generation,
                "last": str(self._last_verification or ""),
            }
        if self._nan_since:
            rank_local.attached.setdefault(ORIGIN, {}).update(
                job=self._job_id, nan_since=self._nan_since, nan_until=self._training.job_steps
            )

    def forget_selections(self) -> None:
        """Choose the sampled leaves again. Call it when the state has another structure."""
        self._selector_by_part = {}

    # -- recording

    def step_finished(self, metrics: Mapping[str, Any]) -> None:
        """Sample the state if a sketch or a comparison needs this step.

        A step may complete the sketch of the newest snapshot. After a restart, it may also be the
        repeated step that we compare with an earlier sketch.
        """
        # While the weights are NaN, sample each step, because the script may restore them.
        checks_nan = self._nan_since or time.monotonic() - self._sampled_at > NAN_CHECK_S
        if not self._is_active:
            if checks_nan:
                self.sample_weights()
                self.store_sketches()
            return
        step = self._training.job_steps
        base = self._snapshot_sample
        self._current_sample = None
        # All ranks sample the step right after a snapshot, or after the restored one (the job's
        # step 1 follows neither). Only while all ranks sample together ("in lockstep") may a sample
        # call a ``state_dict``, which may be a collective.
        follows_restore = step > 1 and not self._has_stepped
        follows_snapshot = (step == base.step + 1) if base else follows_restore
        self._is_in_lockstep = follows_snapshot or self._place.world_size == 1
        if follows_snapshot or checks_nan:
            self._take_sample(metrics)
        if not self._has_stepped:
            self._has_stepped = True
            self._adopt_earlier_sketches()
            self._find_expected_sketch()
        if self._expected_sketch is not None and self._expected_sketch.header.step == step:
            self._compare_repeated_step(self._expected_sketch, self._take_sample(metrics))
        # A sketch needs a step that changes the weights. With gradient accumulation, that may be
        # many steps after the snapshot, so try after 1, 2, 4, ... steps.
        if base and not base.has_sketch and (step - base.step).bit_count() == 1:
            self._pending_sketches.append(_PendingSketch(base, step, self._take_sample(metrics)))
        self.store_sketches()

    def snapshot_begins(self, held_steps: Collection[int], is_pinned: bool) -> None:
        """Sample the state of a new snapshot, from which a restart would resume.

        ``held_steps`` are the steps of the rank's other snapshots, whose sketches must stay.
        """
        # Without verification, a sample only checks for NaN. That check is needed at snapshots for
        # checkpoints (``is_pinned``), and at the first snapshot, when there is no sample yet.
        if self._is_active or is_pinned or self._current_sample is None:
            self.sample_weights()
        if not self._is_active:
            return
        step = self._training.job_steps
        sample = self._take_sample({})  # returns the sample that was just taken
        if self._snapshot_sample and not self._snapshot_sample.has_sketch:
            # This is the last chance for the previous snapshot to get its sketch.
            self._pending_sketches.append(_PendingSketch(self._snapshot_sample, step, sample))
        # Also keep the sketch of the newest checkpoint, even if its snapshot is gone.
        self._snapshot_sample = _BaseSample(step, sample, {*held_steps, self._pinned_step})
        if is_pinned:
            self._pinned_step = step

    def complete_sketch(self) -> None:
        """Give the newest snapshot its sketch now, because no step follows."""
        base = self._snapshot_sample
        if base and not base.has_sketch:
            self.sample_weights()
            sample = self._take_sample({})
            sample.wait()
            self._pending_sketches.append(_PendingSketch(base, self._training.job_steps, sample))
            self.store_sketches()

    def sample_weights(self) -> None:
        """Sample the current state, which also shows whether the weights are NaN.

        Without verification, only the first snapshot and those for checkpoints need that. Ranks
        with roles take no samples.
        """
        if self._config.role is not None:
            return
        if not (self._is_active and self._is_in_lockstep):
            # Discard the cached sample. Without verification, it may be of an earlier step. With
            # verification, it was taken outside lockstep, so it lacks the parts that need a
            # ``state_dict``. All ranks get here at the same step, so the new one may include them.
            self._current_sample = None
            self._is_in_lockstep = self._is_active
        self._take_sample({})

    def store_sketches(self) -> None:
        """Store the sketches whose values have arrived."""
        self._check_arrived_samples_for_nan()
        while self._pending_sketches and self._pending_sketches[0].after.has_arrived():
            base, step, after = self._pending_sketches.popleft()
            # A snapshot may have several candidates for its second sample. The first one in
            # which the weights have changed completes the sketch.
            if not base.has_sketch and has_trained(base.sample.wait(), after.wait()):
                base.has_sketch = True
                header = SketchHeader(
                    base.step,
                    step,
                    self._place.generation,
                    self._place.world_size,
                    self._training.step_seconds,
                    self._last_verification,
                    self._training.stage.must_repeat_step,
                )
                # ``kept_steps`` are the snapshots that a restart may still use, so their
                # sketches must not be overwritten.
                self._write_to_slot(
                    SketchFile(header, base.sample.packed + after.packed), base.kept_steps
                )

    def _check_arrived_samples_for_nan(self) -> None:
        """Show on the status page whether the samples that have arrived are ruined by NaN.

        Leave a note once the weights are valid again after a stage that ended with NaN.
        """
        while self._samples_to_check_for_nan:
            step, sample = self._samples_to_check_for_nan[0]
            if not sample.has_arrived():
                break
            self._samples_to_check_for_nan.popleft()
            is_ruined = self._nan_watch.is_ruined(sample.wait())  # None: it proves nothing
            if self._status_page and is_ruined is not None:
                self._status_page.mark_weights(step, is_ruined)
            if self._earlier_nan_step and not self._nan_since and self._config.shm:
                text = NAN_STAGE.format(self._earlier_nan_step)
                self._earlier_nan_step = 0
                leave_note(self._config.shm, self._place.rank, EventReason.DIVERGED, text, text)

    def _write_to_slot(self, sketch: SketchFile, kept_steps: Collection[int]) -> None:
        """Store a sketch in one of the rank's slots, and spare those of ``kept_steps``."""
        assert self._config.shm is not None
        base_step = sketch.header.base_step

        def keep_priority(step: int) -> tuple[bool, bool, int]:
            """Overwrite the same step first, then the oldest one that need not be kept."""
            is_kept = step > 0 and step in kept_steps
            return step != base_step, is_kept, step

        slot = self._base_step_by_slot.index(min(self._base_step_by_slot, key=keep_priority))
        self._base_step_by_slot[slot] = base_step
        with contextlib.suppress(OSError):  # then the resume says that it has no sketch
            write_sketch(self._config.shm, self._place.rank, slot, sketch)

    def _take_sample(self, metrics: Mapping[str, Any]) -> LateSample:
        """Return the sample of the current step, and take it unless that has happened.

        Besides values of the state, it holds some of the step's ``metrics`` as hints, and its
        evidence.
        """
        if self._current_sample is None:
            try:
                self._current_sample = LateSample([*self._select_leaves(), *_select_hints(metrics)])
            except Exception as error:
                # A part's own code may raise anything, so go on with an empty sample. If the state
                # cannot be saved either, the next snapshot reports that.
                self._current_sample = LateSample(())
                self._sampling_problem = (
                    f"KeepStep cannot sample the state ({type(error).__name__})"
                )
                # The state's structure may have changed, so choose the sampled values again.
                self.forget_selections()
            if self._is_active:
                with contextlib.suppress(Exception):  # an unusual batch must not cost the verdict
                    evidence = select_evidence(self._training, self._framework.random_state())
                    self._current_sample.extend(LateSample(evidence))
            self._sampled_at = time.monotonic()
            self._samples_to_check_for_nan.append((self._training.job_steps, self._current_sample))
        return self._current_sample

    def _select_leaves(self) -> SelectedLeaves:
        """Yield (path, kind, value) for the values to sample from each of the stage's parts."""
        for name, part in self._training.parts.items():
            if name in self._unsampled_parts:
                continue
            if isinstance_by_name(part, "torch.utils.data.DataLoader"):
                continue  # reading its state may start an epoch
            # Prefer the framework's fast selector. The general one reads the part's whole state.
            if name not in self._selector_by_part:
                chosen = self._framework.choose_samples(name, part)
                self._selector_by_part[name] = chosen or select_from_state
            select = self._selector_by_part[name]
            calls_state_dict = select is select_from_state and hasattr(part, "state_dict")
            # A ``state_dict`` may be a collective, which would hang unless all ranks call it.
            if calls_state_dict and not self._is_in_lockstep:
                continue
            for path, kind, leaf in select(part):
                yield name + path, kind, leaf

    # -- comparing

    def _adopt_earlier_sketches(self) -> None:
        """Note which slots hold sketches from before the restart, and delete the outdated ones.

        It runs after the stage's first step in this process.
        """
        shm = self._config.shm
        rank = self._place.rank
        assert shm is not None
        for slot in range(RANK_SLOTS):
            sketch = read_sketch(shm, rank, slot)
            if sketch is None:
                continue
            # A sketch beyond the steps of the other stages belongs to this stage. It may hold a
            # verdict that the restored snapshot lacks.
            if sketch.header.base_step > self._training.job_steps - self._training.steps:
                self._last_verification = self._last_verification or sketch.header.last_verification
            # Keep the sketches up to the restored snapshot. Later ones describe steps that this
            # generation trains again, so remove them.
            if sketch.header.base_step < self._training.job_steps:
                self._base_step_by_slot[slot] = sketch.header.base_step
            else:
                with contextlib.suppress(OSError):
                    NodeFiles(shm).sketch(rank, slot).unlink()

    def _find_expected_sketch(self) -> None:
        """After a restart's first step, find the sketch to compare with, or publish why not."""
        shm = self._config.shm
        restore = self._config.restore
        assert shm is not None
        # An earlier stage may have given the verdict.
        if restore is None or read_verdict(shm, self._place.rank, self._place.generation):
            return
        # One step has run, so the restored snapshot is that of the step before.
        sketch = read_sketches(shm, self._place.rank).get(self._training.job_steps - 1)
        obstacle = self._find_obstacle(sketch, restore.world_size)
        if obstacle:
            self._publish_verdict(Verification.UNVERIFIED, step=None, detail=obstacle)
        else:
            assert sketch is not None
            self._expected_sketch = sketch
            self.compared_step = sketch.header.step

    def _find_obstacle(self, sketch: SketchFile | None, saved_world_size: int | None) -> str | None:
        """Return why the resume cannot be compared with ``sketch``, or None if it can.

        ``saved_world_size`` is None unless another number of ranks has saved the state.
        """
        sketch_has_other_size = sketch and sketch.header.world_size != self._place.world_size
        if saved_world_size is not None or sketch_has_other_size:
            return OTHER_SIZE
        names = self._training.settings.changed_names
        if names:
            return f"Settings have changed, so no step can have the same result: {', '.join(names)}"
        if self._training.steps == 1:
            return "Training went on with the first step of a stage, which has no sketch"
        if self._restored_origin and self._restored_origin.get("job") != self._job_id:
            return "The state comes from another job, whose code or settings may differ"
        # The sketch fits only if the generation that took the restored snapshot has recorded it.
        if sketch is not None and sketch.header.generation == self._restored_origin.get(
            "generation"
        ):
            return None
        # There is no such sketch, so give the most likely reason.
        if self._last_verification and self._last_verification.has_passed:
            return (
                f"An earlier resume of this stage was {self._last_verification}, "
                "so KeepStep did not go back to repeat a step"
            )
        return self._sampling_problem or "No recorded update was repeated"

    def _compare_repeated_step(self, sketch: SketchFile, repeated: LateSample) -> None:
        """Compare the sample after the repeated step with its sketch, and publish the verdict."""
        # A script without NumPy loads it only now.
        from keepstep.snapshot.comparison import compare_step

        step = sketch.header.step
        self._expected_sketch = None
        # Many updates on a device amplify rounding, which the comparison takes into account.
        updates = self._framework.count_device_updates()
        try:
            before, rest = unpack_sample(sketch.body)
            after, _ = unpack_sample(rest)
            verification, detail, explanation = compare_step(
                before, after, repeated.wait(), updates, self._framework.has_tuned_kernels()
            )
        except (ValueError, TypeError, LookupError):
            verification = Verification.UNVERIFIED
            detail = "has a sketch that cannot be read"
            explanation = None
        # Store the result in the sketch for later restarts. UNVERIFIED replaces no earlier result.
        if verification is not Verification.UNVERIFIED or self._last_verification is None:
            self._last_verification = verification
            header = replace(sketch.header, last_verification=verification)
            self._write_to_slot(replace(sketch, header=header), kept_steps=())
        self._publish_verdict(verification, step, f"Step {step} {detail}", explanation)

    def _publish_verdict(
        self,
        verification: Verification,
        step: int | None,
        detail: str,
        explanation: Explanation | None = None,
    ) -> None:
        assert self._config.shm is not None
        self.verdict = StepVerdict(
            self._place.generation,
            verification,
            step,
            cut_text(detail, MAX_DETAIL),
            explanation or Explanation(),
        )
        write_verdict(self._config.shm, self._place.rank, self.verdict)


def _select_hints(metrics: Mapping[str, Any]) -> SelectedLeaves:
    """Yield a step's first metrics for the sample, where they serve only as hints."""
    for name, value in islice(metrics.items(), MAX_METRICS):
        tensor_class = getattr(sys.modules.get("torch"), "Tensor", None)
        if is_number(value) or type(value) is tensor_class:
            yield f"metric {name}", ReadingKind.HINT, value
