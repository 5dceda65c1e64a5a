"""Saves the gradients of an unfinished accumulation window, if ``run.step`` is called in the middle
of one.

A gradient is used up once an optimizer with its parameter has stepped, or once a gradient scaler
skipped that step because of an overflow. All other gradients belong to an open window and are
saved. So a script that steps its optimizer before each ``run.step`` pays nothing. Under
``no_sync``, DDP also skips the next copy of rank 0's buffers, so we save that too. Parameters are
identified by their index in an optimizer.

DeepSpeed, FSDP and accelerate may keep gradients or their count to themselves. Snapshots wait for
the end of such a window.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any
from weakref import WeakSet

from torch import Tensor
from torch.amp.grad_scaler import GradScaler, OptState
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from keepstep.dataloading.sources import ACCELERATE_LOADERS
from keepstep.frameworks.pytorch.state.deepspeed import has_open_window
from keepstep.frameworks.pytorch.state.sharded import (
    fit_layout,
    list_parameters,
    match_strides,
    tensor_to_node,
)
from keepstep.frameworks.pytorch.state.unsharded import find_unreduced_params
from keepstep.frameworks.pytorch.wrappers import (
    ACCELERATE_OPTIMIZER,
    find_ddp_modules,
    find_grad_scaler,
    is_deepspeed_engine,
    unwrap_compiled,
)
from keepstep.patches.pytorch import SKIPPED_UPDATES
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.in_place import write_in_place
from keepstep.state.tree import StateError


class AccumulationTracker:
    """Watches the steps of all optimizers from its creation on."""

    def __init__(self) -> None:
        self._step_started = False  # an optimizer started a step since the last run.step
        # The optimizers by id: since the last run.step, and between its last two calls.
        self._updated_in_current_step: dict[int, Optimizer] = {}
        self._updated_in_last_step: dict[int, Optimizer] = {}
        self._skipped_optimizer_ids: set[int] = set()  # a scaler may have skipped their update
        self._update_counts: Counter[int] = Counter()  # since the last run.step
        self.most_updates = 0  # of one optimizer in the last step
        self._scalers: list[GradScaler] = []
        # Each scaler's optimizer states after the last run.step.
        self._scaler_states: list[dict[int, Any]] = []
        # These parts are DeepSpeed engines, and optimizers and loaders from accelerate.
        self._names_that_may_hide_gradients: list[str] = []
        self._fsdp_modules: WeakSet[Module] = WeakSet()  # modules of either FSDP
        self._has_flat_gradients = False  # one of them is a FullyShardedDataParallel
        self._is_recording = True  # False from ``release_optimizers`` until the next ``begin``
        register_optimizer_step_pre_hook(self._on_step_start)
        register_optimizer_step_post_hook(self._on_step)

    def begin(self, parts: dict[str, Any]) -> None:
        """Start recording optimizer updates for ``parts``, the objects whose state is saved.

        Find the gradient scalers among them, and the parts that may keep gradients to themselves.
        """
        self._is_recording = True
        self._names_that_may_hide_gradients = [
            name
            for name, part in parts.items()
            if isinstance_by_name(part, ACCELERATE_OPTIMIZER, *ACCELERATE_LOADERS)
            or is_deepspeed_engine(unwrap_compiled(part))
        ]
        modules = (
            module
            for part in parts.values()
            if isinstance(part, Module)
            for module in part.modules()
        )
        self._fsdp_modules = WeakSet(
            module
            for module in modules
            if isinstance(module, FSDPModule | FullyShardedDataParallel)
        )
        # FullyShardedDataParallel accumulates in flat gradients, which we cannot save.
        self._has_flat_gradients = any(
            isinstance(module, FullyShardedDataParallel) for module in self._fsdp_modules
        )
        # A scaler may be a part itself, or be inside an optimizer from accelerate.
        candidates = (find_grad_scaler(part) or part for part in parts.values())
        self._scalers = [
            each for each in candidates if isinstance(each, GradScaler) and each.is_enabled()
        ]
        # ``step_finished`` finds skipped updates by comparing each scaler's private dict with the
        # one that we keep here. Raise if this version of PyTorch lacks that dict.
        for scaler in self._scalers:
            SKIPPED_UPDATES.check(GradScaler=scaler)
        self._scaler_states = [scaler._per_optimizer_states for scaler in self._scalers]

    def release_optimizers(self) -> None:
        """Drop all references to optimizers until the next ``begin``."""
        self._is_recording = False
        self._updated_in_last_step = {}
        self._updated_in_current_step = {}

    @property
    def stepped(self) -> list[Optimizer]:
        """Optimizers that trained in the last finished step."""
        return list(self._updated_in_last_step.values())

    @property
    def changed_since_step(self) -> bool:
        return self._step_started

    def _on_step_start(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._step_started = True

    def _on_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if self._is_recording:
            self._updated_in_current_step[id(optimizer)] = optimizer
            self._update_counts[id(optimizer)] += 1

    def step_finished(self) -> None:
        """Note which optimizers have updated in this step, and which a scaler may have skipped."""
        self._step_started = False
        self._updated_in_last_step = self._updated_in_current_step
        self._updated_in_current_step = {}
        self.most_updates = max(self._update_counts.values(), default=0)
        self._update_counts.clear()
        self._skipped_optimizer_ids = set()
        for i, scaler in enumerate(self._scalers):
            # A scaler's ``update`` replaces this dict, so a new one means that it ran in this step.
            # Our old dict still lists the optimizers for which ``scaler.step`` was called. Their
            # gradients are used up, even if an overflow made the scaler skip the update.
            if scaler._per_optimizer_states is not self._scaler_states[i]:
                self._skipped_optimizer_ids |= {
                    optimizer_id
                    for optimizer_id, state in self._scaler_states[i].items()
                    if state["stage"] is OptState.STEPPED
                }
                self._scaler_states[i] = scaler._per_optimizer_states

    def has_hidden_gradients(self, parts: dict[str, Any]) -> bool:
        """Return whether the last step has left a window open that ``state`` cannot save.

        All ranks get the same answer.
        """
        if self._is_hidden_by_fsdp(parts):
            return True
        for name in self._names_that_may_hide_gradients:
            part = unwrap_compiled(parts[name])
            if is_deepspeed_engine(part):
                is_accumulating = has_open_window(part)
            else:  # it is from accelerate
                is_accumulating = not part.gradient_state.sync_gradients
            if is_accumulating:
                return True
        return False

    def _is_hidden_by_fsdp(self, parts: dict[str, Any]) -> bool:
        """Return whether FSDP holds unused gradients somewhere else than in ``param.grad``."""
        if not self._fsdp_modules:
            return False
        # We cannot save the flat gradients of FullyShardedDataParallel. So assume that a step
        # without any update has left some.
        has_used_gradients = self._updated_in_last_step or self._skipped_optimizer_ids
        if self._has_flat_gradients and not has_used_gradients:
            return True
        # Otherwise, look for a parameter that still waits for its update, and whose gradient FSDP
        # has not reduced to a shard yet.
        not_updated_ids = {
            id(param)
            for part in parts.values()
            if isinstance(part, Optimizer)
            for _, param in self._iter_not_updated_parameters(part)
        }
        if not not_updated_ids:
            return False
        unreduced_params = find_unreduced_params(list(self._fsdp_modules))
        return any(id(param) in not_updated_ids for param in unreduced_params)

    def state(self, parts: dict[str, Any]) -> dict[str, Any]:
        """Return the open accumulation window, or {} if there is none. Raises StateError.

        "gradients" has the unused gradients by optimizer and parameter index. "unsynced" names the
        DDP modules whose last pass ran under ``no_sync``.
        """
        # We cannot save such a window. ``has_hidden_gradients`` makes snapshots wait for its end.
        if self._is_hidden_by_fsdp(parts):
            return {}
        unsynced = [name for name, ddp in find_ddp_modules(parts).items() if _is_unsynced(ddp)]
        gradients = {
            name: unused_gradients
            for name, part in parts.items()
            if isinstance(part, Optimizer)
            and (unused_gradients := self._capture_unused_gradients(part))
        }
        return {"gradients": gradients, "unsynced": unsynced} if gradients or unsynced else {}

    def _capture_unused_gradients(self, optimizer: Optimizer) -> dict[int, Any]:
        return {
            index: tensor_to_node(param.grad)
            for index, param in self._iter_not_updated_parameters(optimizer)
            if param.grad is not None
        }

    def _iter_not_updated_parameters(self, optimizer: Optimizer) -> Iterator[tuple[int, Tensor]]:
        """Yield (index, parameter) for those whose gradients the last step has not used up."""
        if id(optimizer) in self._updated_in_last_step:
            return
        # A gradient scaler that skips an update uses up the gradients too. It knows only the
        # optimizer inside accelerate's wrapper.
        wrapper: Any = optimizer
        inner = (
            wrapper.optimizer if isinstance_by_name(optimizer, ACCELERATE_OPTIMIZER) else optimizer
        )
        if id(inner) in self._skipped_optimizer_ids:
            return
        # Another optimizer may have updated the same parameters, such as one that this one wraps.
        updated_ids = {
            id(param)
            for other in self._updated_in_last_step.values()
            for param in list_parameters(other)
        }
        for index, param in enumerate(list_parameters(optimizer)):
            if id(param) not in updated_ids:
                yield index, param


def ranks_may_drift(parts: dict[str, Any]) -> bool:
    """Whether ranks may be several steps apart, because the last backward pass did not wait for the
    others.
    """
    return any(map(_is_unsynced, find_ddp_modules(parts).values()))


def restore_window(parts: dict[str, Any], saved: dict[str, Any]) -> None:
    """Continue with the window from ``AccumulationTracker.state``.

    Raises StateError if a parameter is missing or has another shape.
    """
    # After a pass under ``no_sync``, DDP must skip its next copy of rank 0's buffers.
    for name, ddp in find_ddp_modules(parts).items():
        ddp.require_forward_param_sync = name not in saved["unsynced"]
    for name, gradients in saved["gradients"].items():
        params = list_parameters(parts[name])
        for index, gradient in gradients.items():
            fitted = (
                fit_layout(f"gradient {index}", gradient, params[index])
                if index < len(params)
                else None
            )
            if fitted is None or fitted.shape != params[index].shape:
                raise StateError(
                    f"the saved gradients do not fit into {name}: "
                    f"parameter {index} is missing or has another shape"
                )
            param = params[index]
            # Keep an existing gradient tensor, because a CUDA graph or DDP's bucket may refer to
            # it.
            if not write_in_place(param.grad, fitted):
                param.grad = match_strides(param, fitted).to(param.device)


def _is_unsynced(ddp: DistributedDataParallel) -> bool:
    """Return whether the module's last forward pass ran under ``no_sync``."""
    return not ddp.require_forward_param_sync
