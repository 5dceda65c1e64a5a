"""One training: its parts, its steps, and what a snapshot of it holds.

Two watches say when the parts are not the state of the last step. ``WindowWatch`` follows gradient
accumulation, because a snapshot holds no gradients. ``WeightsWatch`` notices if the script loads
other weights or replaces the model's head.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import MethodType
from typing import TYPE_CHECKING, Any

from keepstep.frameworks.base import FrameworkAdapter, StepListener
from keepstep.frameworks.data_positions import PREFETCHING, DataPositions
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ProtectionReport, RankPhase
from keepstep.run.agent_link import AgentLink
from keepstep.run.epochs import EpochCounter, SmallState
from keepstep.run.stages.caller import StageCaller
from keepstep.run.stages.restore import FIXED_SHARDS, KEEPS_SIZE, find_indivisible_part
from keepstep.run.stages.sequence import Stage
from keepstep.state.arrays import host_bytes
from keepstep.state.in_place import OriginalArrays, iter_leaves
from keepstep.state.model_files import SOURCES, FolderRelocation, current_folders
from keepstep.state.modes import ModuleModes
from keepstep.state.parts import is_new_state, refill_container
from keepstep.state.saved_stages import SOURCE_FOLDERS, RankLocalState, SavedStage
from keepstep.state.tree import SCALARS

if TYPE_CHECKING:
    import torch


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
EXTRA_BATCH = "extra_batch"  # name of the attached state
BATCH_SKIPPED = (
    "The earlier training took one more batch after its last step, so this one skips that batch. "
    "To extend a job exactly, end its loop before it takes the next batch"
)
TRAINS_AGAIN = (
    "Stage {number} ({label}) had finished at its step {steps}, "
    "but it trains on after the restart. Unless you raised its length, the result differs. "
    "Check the condition that ends its loop before each step, "
    "and base it on `run.steps` and the parts"
)


@dataclass(frozen=True)
class TrainerOptions:
    """How a callback for Keras, Lightning or transformers begins its training."""

    caller: StageCaller | None = None  # None: the script's line that has led to the restore
    is_added: bool = False  # KeepStep has added the callback, and not the script
    unsampled_parts: Collection[str] = ()  # too slow to read for the verification of a resume
    lead_parts: Collection[str] = ()  # after a resize, all ranks take these from rank 0
    # Takes why the state cannot be saved, and returns the protection that is left. Without it, such
    # a state ends the training.
    fall_back: Callable[[ProtectionReport], ProtectionReport] | None = None


class Training:
    """The parts that a script has passed to ``run.restore``, and the steps that they have made.

    The constructor loads ``saved`` into the parts, and raises StateError. ``parts`` then has the
    loaded objects, which may be others than the script's. ``steps_were_read``: the script has built
    its parts after reading ``run.steps``.

    Nothing that a training holds may refer back to it. Otherwise its model would stay in memory
    while the next one is built.
    """

    def __init__(
        self,
        adapter: FrameworkAdapter,
        agent: AgentLink,
        stage: Stage,
        parts: dict[str, Any],
        saved: SavedStage | None = None,
        steps_were_read: bool = False,
    ) -> None:
        self._adapter = adapter
        self._warn = agent.warn
        self.stage = stage
        self.steps = stage.saved_steps
        self.job_steps = stage.first_job_step
        self.step_seconds = 0.0  # the duration of the last step
        self.is_elastic = False
        self.trainer: TrainerOptions | None = None  # None if the script has begun the training
        # The objects whose attributes a callback of ours saves. None in a hand-written loop.
        self.owners: list[Any] | None = None
        self.attached: dict[str, Callable[[], Any]] = {}  # see ``attach``
        self._restored_attached = saved.rank_local.attached if saved else {}
        # See ``LoopWatch``. They are saved, because a restart may pass a loop without a step.
        self.step_loops: dict[str, bool] = {}
        self.step_loops |= self.attach("step_loops", self.step_loops.copy) or {}
        warn_unsaved = partial(agent.warn, EventReason.STATE_NOT_SAVED)
        replaying = partial(agent.phase, RankPhase.RESTORE)
        self.data = DataPositions(
            parts, agent.position.world_size, warn_unsaved, adapter.device, replaying
        )
        adapter.begin(parts)
        self.settings = adapter.settings(parts)
        # A CUDA graph or another variable may refer to the arrays that the script has built.
        self._original_arrays = OriginalArrays(parts)
        # The parts that are plain lists or dicts, and that the script has never replaced.
        self._in_place_containers: dict[str, Any] = {}
        self.modes = ModuleModes(parts)
        self.parts = self._load(parts, saved, agent.position.rank, steps_were_read)
        self.modes.load(self.attach("modes", self.modes.state) or {})
        small = SmallState(adapter, self.parts, self._in_place_containers, self.modes)
        self.epochs = EpochCounter(adapter, self.data, small)
        self.epochs.load(self.attach("epochs", self.epochs.state) or {})
        self._structure = adapter.structure(self.parts)
        self.window = WindowWatch(adapter, self.parts, warn_unsaved)
        self._follow_parts()
        self.data.load_state_dict(self.attach(PREFETCHING, self.data.state_dict) or {})
        self.step_began_at = time.perf_counter()

    @property
    def has_stepped(self) -> bool:
        """Whether it has made a step in this process."""
        return self.steps > self.stage.saved_steps

    @property
    def is_at_safe_point(self) -> bool:
        """Whether a restart from the newest step would be exact. See ``step_plan``."""
        return not self.data.is_epoch_end_pending and not self.window.steps

    # -- restoring

    def _load(
        self, built: dict[str, Any], saved: SavedStage | None, rank: int, steps_were_read: bool
    ) -> dict[str, Any]:
        SOURCES.folders = self._restored_attached.get(SOURCE_FOLDERS)
        parts = built
        if saved is not None:
            parts = self._adapter.apply(parts, saved.shared, saved.rank_local)
            # A rank that is new after a resize needs its own random numbers.
            self._adapter.reseed(saved.reseed, parts, rank)
        parts = self._apply_changed_settings(parts, steps_were_read)
        parts = self._original_arrays.put_back(parts, saved.rank_local if saved else None)
        return self._refill_containers(built, parts)

    def _apply_changed_settings(
        self, parts: dict[str, Any], steps_were_read: bool
    ) -> dict[str, Any]:
        """Let the settings that the user has changed, such as the learning rate, win."""
        saved_folders = self.attach("location", partial(dict, current_folders()))
        is_same_job = FolderRelocation(saved_folders or current_folders()).is_same_job
        saved_settings = self.attach("settings", self.settings.state)
        # If a script computes its settings from the step, they differ without any edit.
        if not (steps_were_read and is_same_job):
            self.settings.load(saved_settings, not is_same_job)
        return self.settings.merge(parts)

    def _refill_containers(self, built: dict[str, Any], loaded: dict[str, Any]) -> dict[str, Any]:
        """Put loaded values into the lists and dicts that the script changes in place."""
        # A new training assumes that the script changes all parts in place. A resumed one knows.
        names = (self._restored_attached.get("in_place") or ()) if self.steps else built
        for name in names:
            if refill_container(built[name], loaded[name]):
                self._in_place_containers[name] = built[name]
        self.attach("in_place", partial(list, self._in_place_containers))
        return loaded | self._in_place_containers

    def _follow_parts(self) -> None:
        self.data.follow(self.parts)
        self.weights = WeightsWatch(self.parts)
        # ``hasattr`` is not enough, because Flax's Rngs has an attribute for every name.
        methods = ("step_finished", "changed_since_step")
        self._listeners: list[StepListener] = [
            part
            for part in (self._adapter, *self.parts.values(), self.data)
            if all(isinstance(getattr(part, name, None), MethodType) for name in methods)
        ]

    def allow_resize(self) -> None:
        """Let the job resume with another number of ranks, or warn which part rules that out."""
        indivisible = find_indivisible_part(self.parts)
        fixed = self._adapter.fixed_size()
        if indivisible:
            self._warn(EventReason.MISCONFIGURED, "", KEEPS_SIZE.format(problem=indivisible))
        elif fixed:
            self._warn(EventReason.MISCONFIGURED, "", FIXED_SHARDS.format(problem=fixed))
        else:
            self.is_elastic = all(other.rank_local.elastic for other in self.stage.others)

    # -- steps

    def split(self, values: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the arguments of ``run.step`` as (new trees for parts, metrics)."""
        new_parts = {}
        metrics = {}
        for name, value in values.items():
            if name in self.parts and is_new_state(value, self.parts[name]):
                new_parts[name] = value
            else:
                metrics[name] = value
        return new_parts, metrics

    def advance(self, new_parts: dict[str, Any]) -> None:
        """Count a step once it is computed. ``new_parts`` replace the parts of the same names."""
        warning = self._adapter.wait_for_step(self.parts | new_parts, new_parts)
        if warning:
            reason, text = warning
            self._warn(reason, text, text)
        self.step_seconds = time.perf_counter() - self.step_began_at
        if not self.has_stepped:
            self._end_restore()
        self.steps += 1
        self.job_steps += 1
        if new_parts:
            self._replace_parts(new_parts)
        for listener in self._listeners:
            listener.step_finished()
        self.modes.record()
        self.weights.step_finished()
        self.window.step_finished()
        if not self.window.steps:  # no restart begins inside a window
            self.epochs.step_finished()

    def _end_restore(self) -> None:
        """Let go of the restored state, and give the warnings that have waited for a step."""
        stage = self.stage
        if OPEN_WINDOW in self._restored_attached:
            self._warn(EventReason.STATE_NOT_SAVED, OPEN_WINDOW, WINDOW_LOST)
        if EXTRA_BATCH in self._restored_attached:
            self._warn(EventReason.WORK_SKIPPED, EXTRA_BATCH, BATCH_SKIPPED)
        self._restored_attached = {}
        if stage.is_replayed:
            stage.load_others()
            stage.is_replayed = False
        if stage.had_finished:
            text = TRAINS_AGAIN.format(
                number=stage.number, label=stage.caller.label, steps=self.steps
            )
            self._warn(EventReason.LOOP_STARTS_OVER, f"stage {stage.number}", text)
        self.warn_about_changed_settings()

    def warn_about_changed_settings(self) -> None:
        changes = self.settings.finish()
        if changes:
            self._warn(EventReason.NOTICE, changes, changes)

    def _replace_parts(self, new_parts: dict[str, Any]) -> None:
        replaced = {name: part for name, part in new_parts.items() if part is not self.parts[name]}
        self.parts |= replaced
        for name in replaced:
            self._in_place_containers.pop(name, None)
        # A tree of arrays is new at each step, which needs nothing. A new optimizer does.
        if any(hasattr(part, "load_state_dict") for part in replaced.values()):
            self._adapter.begin(self.parts)
            self.settings.follow(self.parts)
            self.modes.follow(self.parts)
            self._follow_parts()

    def shares_objects_with(self, parts: dict[str, Any]) -> bool:
        """Whether the parts of the next training include an object or an array of this one."""
        own, other = (
            {id(leaf) for _, leaf in iter_leaves(tree) if type(leaf) not in SCALARS}
            for tree in (self.parts, parts)
        )
        return not own.isdisjoint(other)

    def next_step_has_begun(self) -> bool:
        """Whether a batch was taken or an optimizer has stepped since the last ``run.step``."""
        return any(listener.changed_since_step() for listener in self._listeners)

    def next_update_has_begun(self) -> bool:
        """Whether an optimizer has stepped since the last ``run.step``."""
        return self._adapter.changed_since_step()

    # -- saving

    def capture(self) -> tuple[dict[str, Any], RankLocalState]:
        """Return the state that all ranks share, and this rank's own."""
        shared, rank_local = self._adapter.capture(self.parts)
        rank_local.elastic = self.is_elastic
        if self.is_elastic and self.trainer:
            rank_local.lead = [*rank_local.lead, *self.trainer.lead_parts]
        rank_local.attached = {name: state() for name, state in self.attached.items()}
        # Record that gradients are missing, so that a resume from this snapshot can warn.
        if self.window.steps:
            rank_local.attached[OPEN_WINDOW] = True
        # A restore must not write into original arrays that training has replaced by others.
        rank_local.replaced = self._original_arrays.list_replaced(self.parts)
        return shared, rank_local

    def warn_if_structure_changed(self) -> None:
        """Warn if a part has gained, lost or resized items, such as tensors, since the last check.

        A part needs the same names and shapes to load its saved state after a restart.
        """
        structure = self._adapter.structure(self.parts)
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

    def reapply(self) -> None:
        """Restore a Keras job's state again, before its first step."""
        if self._adapter.can_reapply:
            self._adapter.reapply(self.parts)
            self.settings.merge(self.parts)

    def accept_changes(self) -> None:
        """Accept the parts as they are, because a restart gets here and then calls ``reapply``."""
        self._adapter.begin(self.parts)
        self.settings.follow(self.parts)
        self._structure = self._adapter.structure(self.parts)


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


LONGEST_WINDOW = 128  # steps that we expect at most in an accumulation window
NEVER_CLOSES = (
    f"The last {LONGEST_WINDOW} calls of run.step came inside an accumulation window: "
    "an optimizer had gradients that it had not used yet. So none of these steps is saved. "
    "Call run.step right after the update. "
    "If an optimizer will not use its gradients, call its zero_grad() before run.step"
)


class WindowWatch:
    """Counts the ``steps`` of an open accumulation window.

    It also warns about other changes that an engine does not save. ``parts`` is the stage's own
    dict, which changes in place. ``warn`` takes a key and a text.
    """

    def __init__(
        self, framework: FrameworkAdapter, parts: dict[str, Any], warn: Callable[[str, str], None]
    ) -> None:
        self._framework = framework
        self._parts = parts
        self._warn = warn
        self.steps = 0

    def step_finished(self) -> None:
        """Count this step if a window is open, and warn if the window never seems to close.

        Also warn about changes to the weights that a snapshot would miss.
        """
        is_open = self._parts and self._framework.is_window_open(self._parts)
        self.steps = self.steps + 1 if is_open else 0
        if self.steps == LONGEST_WINDOW:
            self._warn("window", NEVER_CLOSES)
        for text in self._framework.lost_changes():
            self._warn(text, text)


SAMPLED_PER_END = 3  # parameters at each end of a model; this runs at every step
COPIED_VALUES = 16


class WeightsWatch:
    """A ``StepListener`` that notices changes to a torch model after a step.

    It reads the counters that torch keeps of a tensor's changes, and a few values. Those show
    writes through ``.data``, with which scripts like to copy averaged weights into a model.
    """

    def __init__(self, parts: Mapping[str, Any]) -> None:
        module_class = sys.modules["torch"].nn.Module if "torch" in sys.modules else ()
        self._modules = [part for part in parts.values() if isinstance(part, module_class)]
        self._sampled_parameters = self._sample_parameters()
        self.step_finished()

    def step_finished(self) -> None:
        self._versions = [tensor._version for tensor in self._sampled_parameters]
        self._values = self._copy_values()

    def changed_since_step(self) -> bool:
        now = [(id(tensor), tensor._version) for tensor in self._sample_parameters()]
        after_step = list(zip(map(id, self._sampled_parameters), self._versions, strict=True))
        values = self._copy_values()
        if now != after_step or values is None or self._values is None:
            return now != after_step
        return _to_bytes(values) != _to_bytes(self._values)

    def _copy_values(self) -> Any:
        """Return a copy of the first values of one trainable weight, without a wait for its device.

        None if no weight can be read directly: that takes a plain, contiguous parameter whose
        memory has not been freed.
        """
        for tensor in reversed(self._sampled_parameters):
            is_plain = type(tensor) is sys.modules["torch"].nn.Parameter
            if is_plain and tensor.requires_grad and tensor.is_contiguous():
                is_freed = not tensor.untyped_storage().nbytes()
                with suppress(RuntimeError):  # the script's next kernel reports a broken device
                    return None if is_freed else _copy_first_values(tensor)
        return None

    def _sample_parameters(self) -> list[torch.Tensor]:
        """Return the first and last few parameters of each model, if they have a version counter.

        The counters are read at every step, so we watch only a few.
        """
        ends = []
        for module in self._modules:
            parameters = list(module.parameters())
            ends += parameters[:SAMPLED_PER_END] + parameters[-SAMPLED_PER_END:]
        return [
            tensor
            for tensor in ends
            if not sys.modules["torch"].nn.parameter.is_lazy(tensor) and not tensor.is_inference()
        ]


def _copy_first_values(tensor: torch.Tensor) -> Any:
    """Return a tensor's first values: as bytes from host memory, or as a clone on its device."""
    data = host_bytes(tensor)
    if data:
        return data[: COPIED_VALUES * tensor.itemsize]
    return tensor.detach().view(-1)[:COPIED_VALUES].clone()


def _to_bytes(values: Any) -> bytes:
    if isinstance(values, bytes):
        return values
    return bytes(values.cpu().view(sys.modules["torch"].uint8).tolist())
