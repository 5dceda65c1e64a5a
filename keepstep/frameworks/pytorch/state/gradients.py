"""What an exact restart must know about gradients: open accumulation windows, and DDP's buckets.

Snapshots wait for the end of a window. A gradient is used up once an optimizer with its parameter
has stepped, or once a gradient scaler skipped that step because of an overflow. A window is open
while an optimizer has any newer gradient. DeepSpeed, FSDP and accelerate may keep gradients or
their count to themselves.

After the first backward pass, DDP rebuilds its buckets in the order in which gradients became
ready. That decides in which order the ranks' values are summed, and with three or more ranks it
changes the last bits. So we record the order, and after a restore replay it with a pass of zeros.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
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

from keepstep.dataloading.position import ACCELERATE_LOADERS
from keepstep.frameworks.pytorch.state.deepspeed import has_open_window
from keepstep.frameworks.pytorch.state.fsdp import find_unreduced_params
from keepstep.frameworks.pytorch.state.sharded import (
    list_parameters,
)
from keepstep.frameworks.pytorch.wrappers import (
    ACCELERATE_OPTIMIZER,
    find_ddp_modules,
    find_grad_scaler,
    is_deepspeed_engine,
    list_modules,
    unwrap_compiled,
)
from keepstep.patches.pytorch import SKIPPED_UPDATES
from keepstep.state.arrays import isinstance_by_name

# After this many steps in a row in which all optimizers have updated, we stop recording the
# gradients that they leave behind. That record takes time for each parameter.
REGULAR_STEPS = 16


class _UsedGradients:
    """The gradients that an update has left behind. Many scripts zero them only much later.

    Gradients that a replayed CUDA graph writes look unchanged too. That suits us, because we do not
    see the graph's updates either.
    """

    def __init__(self, optimizer: Optimizer, notes_weights: bool) -> None:
        gradients = _list_gradients(optimizer)
        self._first = weakref.ref(gradients[0]) if gradients else None
        self._versions = [gradient._version for gradient in gradients]
        weights = list_parameters(optimizer) if notes_weights else []
        # A frozen weight may come from inference mode, and then has no version.
        self._weight_versions = [each._version if each.requires_grad else 0 for each in weights]

    def have_weights_changed(self, optimizer: Optimizer) -> bool:
        """Return whether each weight with a gradient was written. Needs ``notes_weights``."""
        pairs = zip(list_parameters(optimizer), self._weight_versions, strict=False)
        return all(param._version != version for param, version in pairs if param.grad is not None)

    def are_unchanged(self, optimizer: Optimizer) -> bool:
        """Return whether the optimizer, which must have a gradient, has exactly these."""
        gradients = _list_gradients(optimizer)
        return (
            self._first is not None
            and self._first() is gradients[0]
            and self._versions == [gradient._version for gradient in gradients]
        )


class AccumulationTracker:
    """Watches the steps of all optimizers from its creation on."""

    def __init__(self) -> None:
        self.changed_since_step = False  # an optimizer started a step since the last run.step
        self._has_seen_update = False  # an optimizer has run our hooks
        # The optimizers by id: since the last run.step, and between its last two calls.
        self._updated_in_current_step: dict[int, Optimizer] = {}
        self._updated_in_last_step: dict[int, Optimizer] = {}
        self._skipped_optimizer_ids: set[int] = set()  # a scaler may have skipped their update
        self._update_counts: Counter[int] = Counter()  # since the last run.step
        self.most_updates = 0  # of one optimizer in the last step
        self._optimizers: list[Optimizer] = []  # the parts, except those of DeepSpeed
        self._used_gradients: WeakKeyDictionary[Optimizer, _UsedGradients] = WeakKeyDictionary()
        self._regular_steps = 0  # in a row, in which all optimizers have updated
        self._has_unrecorded_gradients = False  # they may be used up, or new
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

    def begin(self, parts: dict[str, Any], engine_optimizer_names: Collection[str] = ()) -> None:
        """Start recording optimizer updates for ``parts``, the objects whose state is saved.

        Find the gradient scalers among them, and the parts that may keep gradients to themselves.
        """
        self._is_recording = True
        self._optimizers = [
            part
            for name, part in parts.items()
            if isinstance(part, Optimizer) and name not in engine_optimizer_names
        ]
        for optimizer in self._optimizers:
            if optimizer not in self._used_gradients:
                self._mark_used(optimizer)
        self._names_that_may_hide_gradients = [
            name
            for name, part in parts.items()
            if isinstance_by_name(part, ACCELERATE_OPTIMIZER, *ACCELERATE_LOADERS)
            or is_deepspeed_engine(unwrap_compiled(part))
        ]
        self._fsdp_modules = WeakSet(
            module
            for module in list_modules(parts)
            if isinstance(module, FSDPModule | FullyShardedDataParallel)
        )
        # FullyShardedDataParallel accumulates in flat gradients, which an optimizer may not show.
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

    def ignore_gradients(self) -> None:
        """Count the present gradients as used up, because a restore has written them."""
        for optimizer in self._optimizers:
            self._mark_used(optimizer)

    def _mark_used(self, optimizer: Optimizer) -> None:
        notes_weights = not self._has_seen_update
        self._used_gradients[optimizer] = _UsedGradients(optimizer, notes_weights)

    def release_optimizers(self) -> None:
        """Drop all references to optimizers until the next ``begin``."""
        self._is_recording = False
        self._updated_in_last_step = {}
        self._updated_in_current_step = {}

    @property
    def has_any_updated(self) -> bool:
        """Whether an optimizer has updated in the last finished step."""
        return bool(self._updated_in_last_step)

    def _on_step_start(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self.changed_since_step = True
        self._has_seen_update = True

    def _on_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if self._is_recording:
            self._updated_in_current_step[id(optimizer)] = optimizer
            self._update_counts[id(optimizer)] += 1

    def step_finished(self) -> None:
        """Note which optimizers have updated in this step, and which a scaler may have skipped."""
        self.changed_since_step = False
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
        self._record_used_gradients()

    def _record_used_gradients(self) -> None:
        """Record the gradients that are used up, unless each step ends with an update anyway.

        The first step that breaks this pattern has no record to compare with, so its window counts
        as open. The next step shows whether the gradients still change.
        """
        lacks_record = self._regular_steps > REGULAR_STEPS
        is_regular = all(map(self._has_updated, self._optimizers))
        self._regular_steps = self._regular_steps + 1 if is_regular else 0
        self._has_unrecorded_gradients = lacks_record and any(
            map(self._has_waiting_gradients, self._optimizers)
        )
        if self._regular_steps > REGULAR_STEPS:
            return
        for optimizer in self._optimizers:
            is_waiting = not lacks_record and self._has_waiting_gradients(optimizer)
            if not is_waiting or self._has_updated_unseen(optimizer):
                self._mark_used(optimizer)

    def is_window_open(self, parts: dict[str, Any]) -> bool:
        """Return whether the last step has left gradients that no update has used yet."""
        if self._has_unrecorded_gradients or self._is_hidden_by_fsdp():
            return True
        for optimizer in filter(self._has_waiting_gradients, self._optimizers):
            # FSDP adds to a gradient's local shard, which leaves its version as it is.
            if self._fsdp_modules or not self._used_gradients[optimizer].are_unchanged(optimizer):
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

    def _is_hidden_by_fsdp(self) -> bool:
        """Return whether FSDP holds unused gradients somewhere else than in ``param.grad``."""
        if not self._fsdp_modules:
            return False
        # Assume that a step without any update has left flat gradients.
        has_used_gradients = self._updated_in_last_step or self._skipped_optimizer_ids
        if self._has_flat_gradients and not has_used_gradients:
            return True
        # Otherwise, look for a parameter that still waits for its update, and whose gradient FSDP
        # has not reduced to a shard yet.
        not_updated_ids = {
            id(param)
            for optimizer in self._optimizers
            for param in self._iter_not_updated_parameters(optimizer)
        }
        if not not_updated_ids:
            return False
        unreduced_params = find_unreduced_params(list(self._fsdp_modules))
        return any(id(param) in not_updated_ids for param in unreduced_params)

    def _has_waiting_gradients(self, optimizer: Optimizer) -> bool:
        return any(param.grad is not None for param in self._iter_not_updated_parameters(optimizer))

    def _has_updated_unseen(self, optimizer: Optimizer) -> bool:
        """Return whether it has updated without running a hook, as in one compiled graph."""
        if self._has_seen_update:
            return False
        return self._used_gradients[optimizer].have_weights_changed(optimizer)

    def _has_updated(self, optimizer: Optimizer) -> bool:
        """Return whether it has updated in the last step, or a gradient scaler has skipped that."""
        if id(optimizer) in self._updated_in_last_step:
            return True
        # Hooks and scalers know only the optimizer inside accelerate's wrapper.
        wrapper: Any = optimizer
        inner = (
            wrapper.optimizer if isinstance_by_name(optimizer, ACCELERATE_OPTIMIZER) else optimizer
        )
        return id(inner) in self._updated_in_last_step or id(inner) in self._skipped_optimizer_ids

    def _iter_not_updated_parameters(self, optimizer: Optimizer) -> Iterator[Tensor]:
        """Yield the parameters whose gradients the last step has not used up."""
        if self._has_updated(optimizer):
            return
        # Another optimizer may have updated the same parameters, such as one that this one wraps.
        updated_ids = {
            id(param)
            for other in self._updated_in_last_step.values()
            for param in list_parameters(other)
        }
        yield from (param for param in list_parameters(optimizer) if id(param) not in updated_ids)


def _list_gradients(optimizer: Optimizer) -> list[Tensor]:
    return [param.grad for param in list_parameters(optimizer) if param.grad is not None]


def list_unsynced(parts: dict[str, Any]) -> list[str]:
    """Name the DDP modules whose last forward pass ran under ``no_sync`` or ``no_grad``."""
    modules = find_ddp_modules(parts)
    return [name for name, ddp in modules.items() if not ddp.require_forward_param_sync]


def restore_unsynced(parts: dict[str, Any], names: Collection[str]) -> None:
    """Make the modules from ``list_unsynced`` skip their next copy of rank 0's buffers."""
    for name, ddp in find_ddp_modules(parts).items():
        if name in names:
            ddp.require_forward_param_sync = False


class BucketOrder:
    """The order for one DDP module, as indices of its trainable parameters.

    ``indices`` is None until the first pass.
    """

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self.ddp = ddp
        self.indices: torch.Tensor | None = None
        self._recorded: dict[int, None] = {}  # an ordered set of the indices seen so far
        self._handles = [
            param.register_post_accumulate_grad_hook(self._make_recording_hook(i))
            for i, param in enumerate(_trainable_parameters(ddp))
        ]

    def _make_recording_hook(self, index: int) -> Callable[[torch.Tensor], None]:
        def record(param: torch.Tensor) -> None:
            if self.ddp.require_forward_param_sync:  # like DDP, ignore passes under no_sync
                self._recorded[index] = None

        return record

    def step_finished(self) -> None:
        if self.indices is None and self._recorded:
            self.set_order(torch.tensor(list(self._recorded), dtype=torch.int32))

    def set_order(self, order: torch.Tensor) -> None:
        """Set the order and stop recording."""
        self.indices = order
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def replay(self, order: torch.Tensor) -> None:
        """Run a backward pass of zeros on all ranks, so that DDP builds the same buckets as before
        the restart.
        """
        ddp = self.ddp
        params = _trainable_parameters(self.ddp)
        self.set_order(order)
        with torch.enable_grad():
            total = torch.zeros((), device=params[0].device)
            for index in reversed(order.tolist()):  # gradients of the last term are ready first
                total = total + params[index].sum().to(total)
            # We skip DDP's forward pass, so make the two calls with which it arms its reducer.
            ddp.reducer.prepare_for_forward()
            ddp.reducer.prepare_for_backward([])
            total.backward(torch.zeros_like(total))
        # Drop the zeros that this pass has left as gradients.
        for param in params:
            param.grad = None


def track_bucket_orders(
    parts: dict[str, Any], earlier: dict[str, BucketOrder]
) -> dict[str, BucketOrder]:
    """Return a BucketOrder, by name, for each DDP module among ``parts`` that needs one.

    ``parts`` are the objects that the script has passed to ``run.restore``. ``earlier`` is the
    previous result. A module that is still the same object keeps its entry, with what it recorded.
    """
    orders = {}
    for name, ddp in find_ddp_modules(parts).items():
        if _needs_order(ddp):
            orders[name] = (
                earlier[name] if name in earlier and earlier[name].ddp is ddp else BucketOrder(ddp)
            )
    return orders


def _needs_order(ddp: DistributedDataParallel) -> bool:
    # DDP never rebuilds buckets with find_unused_parameters, and a static graph has a fixed order.
    return ddp.process_group.size() > 2 and not ddp.find_unused_parameters and not ddp.static_graph


def _trainable_parameters(ddp: DistributedDataParallel) -> list[torch.Tensor]:
    return [param for param in ddp.module.parameters() if param.requires_grad]
