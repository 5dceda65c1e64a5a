"""Resumes Lightning's callbacks for averaging and unfreezing.

They change the training in ways that their ``state_dict`` leaves out.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.swa_utils import AveragedModel

from keepstep.frameworks.pytorch.wrappers import find_ddp_modules
from keepstep.integrations.lightning.import_names import callback_class
from keepstep.patches.trainers import UNFREEZING

if TYPE_CHECKING:
    from lightning.pytorch import Callback, Trainer


class CallbackState:
    """Saves one callback.

    ``load`` runs before the model and the optimizers are restored, so it may change their values.
    """

    def __init__(self, trainer: Trainer, callback: Callback) -> None:
        self.trainer = trainer
        self.module = trainer.lightning_module
        self.callback = callback

    def save(self) -> dict[str, Any]:
        raise NotImplementedError

    def load(self, state: dict[str, Any]) -> None:
        raise NotImplementedError

    def repeating_epoch_start(self) -> AbstractContextManager[Any]:
        """Return the context in which the hooks of an interrupted epoch run again."""
        return nullcontext()


class WeightAveragingState(CallbackState):
    """Saves a callback's averaged models.

    Lightning averages all buffers, also those that are in no ``state_dict``.
    """

    def _tensors(self) -> list[torch.Tensor]:
        averages = [
            value for value in vars(self.callback).values() if isinstance(value, AveragedModel)
        ]
        return [
            tensor.detach()
            for average in averages
            for tensor in (*average.parameters(), *average.buffers())
        ]

    def save(self) -> dict[str, Any]:
        return {"own": self.callback.state_dict(), "average": self._tensors()}

    def load(self, state: dict[str, Any]) -> None:
        self.callback.load_state_dict(state["own"])
        for tensor, saved in zip(self._tensors(), state["average"], strict=True):
            tensor.copy_(saved)


class StochasticAveragingState(CallbackState):
    """Saves the callback for stochastic weight averaging.

    It swaps the scheduler in one epoch. It may also add a last epoch for batch norm, which is a
    single step.
    """

    def save(self) -> dict[str, Any]:
        """Return the callback's own state, and the gradients that the added epoch still needs."""
        callback_state = self.callback.state_dict()
        scheduler = callback_state["scheduler_state"]
        # Older versions of torch put a function into the scheduler's state, which we cannot save.
        if scheduler:
            callback_state["scheduler_state"] = {
                name: value for name, value in scheduler.items() if not callable(value)
            }
        gradients = {}
        added_epoch = self.callback.swa_end + 1
        # If the model has batch norm, Lightning raises ``max_epochs`` to add an epoch after the
        # averaging. That epoch applies the last gradients again, so save them while it runs.
        if self.trainer.current_epoch == added_epoch and added_epoch < self.trainer.max_epochs:
            gradients = {
                name: param.grad
                for name, param in self.module.named_parameters()
                if param.grad is not None
            }
        return {"own": callback_state, "gradients": gradients}

    def load(self, state: dict[str, Any]) -> None:
        """Load the callback, and repeat the hooks with which it had changed the trainer."""
        callback_state = state["own"]
        added_epoch = self.callback.swa_end + 1
        self.callback.load_state_dict(callback_state)
        if callback_state["scheduler_state"] is not None:
            # Averaging had begun. Start its last epoch again, which makes the callback put in its
            # own scheduler. That is safe, because the callback averages no epoch twice.
            self._start_epoch(callback_state["latest_update_epoch"])
        # If the epoch for batch norm is over, repeat its start and end hooks too.
        if self.trainer.current_epoch > added_epoch > 0:
            self._start_epoch(added_epoch)  # on_train_end undoes this
            callback_class(self.callback, "StochasticWeightAveraging").on_train_epoch_end(
                self.callback, self.trainer
            )
        for name, param in self.module.named_parameters():
            if name in state["gradients"]:
                param.grad = state["gradients"][name].to(param.device)

    def _start_epoch(self, epoch: int) -> None:
        """Call the callback's ``on_train_epoch_start`` as if the trainer were in ``epoch``."""
        progress = self.trainer.fit_loop.epoch_progress
        before = progress.state_dict()
        progress.current.processed = progress.current.completed = epoch
        self.callback.on_train_epoch_start(self.trainer, self.module)
        progress.load_state_dict(before)


class FinetuningState(CallbackState):
    """Saves a fine-tuning callback, which adds parameters to the optimizers."""

    def __init__(self, trainer: Trainer, callback: Callback) -> None:
        super().__init__(trainer, callback)
        # DDP never averages the gradients of layers that were frozen at first. This makes snapshots
        # keep each rank's own copy.
        for ddp in find_ddp_modules({"model": trainer.model}).values():
            ddp.parameters_to_ignore.update(
                name for name, param in ddp.module.named_parameters() if not param.requires_grad
            )

    def save(self) -> dict[str, Any]:
        """Return the callback's own state, and the parameter names in each optimizer's groups.

        ``load`` needs the names, because Lightning misses parameters that joined an existing group.
        """
        names = {param: name for name, param in self.module.named_parameters()}
        groups = [
            [[names[param] for param in group["params"]] for group in optimizer.param_groups]
            for optimizer in self.trainer.optimizers
        ]
        return {"own": self.callback.state_dict(), "groups": groups}

    def load(self, state: dict[str, Any]) -> None:
        self.callback.load_state_dict(state["own"])
        # This hook adds the saved parameter groups to the optimizers.
        callback_class(self.callback, "BaseFinetuning").on_fit_start(
            self.callback, self.trainer, self.module
        )
        params = dict(self.module.named_parameters())
        for optimizer, groups in zip(self.trainer.optimizers, state["groups"], strict=True):
            for group, names in zip(optimizer.param_groups, groups, strict=True):
                # Lightning misses the parameters that joined an existing group.
                group["params"] = [params[name] for name in names]

    def repeating_epoch_start(self) -> AbstractContextManager[Any]:
        return UNFREEZING.replace(self.callback, on_train_epoch_start=lambda *_: None)


_STATES = {
    # First, because the scheduler for averaging needs all parameter groups.
    "BaseFinetuning": FinetuningState,
    "StochasticWeightAveraging": StochasticAveragingState,
    "WeightAveraging": WeightAveragingState,
}


def find_callback_states(trainer: Trainer) -> dict[str, CallbackState]:
    """Return the states of the trainer's callbacks for averaging and unfreezing by ``state_key``,
    in the order in which to load them.
    """
    return {
        callback.state_key: state_class(trainer, callback)
        for class_name, state_class in _STATES.items()
        for callback in trainer.callbacks
        if callback_class(callback, class_name)
    }
