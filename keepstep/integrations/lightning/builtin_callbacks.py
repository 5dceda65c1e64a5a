"""Resumes Lightning's callbacks for averaging and unfreezing.

They change the training in ways that their ``state_dict`` leaves out.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch.optim.swa_utils import AveragedModel

from keepstep.frameworks.pytorch.wrappers import find_ddp_modules
from keepstep.integrations.lightning.import_names import callback_class
from keepstep.patches.lightning import UNFREEZING


class CallbackState:
    """Saves one callback.

    ``load`` runs before the model and the optimizers are restored, so it may change their values.
    """

    def __init__(self, trainer: Any, callback: Any) -> None:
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
        own = self.callback.state_dict()
        scheduler = own["scheduler_state"]
        if scheduler:  # older versions of torch put a function there
            own["scheduler_state"] = {
                name: value for name, value in scheduler.items() if not callable(value)
            }
        gradients = {}
        # The added epoch applies them again.
        if self.trainer.current_epoch == self.callback.swa_end + 1 < self.trainer.max_epochs:
            gradients = {
                name: param.grad
                for name, param in self.module.named_parameters()
                if param.grad is not None
            }
        return {"own": own, "gradients": gradients}

    def load(self, state: dict[str, Any]) -> None:
        own = state["own"]
        added_epoch = self.callback.swa_end + 1
        self.callback.load_state_dict(own)
        if own["scheduler_state"] is not None:
            # It swaps the scheduler, and averages no epoch twice.
            self._start_epoch(own["latest_update_epoch"])
        if self.trainer.current_epoch > added_epoch > 0:
            self._start_epoch(added_epoch)  # on_train_end undoes this
            callback_class(self.callback, "StochasticWeightAveraging").on_train_epoch_end(
                self.callback, self.trainer
            )
        for name, param in self.module.named_parameters():
            if name in state["gradients"]:
                param.grad = state["gradients"][name].to(param.device)

    def _start_epoch(self, epoch: int) -> None:
        progress = self.trainer.fit_loop.epoch_progress
        before = progress.state_dict()
        progress.current.processed = progress.current.completed = epoch
        self.callback.on_train_epoch_start(self.trainer, self.module)
        progress.load_state_dict(before)


class FinetuningState(CallbackState):
    """Saves a fine-tuning callback, which adds parameters to the optimizers."""

    def __init__(self, trainer: Any, callback: Any) -> None:
        super().__init__(trainer, callback)
        # DDP never averages the gradients of layers that were frozen at first. This makes snapshots
        # keep each rank's own copy.
        for ddp in find_ddp_modules({"model": trainer.model}).values():
            ddp.parameters_to_ignore.update(
                name for name, param in ddp.module.named_parameters() if not param.requires_grad
            )

    def save(self) -> dict[str, Any]:
        names = {param: name for name, param in self.module.named_parameters()}
        groups = [
            [[names[param] for param in group["params"]] for group in each.param_groups]
            for each in self.trainer.optimizers
        ]
        return {"own": self.callback.state_dict(), "groups": groups}

    def load(self, state: dict[str, Any]) -> None:
        self.callback.load_state_dict(state["own"])
        # It adds the groups.
        callback_class(self.callback, "BaseFinetuning").on_fit_start(
            self.callback, self.trainer, self.module
        )
        params = dict(self.module.named_parameters())
        for optimizer, groups in zip(self.trainer.optimizers, state["groups"], strict=True):
            for group, names in zip(optimizer.param_groups, groups, strict=True):
                # Lightning misses those that joined an existing group.
                group["params"] = [params[name] for name in names]

    def repeating_epoch_start(self) -> AbstractContextManager[Any]:
        return UNFREEZING.replace(self.callback, on_train_epoch_start=lambda *_: None)


_STATES = {
    # First, because the scheduler for averaging needs all parameter groups.
    "BaseFinetuning": FinetuningState,
    "StochasticWeightAveraging": StochasticAveragingState,
    "WeightAveraging": WeightAveragingState,
}


def find_callback_states(trainer: Any) -> dict[str, CallbackState]:
    """Return the states of the trainer's callbacks for averaging and unfreezing by ``state_key``,
    in the order in which to load them.
    """
    return {
        callback.state_key: kind(trainer, callback)
        for name, kind in _STATES.items()
        for callback in trainer.callbacks
        if callback_class(callback, name)
    }
