"""A rank's current stage: its parts, its steps, and everything that watches them.

- "Attached" state is what KeepStep or a trainer saves beside the parts. ``attach(name, function)``
  saves the function's result with each snapshot, and returns what was restored under that name.
- ``settings`` are values such as the learning rate. One that the user has changed since the
  snapshot wins over the restored one.
- ``data`` tracks which batches training has used.
- A "window" is a series of steps that accumulate gradients for one update.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from types import MethodType
from typing import Any, Protocol

from keepstep.common.script_loops import find_step_loops
from keepstep.common.user_code import find_calls
from keepstep.frameworks.base import FrameworkAdapter, StepListener
from keepstep.frameworks.data_positions import PREFETCHING, DataPositions
from keepstep.protocol.report import RankPhase
from keepstep.rank.reporting.reporter import RankReporter
from keepstep.rank.stages.sequence import StageSequence
from keepstep.rank.stages.weights_watch import WeightsWatch
from keepstep.rank.stages.window_watch import WindowWatch
from keepstep.reasons import EventReason
from keepstep.state.hyperparameters import PartHyperparameters
from keepstep.state.in_place import OriginalArrays
from keepstep.state.model_files import SOURCES, FolderRelocation, current_folders
from keepstep.state.parts import is_new_state, refill_container
from keepstep.state.rank_local import RankLocalState
from keepstep.state.saved_stages import SOURCE_FOLDERS, SavedStage
from keepstep.verification.unsaved_state import UnsavedStateWatch

CHANGED = (
    "The state has changed since run.restore: {found}. "
    "A restart from step {step} or later will fail unless the script makes the same changes "
    "before run.restore. After keepstep.start(), `run.steps` tells which step will be restored"
)


OPEN_WINDOW = "open_window"  # name of the attached state
WINDOW_LOST = (
    "The earlier training ended inside an accumulation window, "
    "whose gradients KeepStep does not save. The next update lacks them. "
    "To extend a job exactly, let it end right after an update"
)
WORK_AFTER_STEP = (
    "The work at {place} comes after run.step, so a restart can skip it once. "
    "Move it before run.step"
)
RESTARTED_LOOP = (
    "Training resumed after step {step}, but the loop at {place} always runs its full number "
    "of iterations. The job may train longer than you asked. "
    "Use `while run.steps < N:`, or start the range at `run.steps`"
)
EMPTY_PASS = (
    "Training resumed after the last batch of an epoch, so the loader's first pass was empty. "
    "Check that the loop at {place} ran once for each epoch. "
    "If it did not, let run.steps end that loop"
)


class StepHook(Protocol):
    """A watcher that a stage calls after each step."""

    def step_finished(self) -> None: ...


class TrainingStage:
    """One training, from before its ``run.restore`` to its end.

    Its "parts" are the objects that the script passes to ``run.restore``. ``job_steps`` counts the
    finished steps of all stages. Nothing that a stage holds may refer back to it. Otherwise its
    model would stay in memory while the next stage builds its own.
    """

    def __init__(
        self,
        framework: FrameworkAdapter,
        stages: StageSequence,
        reporter: RankReporter,
        job_steps: int,
    ) -> None:
        self._framework = framework
        self._stages = stages
        self._warn = reporter.warn
        self._warn_unsaved = partial(self._warn, EventReason.STATE_NOT_SAVED)
        self.job_steps = job_steps
        # How many of ``job_steps`` belong to other stages; None until this stage begins.
        self.steps_of_other_stages: int | None = None
        self.stepped = False  # the stage has made a step in this process
        self.last_step_ended_at: float | None = None  # seconds of ``perf_counter``
        # Whether the script has read ``run.steps`` before ``run.restore``. Our own code reads
        # ``TrainingStage.steps`` instead, which does not set this flag.
        self.script_read_steps_early = False
        self.elastic = False
        self.memory: dict[str, Any] = {}  # for trainers; not saved
        # The parts that are too slow to sample for the verification of a resume.
        self.unsampled_parts: Collection[str] = ()
        # Each function returns extra state that is saved under its name. See ``attach``.
        self.attached: dict[str, Callable[[], Any]] = {}
        self._restored_attached: dict[str, Any] = {}  # dropped at the first step
        self._parts: dict[str, Any] | None = None
        # The parts that are plain lists or dicts, and that the script has never replaced.
        self._in_place_containers: dict[str, Any] = {}
        self._original_arrays = OriginalArrays({})
        self._structure: dict[str, dict[str, Any]] = {}  # result of FrameworkAdapter.structure
        self._listeners: list[StepListener] = []
        self.settings = PartHyperparameters()
        self.weights = WeightsWatch({})
        self.unsaved_state_watch: UnsavedStateWatch | None = None
        self._replaying = partial(reporter.phase, RankPhase.RESTORE)
        self.data = DataPositions({}, 1, self._warn_unsaved, framework.device, self._replaying)
        self.window = WindowWatch(framework, {}, self._warn_unsaved)
        self._hooks = self._list_hooks()

    @property
    def steps(self) -> int:
        """The finished steps of this stage. See ``Run.steps``."""
        if self.steps_of_other_stages is None:
            return self._stages.expected_steps()
        return self.job_steps - self.steps_of_other_stages

    @property
    def delays_snapshot(self) -> bool:
        """Whether a snapshot must wait, because a restart from the newest step would not be exact.

        That is so at the end of an epoch, and inside an accumulation window.
        """
        return self.data.is_epoch_end_pending or self.window.steps > 0

    @property
    def restored(self) -> bool:
        return self._parts is not None

    @property
    def parts(self) -> dict[str, Any]:
        """The parts passed to ``run.restore``; empty before that call."""
        return dict(self._parts or {})

    # -- restoring

    def begin(self, parts: dict[str, Any], world_size: int) -> None:
        """Note the parts as the script has built them."""
        device = self._framework.device
        self.data = DataPositions(parts, world_size, self._warn_unsaved, device, self._replaying)
        self._framework.begin(parts)
        self.settings = self._framework.settings(parts)

    def load(self, script_parts: dict[str, Any], elastic: bool, rank: int) -> SavedStage | None:
        """Load the stage's saved state into the script's parts, and begin to watch them.

        Return that state, or None if the stage has none. The loaded parts are then in ``parts``,
        and may be other objects than the script's. Raises StateError.
        """
        parts = script_parts
        with self._stages.begin(script_parts, elastic) as saved:
            # Remember the arrays that the script has built. A CUDA graph or another variable may
            # refer to them, so ``put_back`` below copies the restored values into them.
            originals = OriginalArrays(script_parts)
            self._original_arrays = originals
            # A state from ``start_from`` may name files only in these folders. None: no limit.
            SOURCES.folders = saved.rank_local.attached.get(SOURCE_FOLDERS) if saved else None
            if saved is not None:
                parts = self._framework.apply(parts, saved.shared, saved.rank_local)
                # A rank that is new after a resize needs its own random numbers.
                self._framework.reseed(saved.reseed, parts, rank)
                self._restored_attached = saved.rank_local.attached
        self.job_steps = self._stages.job_steps
        self.steps_of_other_stages = self.job_steps - (saved.steps if saved else 0)
        parts = self._adapt_to_script(parts)
        parts = originals.put_back(parts, saved.rank_local if saved else None)
        parts = self._refill_containers(script_parts, parts)
        if saved is not None:
            # In a search for hyperparameters, other settings may mean that we have loaded the state
            # of another trial.
            self._stages.warn_if_doubtful(saved, self.settings.changed_names)
        self._parts = parts
        # The job can resume with another number of ranks only if all its stages allow that.
        self.elastic = elastic and self._stages.others_are_elastic
        self._structure = self._framework.structure(parts)
        self.window = WindowWatch(self._framework, parts, self._warn_unsaved)
        self._find_listeners()
        # Save and restore what we know about the prefetching of each source of data.
        if self.data.state_dict():
            self.data.load_state_dict(self.attach(PREFETCHING, self.data.state_dict) or {})
        return saved

    def watch_script(self) -> None:
        """Look out for state that is not saved."""
        self.unsaved_state_watch = UnsavedStateWatch(self._warn_unsaved, self.steps > 0)

    def _adapt_to_script(self, parts: dict[str, Any]) -> dict[str, Any]:
        """Give the restored parts the settings that the user has changed, and return the parts."""
        saved_folders = self.attach("location", partial(dict, current_folders()))
        relocation = FolderRelocation(saved_folders or current_folders())
        saved_settings = self.attach("settings", self.settings.state)
        # A script that has read ``run.steps`` early may compute its settings from the step. In the
        # same job, other settings are then no change by the user, so do not compare them.
        if not (self.script_read_steps_early and relocation.is_same_job):
            self.settings.load(saved_settings, not relocation.is_same_job)
        return self.settings.merge(parts)

    def _refill_containers(
        self, script_parts: dict[str, Any], restored: dict[str, Any]
    ) -> dict[str, Any]:
        """Put restored values into the lists and dicts that the script changes in place.

        Return the parts.
        """
        # A new stage assumes that the script changes all parts in place. A resumed one knows from
        # its snapshot which ones it does.
        names = (self._restored_attached.get("in_place") or ()) if self.steps else script_parts
        self._in_place_containers = {
            name: script_parts[name]
            for name in names
            if refill_container(script_parts[name], restored[name])
        }
        self.attach("in_place", partial(list, self._in_place_containers))
        return restored | self._in_place_containers

    def _find_listeners(self) -> None:
        """Find the objects that follow the steps (``StepListener``), and rebuild the step hooks."""
        self.data.follow(self._parts or {})
        candidates = (self._framework, *(self._parts or {}).values(), self.data)
        # ``hasattr`` is not enough, because Flax's Rngs has an attribute for every name.
        methods = ("step_finished", "changed_since_step")
        self._listeners = [
            part
            for part in candidates
            if all(isinstance(getattr(part, name, None), MethodType) for name in methods)
        ]
        self.weights = WeightsWatch(self._parts or {})
        self._hooks = self._list_hooks()

    def _list_hooks(self) -> list[StepHook]:
        """Return the watchers in the order of their calls. List them again after replacing one."""
        return [*self._listeners, self.weights, self.window]

    # -- steps

    def take_parts(self, values: dict[str, Any]) -> dict[str, Any]:
        """Move the new values of parts out of ``values``, the arguments of ``run.step``.

        A script passes a part to ``run.step`` if the step has replaced it, as with JAX's arrays.
        Only metrics stay in ``values``. Wait until the framework has computed the step, and then
        return the new parts.
        """
        new_parts = {
            name: values.pop(name)
            for name, part in self.parts.items()
            if name in values and is_new_state(values[name], part)
        }
        warning = self._framework.wait_for_step(self.parts | new_parts, new_parts)
        if warning:
            reason, text = warning
            self._warn(reason, text, text)  # the text is also the key that suppresses repeats
        return new_parts

    def first_step(self) -> None:
        """Note the first step in this process, and give the warnings that have waited for it."""
        # The restored snapshot was taken inside a window, and lacks its gradients.
        if OPEN_WINDOW in self._restored_attached:
            self._warn_unsaved(OPEN_WINDOW, WINDOW_LOST)
        self.stepped = True
        self._restored_attached = {}
        self._stages.first_step()
        changes = self.settings.finish()
        if changes:
            self._warn(EventReason.SETTINGS_CHANGED, changes, changes)

    def check_loops(self, generation: int) -> None:
        """Warn about loops that a restart gets wrong. Call it before the first ``count_step``."""
        # Skip this outside a job, where there is no ``unsaved_state_watch``, and for a trainer,
        # which sets ``owners``. A trainer's callback counts a step only after the end of its epoch,
        # so no snapshot has to wait for that.
        if self.unsaved_state_watch is None or self.unsaved_state_watch.owners is not None:
            self.data.ignore_epoch_ends()
            return
        try:
            loops = find_step_loops(find_calls(), self.parts.values(), self._stages.caller.loops)
        except RecursionError:  # a huge expression
            loops = []
        # At the end of an epoch, a snapshot waits, so that a restart cannot skip the work between
        # two epochs. An endless source (``Batches.forever``) in a single loop has no such work, so
        # only in that case are the ends of its epochs ignored.
        self.data.epoch_ends.includes_endless = len(loops) != 1
        # A restart skips the ``work`` that follows the saved step in a loop. The innermost loop
        # comes first. If snapshots can wait past the end of an epoch, the work in the outer loops
        # is safe.
        unprotected = loops[:1] if self.data.epoch_ends.can_delay() else loops
        for loop in unprotected:
            if loop.work:
                self._warn(
                    EventReason.WORK_SKIPPED,
                    f"{loop.work} {generation}",
                    WORK_AFTER_STEP.format(place=loop.work),
                )
        if not (self.steps and loops):  # the remaining warnings are about a resumed training
            return
        outer = loops[-1]
        # A fixed loop runs over a range that the restored state does not shorten. An empty first
        # pass over the loader uses up one iteration of the loop over epochs.
        if outer.is_fixed:
            self._warn(
                EventReason.LOOP_STARTS_OVER,
                outer.place,
                RESTARTED_LOOP.format(place=outer.place, step=self.steps),
            )
        elif len(loops) > 1 and outer.is_for and self.data.epoch_ends.began_with_empty_pass():
            self._warn(EventReason.STATE_CHANGED, outer.place, EMPTY_PASS.format(place=outer.place))

    def count_step(self, new_parts: dict[str, Any]) -> None:
        """Count a step, after which ``new_parts`` replaces the parts of the same names."""
        self.job_steps += 1
        if new_parts and self._parts is not None:
            has_replaced_object = any(
                hasattr(part, "load_state_dict") and part is not self._parts[name]
                for name, part in new_parts.items()
            )
            self._parts |= new_parts
            # A list or dict that the script has replaced is not one that it changes in place.
            for name, part in new_parts.items():
                if (
                    name in self._in_place_containers
                    and self._in_place_containers[name] is not part
                ):
                    del self._in_place_containers[name]
            # A tree of arrays is new at each step, which needs nothing. But if an object such as an
            # optimizer was replaced, our watchers must follow the new one.
            if has_replaced_object:
                self._framework.begin(self._parts)
                self.settings.follow(self._parts)
                self._find_listeners()
        for hook in self._hooks:
            hook.step_finished()

    def next_step_has_begun(self) -> bool:
        """Whether a batch was taken or an optimizer has stepped since the last ``run.step``."""
        return any(part.changed_since_step() for part in self._listeners)

    # -- saving

    def capture(self) -> tuple[dict[str, Any], RankLocalState]:
        """Return the state that all ranks share, and this rank's own."""
        assert self._parts is not None
        shared, rank_local = self._framework.capture(self._parts)
        rank_local.elastic = self.elastic
        rank_local.attached = {name: state() for name, state in self.attached.items()}
        # Record that gradients are missing, so that a resume from this snapshot can warn.
        if self.window.steps:
            rank_local.attached[OPEN_WINDOW] = True
        # A restore must not write into original arrays that training has replaced by others.
        rank_local.replaced = self._original_arrays.list_replaced(self._parts)
        return shared, rank_local

    def warn_if_structure_changed(self) -> None:
        """Warn if a part has gained, lost or resized items, such as tensors, since the last check.

        A part needs the same names and shapes to load its saved state after a restart.
        """
        structure = self._framework.structure(self._parts or {})
        differences = "; ".join(describe_differences(self._structure, structure))
        if differences:
            text = CHANGED.format(found=differences, step=self.steps)
            self._warn(EventReason.STATE_CHANGED, differences, text)
        self._structure = structure

    # -- hooks for trainers

    def attach(self, name: str, state: Callable[[], Any]) -> Any:
        """Save the result of ``state()`` with every snapshot.

        Returns the state restored under ``name``. Returns None if there is none, or after the first
        step.
        """
        self.attached[name] = state
        return self._restored_attached.get(name)

    def saves_attributes_of(self, owners: list[Any]) -> None:
        """Note that a callback saves all attributes of these objects.

        Call it after ``run.restore``.
        """
        if self.unsaved_state_watch:
            self.unsaved_state_watch.owners = owners

    def reapply(self) -> None:
        """Restore a Keras job's state again, before its first step."""
        if self._framework.can_reapply:
            self._framework.reapply(self.parts)
            self.settings.merge(self.parts)

    def accept_changes(self) -> None:
        """Accept the parts as they are, because a restart gets here and then calls ``reapply``."""
        self._framework.begin(self.parts)
        self.settings.follow(self.parts)
        self._structure = self._framework.structure(self.parts)


def describe_differences(
    before: Mapping[str, Mapping[str, Any]], now: Mapping[str, Mapping[str, Any]]
) -> list[str]:
    """Describe each part that gained, lost or resized items. A size of None means not known yet."""
    differences = []
    for part, new_sizes in now.items():
        old_sizes = before.get(part, {})
        gained = [key for key in new_sizes if key not in old_sizes]
        lost = [key for key in old_sizes if key not in new_sizes]
        resized = [
            key
            for key in new_sizes
            if key in old_sizes and old_sizes[key] is not None and old_sizes[key] != new_sizes[key]
        ]
        for verb, keys in (("gained", gained), ("lost", lost), ("resized", resized)):
            if keys:
                differences.append(f"{part} {verb} {_abbreviate_keys(keys)}")
    return differences


def _abbreviate_keys(keys: Sequence[str]) -> str:
    return keys[0] if len(keys) == 1 else f"{keys[0]} and {len(keys) - 1} more"
