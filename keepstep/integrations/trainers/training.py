"""What the callbacks for Lightning and transformers share: joining the job, counting steps and
stopping.

A step is one update of the optimizer. It counts only after all that follows it: callbacks,
validation and the end of its epoch. A failure before that repeats the step. Neither library has a
hook at that point, so the callbacks wrap methods of their own trainer.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from functools import partial
from numbers import Real
from types import SimpleNamespace
from typing import Any, Protocol

import torch

from keepstep.frameworks.pytorch.adapter import check_torch
from keepstep.frameworks.pytorch.loaders.replay import DataPosition
from keepstep.frameworks.pytorch.wrappers import find_ddp_modules
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker, name_by_class
from keepstep.integrations.trainers.entry import Unsupported, find_limit
from keepstep.integrations.trainers.resizing import (
    GlobalBatch,
    SizeObstacle,
    announce_sizes,
    check_shrinking,
    has_shrunk,
    keep_size,
)
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ProtectionReport
from keepstep.run.claim import CONCURRENT_TRAININGS, claim_for_trainer, find_other_launcher
from keepstep.run.stages.caller import StageCaller
from keepstep.run.start import current_or_start
from keepstep.run.training import TrainerOptions, Training
from keepstep.state.tree import StateError

_SYNC_BATCH_NORM = SizeObstacle(
    "SyncBatchNorm needs the batches of all ranks at once", "Use ordinary batch norm"
)
_SHARDED_ATTRIBUTE = SizeObstacle(
    "KeepStep cannot reshard a second model that an attribute holds",
    "Name that model in the callback, as in KeepStep(reference=model)",
)
_FIXED_STATE = SizeObstacle("Its state fits only one number of ranks", "Use DDP or FSDP 2")


class Fallback(Protocol):
    """Resumes the training that ``caller`` begins from the trainer's own checkpoints."""

    caller: StageCaller

    def take_over(self, obstacle: ProtectionReport) -> ProtectionReport: ...


class Shrinking(Protocol):
    """Gives a trainer on fewer nodes the steps of the full job."""

    framework: str
    global_batch: GlobalBatch | None

    def list_obstacles(self) -> dict[SizeObstacle, object]: ...


def count_saved_steps(caller: StageCaller) -> int:
    """Return the steps of KeepStep's state for the training that is about to begin, or 0."""
    if read_environment().restore is None:
        return 0
    return current_or_start("pytorch").stages.saved_steps(caller)


def announce_skipped(checkpoint: object) -> None:
    if read_environment().position.rank == 0:
        print(
            "keepstep: Training resumes from KeepStep's state, "
            f"so the trainer skips its checkpoint in {checkpoint}",
            file=sys.stderr,
            flush=True,
        )


def check_support(world_size: int, remedy: str, unsupported: Mapping[str, Any]) -> None:
    """Claim the rank for a trainer's snapshots, or raise Unsupported.

    The trainer's ``world_size`` must be the job's, and ``remedy`` tells the user how to get that.
    ``unsupported`` maps each feature that we cannot resume to whether the trainer uses it.
    """
    check_torch()
    other_launcher = find_other_launcher(read_environment())
    if other_launcher:
        raise Unsupported(other_launcher.reason, other_launcher.remedy)
    ranks = read_environment().position.world_size
    if world_size != ranks:
        raise Unsupported(f"The job has {ranks} ranks, but the trainer uses {world_size}", remedy)
    used_features = [name for name, value in unsupported.items() if value]
    if used_features:
        raise Unsupported(
            f"KeepStep cannot resume {used_features[0]} from a snapshot",
            f"Train without {used_features[0]}",
        )
    # Several trainings may run on a rank at the same time, but only one can have its snapshots.
    if not claim_for_trainer(read_environment()):
        raise Unsupported(CONCURRENT_TRAININGS.reason, CONCURRENT_TRAININGS.remedy)


class ModuleModes:
    """A part that saves which modules have switched between train and eval mode.

    Lightning keeps such a switch for all later epochs.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self._initial = {name: (module, module.training) for name, module in model.named_modules()}

    def state_dict(self) -> dict[str, bool]:
        return {
            name: module.training
            for name, (module, mode) in self._initial.items()
            if module.training != mode
        }

    def load_state_dict(self, state: dict[str, bool]) -> None:
        for name, (module, mode) in self._initial.items():
            module.training = state.get(name, mode)


class TrainerStage:
    """One call of ``fit`` or ``train``: a stage.

    Set ``has_uncounted_update`` after each update, and add the losses of its batches to ``losses``.
    """

    def __init__(self, fallback: Fallback, script_parts: dict[str, Any], is_added: bool) -> None:
        """Join the job, and end the previous stage. Call ``check_support`` first.

        ``script_parts`` are further objects to save, which the script has passed to our callback.
        ``is_added``: KeepStep has added that callback. Raises Unsupported.
        """
        run = current_or_start("pytorch")
        self.run = run
        if run.training and not run.training.trainer and not run.steps:
            raise StateError(
                "KeepStep: the callback restores the training itself. "
                "Remove run.restore, and pass its parts to KeepStep(...)"
            )
        self.saved_steps = count_saved_steps(fallback.caller)
        limit = find_limit(run)
        if limit and is_added and not self.saved_steps:
            raise Unsupported(limit.reason, limit.remedy)
        run.finish()
        self.script_parts = script_parts
        self._options = TrainerOptions(
            fallback.caller,
            is_added,
            unsampled_parts={"trainer", "data_position", "plain_attributes", "module_modes"},
            # As in the trainer's own checkpoints, rank 0's logs and callbacks stand for all ranks.
            lead_parts=("trainer", "data_position", "plain_attributes"),
            # The trainer's own checkpoints would lose the script's parts.
            fall_back=None if script_parts else fallback.take_over,
        )
        self._warn_unsaved = partial(run.warn, EventReason.STATE_NOT_SAVED)
        self.data = DataPosition(self._warn_unsaved, run.device, partial(run.phase, "restore"))
        self.losses: list[torch.Tensor] = []
        self._logs: dict[str, Any] = {}  # the numbers logged since the last step
        self.has_uncounted_update = False
        # The model's DDP wrapper, or a stand-in for it.
        self._ddp: Any = SimpleNamespace(require_forward_param_sync=True)
        self._syncs_buffers = True
        self.attributes: AttributeTracker | None = None
        # The tracker of the validation before training, and the attributes that it changed.
        self._first_validation: tuple[AttributeTracker, Any] | None = None

    def owners(self) -> list[Any]:
        """Return the objects whose plain attributes are saved."""
        raise NotImplementedError

    def validate_first(self, method: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call ``method``, the validation before training, and note the attributes that it changes.

        Skip it after a restart, because a callback would take the untrained model for the best.
        """
        if self.saved_steps:
            return None
        attributes = AttributeTracker(name_by_class(self.owners()), parts={}, warn=lambda *_: None)
        with self.data.count_worker_starts():
            result = method(*args, **options)
        self._first_validation = attributes, attributes.state_dict()
        return result

    def track_attributes(self, parts: Mapping[str, Any]) -> None:
        """Save the attributes that change from now on.

        Call it after the hooks for the start of training, and before ``restore``.
        """
        self.attributes = AttributeTracker(name_by_class(self.owners()), parts, self.run.warn)
        if self._first_validation:
            self.attributes.keep_changes(*self._first_validation)
        self._first_validation = None

    def restore(
        self,
        save: Callable[[], Any],
        load: Callable[[Any], None],
        shrinking: Shrinking,
        /,
        **parts: Any,
    ) -> None:
        """Begin the stage: restore the trainer's progress, then the parts that are not None.

        ``save`` returns that progress for each snapshot, and ``load`` puts it back. The parts come
        later, so they overwrite whatever ``load`` changed.
        """
        if "elastic" in self.script_parts:
            raise StateError(
                "KeepStep: the callback takes no option `elastic`. "
                "Remove `elastic`, and set resources.min_nodes"
            )
        parts |= self.script_parts
        parts = {name: part for name, part in parts.items() if part is not None}
        parts["plain_attributes"] = self.attributes
        progress = SimpleNamespace(state_dict=save, load_state_dict=load)
        elastic = self._may_shrink(shrinking, parts["model"])
        self.run.restore_trainer(
            self._options, elastic=elastic, trainer=progress, data_position=self.data, **parts
        )
        self._logs = {}  # they are from before the first step, or from hooks that were repeated
        training = self.run.training
        assert training is not None
        if training.is_elastic and shrinking.global_batch:
            self._follow_resize(training, shrinking.global_batch)
        elif has_shrunk():
            keep_size(_FIXED_STATE)
        training.owners = self.owners()
        # DDP's flag says whether the next forward pass broadcasts the buffers. A validation clears
        # it, so a restart must get it back too.
        self._ddp = find_ddp_modules(parts).get("model", self._ddp)
        synced_buffers = training.attach("syncs_buffers", lambda: self._syncs_buffers)
        if synced_buffers is not None:
            self._ddp.require_forward_param_sync = synced_buffers
            self._syncs_buffers = synced_buffers

    def _may_shrink(self, shrinking: Shrinking, model: torch.nn.Module) -> bool:
        """Return whether the job asks to shrink, and would train the same. See ``keep_size``."""
        if not self.run.config.node_counts:
            return False
        obstacles = shrinking.list_obstacles() | {
            _SYNC_BATCH_NORM: any(
                isinstance(module, torch.nn.SyncBatchNorm) for module in model.modules()
            ),
            _SHARDED_ATTRIBUTE: self.attributes and self.attributes.sharded_models,
        }
        return check_shrinking(shrinking.framework, obstacles)

    def _follow_resize(self, training: Training, global_batch: GlobalBatch) -> None:
        """Raise StateError if another number of ranks has saved the state, with other batches."""
        ranks = self.run.config.position.world_size
        current = global_batch._asdict()
        saved = training.attach("sizes", partial(dict, ranks=ranks, global_batch=current))
        if saved and saved["ranks"] != ranks:
            if saved["global_batch"] != current:
                raise StateError(
                    f"restore: the global batch was {saved['global_batch']}, but is {current}. "
                    "Keep resources.nodes, and let no setting depend on the number of ranks"
                )
            self.data.forget_random_states()
        announce_sizes()

    def finish_step(self) -> None:
        """Count the last update, if there is one. Raise SystemExit if the job is being stopped."""
        if not self.has_uncounted_update:
            return
        # Validation clears this flag of DDP. To ``run.step``, that would look like ranks that
        # drift apart, and delay the snapshot. So set the flag during the step.
        self._syncs_buffers = self._ddp.require_forward_param_sync
        self._ddp.require_forward_param_sync = True
        self.run.add_trainer_logs(self._logs)
        self._logs = {}
        metrics = {"loss": sum(self.losses) / len(self.losses)} if self.losses else {}
        self.run.step(**metrics)
        if self.run.should_stop:
            self.run.save_last_step()
            raise SystemExit(0)  # the rest of the script would test or publish a half-trained model
        self._ddp.require_forward_param_sync = self._syncs_buffers
        self.has_uncounted_update = False
        self.losses = []

    def note_logs(self, logs: Mapping[str, Any]) -> None:
        """Add the numbers among ``logs`` to the curves, at the step that is counted next."""
        for name, value in logs.items():
            is_scalar = torch.is_tensor(value) and value.numel() == 1 and not value.is_complex()
            if is_scalar or isinstance(value, Real):
                self._logs[str(name)] = value

    def validate(self, method: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call a method that returns scores by name, or a list of those, and note them as logs."""
        result = self.in_phase("eval", method, *args, **options)
        for scores in result if isinstance(result, list) else [result]:
            if self.has_uncounted_update and isinstance(scores, Mapping):
                self.note_logs(scores)
        return result

    def in_phase(
        self, phase: str, method: Callable[..., Any], /, *args: Any, **options: Any
    ) -> Any:
        """Call a method that may take long, so that it does not look like a hang."""
        with self.run.phase(phase):
            return method(*args, **options)

    def warn(self, lost: str, remedy: str) -> None:
        """Warn that a restart loses the state that ``lost`` describes."""
        text = f"A restart loses {lost}, so training may not resume bit for bit. {remedy}"
        self._warn_unsaved(lost, text)
