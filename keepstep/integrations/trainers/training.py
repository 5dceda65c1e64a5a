"""What the callbacks for Lightning and transformers share: joining the job, counting steps and
stopping.

A step is one update of the optimizer. It counts only after all that follows it: callbacks,
validation and the end of its epoch. A failure before that repeats the step. Neither library has a
hook at that point, so the callbacks wrap methods of their own trainer.

A *stage* is one training with its own saved state, and its *parts* are the objects in that state.
To *fall back* is to give up the snapshots, and rely on the trainer's own checkpoints.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import islice
from numbers import Real
from types import SimpleNamespace
from typing import Any

import torch

from keepstep.frameworks.pytorch.adapter import check_torch
from keepstep.frameworks.pytorch.loaders.replay import DataPosition, warn_state_lost
from keepstep.frameworks.pytorch.wrappers import find_ddp_modules
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker, name_by_class
from keepstep.integrations.trainers.fallback import StepDownHandler
from keepstep.integrations.trainers.support import Unsupported
from keepstep.protocol.rank_config import read_environment
from keepstep.rank.claim import RIVAL, find_other_launcher
from keepstep.rank.concurrent_trainings import claim_for_trainer
from keepstep.reasons import EventReason
from keepstep.run import current_or_start
from keepstep.state.stage_hyperparameters import HyperparameterHashes
from keepstep.state.tree import StateError

# Limits for the scores of a validation, so that they fit on the status page.
MAX_SCORES = 20
MAX_NAME_BYTES = 64
_WRONGLY_SKIPPED = (
    "KeepStep: this training skipped its checkpoint in {}, "
    "but the saved state belongs to another one. "
    "Give each training a name with the variable KEEPSTEP_STAGE"
)
_skipped_checkpoint: list[object] = []  # the checkpoint that the next restore must replace


def expect_training(hyperparameters: HyperparameterHashes) -> None:
    """Describe the training that is about to begin, so that it finds its own state."""
    current_or_start("pytorch")._session.stages.upcoming = hyperparameters


def has_saved_state(hyperparameters: HyperparameterHashes) -> bool:
    """Return whether KeepStep has a state for the training that is about to begin."""
    if read_environment().restore is None:
        return False
    run = current_or_start("pytorch")
    # Begin a new stage. Its count of steps is that of the saved state that matches it, or 0.
    run._session.end_stage()
    expect_training(hyperparameters)
    return run._session.stage.steps > 0


def replaces_checkpoint(checkpoint: object, hyperparameters: HyperparameterHashes) -> bool:
    """Return whether our saved state replaces ``checkpoint``. If so, the trainer must skip it.

    Remember the checkpoint, so that ``TrainerStage.restore`` can check that it got a state.
    """
    is_replaced = has_saved_state(hyperparameters)
    _skipped_checkpoint[:] = [checkpoint] if is_replaced else []
    if is_replaced and read_environment().position.rank == 0:
        print(
            "keepstep: Training resumes from KeepStep's state, "
            f"so the trainer skips its checkpoint in {checkpoint}",
            flush=True,
        )
    return is_replaced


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
        raise Unsupported(RIVAL.reason, RIVAL.remedy)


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

    def __init__(
        self,
        world_size: int,
        remedy: str,
        unsupported: Mapping[str, Any],
        step_down: StepDownHandler | None,
    ) -> None:
        """Join the job, and end the previous stage.

        Raises Unsupported, before changing anything, if the trainer's ``world_size`` is not the
        job's (``remedy`` says how to fix that), or if it uses one of the ``unsupported`` features.

        ``step_down`` handles falling back. It is None if the script has passed its own parts to the
        callback, because the trainer's checkpoints would lose them.
        """
        self._step_down = step_down
        check_support(world_size, remedy, unsupported)
        run = current_or_start("pytorch")
        self.run = run
        # Refuse a run.restore that the script has meant for this training: no step has followed it,
        # and it lacks the part "trainer", which the callback's own restore always has.
        if (
            run._session.stage.restored
            and not run.steps
            and "trainer" not in run._session.stage.parts
        ):
            raise StateError(
                "KeepStep: the callback restores the training itself. "
                "Remove run.restore, and pass its parts to KeepStep(...)"
            )
        run._session.end_stage()
        self._warn_unsaved = partial(run._session.warn, EventReason.STATE_NOT_SAVED)
        self.data = DataPosition(self._warn_unsaved, run.device, partial(run.phase, "restore"))
        self.losses: list[torch.Tensor] = []
        self._scores: dict[str, float] = {}  # from the validation after this update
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

    def fall_back(self, reason: str, remedy: str) -> None:
        """Let the trainer go on without snapshots."""
        raise NotImplementedError

    def _guard(self) -> AbstractContextManager[None]:
        """Return a context that falls back if the state cannot be saved inside it.

        Without a ``_step_down`` handler, falling back is not allowed, so such errors propagate.
        """
        return (
            self._step_down.guard(self.run._session, self.fall_back)
            if self._step_down
            else nullcontext()
        )

    def validate_first(self, method: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call ``method``, the validation before training, and note the attributes that it changes.

        Skip it after a restart, because a callback would take the untrained model for the best.
        """
        if self.run._session.stage.steps:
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
        self.attributes = AttributeTracker(
            name_by_class(self.owners()), parts, self.run._session.warn
        )
        if self._first_validation:
            self.attributes.keep_changes(*self._first_validation)
        self._first_validation = None

    def restore(self, save: Callable[[], Any], load: Callable[[Any], None], **parts: Any) -> None:
        """Begin the stage: restore the trainer's progress, then the parts that are not None.

        ``save`` returns that progress for each snapshot, and ``load`` puts it back. The parts come
        later, so they overwrite whatever ``load`` changed.
        """
        if "elastic" in parts:
            raise StateError(
                "KeepStep: the callback cannot resume with another number of ranks. "
                "Remove `elastic`, and keep that number"
            )
        parts = {name: part for name, part in parts.items() if part is not None}
        parts["plain_attributes"] = self.attributes
        with self._guard():
            self.run.restore(
                trainer=SimpleNamespace(state_dict=save, load_state_dict=load),
                data_position=self.data,
                **parts,
            )
        # If we have made the trainer skip its own checkpoint, we must have restored a state
        # instead. Otherwise the training would silently start over.
        skipped = _skipped_checkpoint.pop() if _skipped_checkpoint else None
        if skipped and not self.run.steps:
            raise StateError(_WRONGLY_SKIPPED.format(skipped))
        stage = self.run._session.stage
        if not stage.restored:  # the guard has fallen back
            return
        # These attributes are saved, so the check for unsaved state must not warn about them.
        stage.saves_attributes_of(self.owners())
        # The verification of a resume samples the parts. Our own bookkeeping is too slow to read
        # for that.
        bookkeeping_parts = [
            name for name, part in parts.items() if isinstance(part, AttributeTracker | ModuleModes)
        ]
        stage.unsampled_parts = {"trainer", "data_position", *bookkeeping_parts}
        # DDP's flag says whether the next forward pass broadcasts the buffers. A validation clears
        # it, so a restart must get it back too.
        self._ddp = find_ddp_modules(parts).get("model", self._ddp)
        synced_buffers = stage.attach("syncs_buffers", lambda: self._syncs_buffers)
        if synced_buffers is not None:
            self._ddp.require_forward_param_sync = synced_buffers
            self._syncs_buffers = synced_buffers

    def finish_step(self) -> None:
        """Count the last update, if there is one. Raise SystemExit if the job is being stopped."""
        if not self.has_uncounted_update:
            return
        # Validation clears this flag of DDP. To ``run.step``, that would look like unfinished
        # gradient accumulation, and delay the snapshot. So set the flag during the step, and put
        # its real value back afterward.
        self._syncs_buffers = self._ddp.require_forward_param_sync
        self._ddp.require_forward_param_sync = True
        metrics: dict[str, Any] = dict(islice(self._scores.items(), MAX_SCORES))
        self._scores = {}
        with self._guard():
            if self.losses:
                metrics["loss"] = sum(self.losses) / len(self.losses)
            self.run.step(**metrics)
        if self.run.should_stop:
            self.run._session.save_last_step()
            raise SystemExit(0)  # the rest of the script would test or publish a half-trained model
        self._ddp.require_forward_param_sync = self._syncs_buffers
        self.has_uncounted_update = False
        self.losses = []

    def validate(self, method: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call a method that returns scores by name, or a list of those.

        The finite ones become metrics of this step.
        """
        result = self.in_phase("eval", method, *args, **options)
        for scores in result if isinstance(result, list) else [result]:
            if self.has_uncounted_update and isinstance(scores, Mapping):
                self._scores |= {
                    name: float(value)
                    for name, value in scores.items()
                    if self._is_metric(name, value)
                }
        return result

    def _is_metric(self, name: str, value: Any) -> bool:
        """Whether ``run.step`` can take this score as a metric.

        A score must not have the name of a part, or ``run.step`` could treat it as state.
        """
        is_number = isinstance(value, Real) or (torch.is_tensor(value) and value.numel() == 1)
        return (
            is_number
            and math.isfinite(value)
            and name not in self.run._session.stage.parts
            and len(name.encode()) <= MAX_NAME_BYTES
        )

    def in_phase(
        self, phase: str, method: Callable[..., Any], /, *args: Any, **options: Any
    ) -> Any:
        """Call a method that may take long, so that it does not look like a hang."""
        with self.run.phase(phase):
            return method(*args, **options)

    def warn(self, lost: str, remedy: str) -> None:
        """Warn that a restart loses the state that ``lost`` describes."""
        warn_state_lost(self._warn_unsaved, lost, remedy)
