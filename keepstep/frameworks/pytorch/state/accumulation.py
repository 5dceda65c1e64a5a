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

from torch.amp.grad_scaler import GradScaler, OptState
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from keepstep.dataloading.sources import PREPARED
from keepstep.frameworks.pytorch.state.deepspeed import has_open_window
from keepstep.frameworks.pytorch.state.sharded import (
    fit_layout,
    list_parameters,
    match_strides,
    tensor_to_node,
)
from keepstep.frameworks.pytorch.state.unsharded import find_unreduced_params
from keepstep.frameworks.pytorch.wrappers import (
    ACCELERATED,
    find_ddp_modules,
    find_grad_scaler,
    is_engine,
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
        self._stepping: dict[int, Optimizer] = {}  # since the last run.step
        self._stepped: dict[int, Optimizer] = {}  # between the last two calls of run.step
        self._skipped: set[int] = set()  # ids of optimizers that a scaler may have skipped
        self._updates: Counter[int] = Counter()  # since the last run.step
        self.most_updates = 0  # of one optimizer in the last step
        self._scalers: list[Any] = []
        # Each scaler's optimizer states after the last run.step.
        self._scaled: list[dict[int, Any]] = []
        self._hiding: list[str] = []  # engines, and optimizers and loaders from accelerate
        self._sharded: WeakSet[Any] = WeakSet()  # modules of either FSDP
        self._has_flat_gradients = False
        self._is_recording = True
        register_optimizer_step_pre_hook(self._on_step_start)
        register_optimizer_step_post_hook(self._on_step)

    def begin(self, parts: dict[str, Any]) -> None:
        self._is_recording = True
        self._hiding = [
            name
            for name, part in parts.items()
            if isinstance_by_name(part, ACCELERATED, *PREPARED) or is_engine(unwrap_compiled(part))
        ]
        modules = (
            module
            for part in parts.values()
            if isinstance(part, Module)
            for module in part.modules()
        )
        self._sharded = WeakSet(
            module
            for module in modules
            if isinstance(module, FSDPModule | FullyShardedDataParallel)
        )
        self._has_flat_gradients = any(
            isinstance(module, FullyShardedDataParallel) for module in self._sharded
        )
        found = (find_grad_scaler(part) or part for part in parts.values())
        self._scalers = [
            each for each in found if isinstance(each, GradScaler) and each.is_enabled()
        ]
        for scaler in self._scalers:
            SKIPPED_UPDATES.check(GradScaler=scaler)
        self._scaled = [scaler._per_optimizer_states for scaler in self._scalers]

    def release_optimizers(self) -> None:
        """Drop all references to optimizers until the next ``begin``."""
        self._is_recording = False
        self._stepped = {}
        self._stepping = {}

    @property
    def stepped(self) -> list[Optimizer]:
        """Optimizers that trained in the last finished step."""
        return list(self._stepped.values())

    @property
    def changed_since_step(self) -> bool:
        return self._step_started

    def _on_step_start(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._step_started = True

    def _on_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if self._is_recording:
            self._stepping[id(optimizer)] = optimizer
            self._updates[id(optimizer)] += 1

    def step_finished(self) -> None:
        self._step_started = False
        self._stepped = self._stepping
        self._stepping = {}
        self.most_updates = max(self._updates.values(), default=0)
        self._updates.clear()
        self._skipped = set()
        for i, scaler in enumerate(self._scalers):
            if scaler._per_optimizer_states is not self._scaled[i]:  # ``update`` creates a new dict
                self._skipped |= {
                    key
                    for key, state in self._scaled[i].items()
                    if state["stage"] is OptState.STEPPED
                }
                self._scaled[i] = scaler._per_optimizer_states

    def is_hidden(self, parts: dict[str, Any]) -> bool:
        """Whether the last step has left a window open that ``state`` cannot save.

        All ranks get the same answer.
        """
        if self._is_hidden_by_fsdp(parts):
            return True
        hiding = (unwrap_compiled(parts[name]) for name in self._hiding)
        return any(
            has_open_window(part) if is_engine(part) else not part.gradient_state.sync_gradients
            for part in hiding
        )

    def _is_hidden_by_fsdp(self, parts: dict[str, Any]) -> bool:
        if not self._sharded:
            return False
        if self._has_flat_gradients and not (self._stepped or self._skipped):
            return True
        waiting = {
            id(p)
            for part in parts.values()
            if isinstance(part, Optimizer)
            for _, p in self._not_updated(part)
        }
        return bool(waiting) and not waiting.isdisjoint(
            map(id, find_unreduced_params(list(self._sharded)))
        )

    def state(self, parts: dict[str, Any]) -> dict[str, Any]:
        """Return ``gradients`` by part and index, and ``unsynced`` DDP modules, or {} if no window
        is open.

        Raises StateError.
        """
        if self._is_hidden_by_fsdp(parts):
            return {}
        unsynced = [name for name, ddp in find_ddp_modules(parts).items() if _is_unsynced(ddp)]
        gradients = {
            name: found
            for name, part in parts.items()
            if isinstance(part, Optimizer) and (found := self._unused(part))
        }
        return {"gradients": gradients, "unsynced": unsynced} if gradients or unsynced else {}

    def _unused(self, optimizer: Optimizer) -> dict[int, Any]:
        return {
            i: tensor_to_node(p.grad) for i, p in self._not_updated(optimizer) if p.grad is not None
        }

    def _not_updated(self, optimizer: Optimizer) -> Iterator[tuple[int, Any]]:
        if (
            id(optimizer) in self._stepped
            or id(optimizer.optimizer if isinstance_by_name(optimizer, ACCELERATED) else optimizer)
            in self._skipped
        ):
            return
        # An optimizer may wrap another one.
        used = {id(p) for stepped in self._stepped.values() for p in list_parameters(stepped)}
        yield from ((i, p) for i, p in enumerate(list_parameters(optimizer)) if id(p) not in used)


def ranks_may_drift(parts: dict[str, Any]) -> bool:
    """Whether ranks may be several steps apart, because the last backward pass did not wait for the
    others.
    """
    return any(map(_is_unsynced, find_ddp_modules(parts).values()))


def restore_window(parts: dict[str, Any], saved: dict[str, Any]) -> None:
    """Continue with the window from ``AccumulationTracker.state``.

    Raises StateError if a parameter is missing or has another shape.
    """
    for name, ddp in find_ddp_modules(parts).items():
        ddp.require_forward_param_sync = name not in saved["unsynced"]
    for name, gradients in saved["gradients"].items():
        places = list_parameters(parts[name])
        for place, gradient in gradients.items():
            fitted = (
                fit_layout(f"gradient {place}", gradient, places[place])
                if place < len(places)
                else None
            )
            if fitted is None or fitted.shape != places[place].shape:
                raise StateError(
                    f"the saved gradients do not fit into {name}: "
                    f"parameter {place} is missing or has another shape"
                )
            param = places[place]
            # A CUDA graph or DDP's bucket may refer to the one that exists.
            if not write_in_place(param.grad, fitted):
                param.grad = match_strides(param, fitted).to(param.device)


def _is_unsynced(ddp: DistributedDataParallel) -> bool:
    return not ddp.require_forward_param_sync
