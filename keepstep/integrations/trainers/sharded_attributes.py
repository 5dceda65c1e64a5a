"""Watches a sharded model that an attribute holds, such as the reference model of DPO or a teacher.

Each forward pass replaces or frees its parameters and changes the fields of its wrappers. Only the
shards and the user's fields are state.
"""

from __future__ import annotations

from typing import Any

import torch

from keepstep.frameworks.pytorch.state.fsdp import (
    FlatModule,
    FlatShard,
    is_flattened,
    iter_user_modules,
    reshard_at_each_step,
)
from keepstep.frameworks.pytorch.state.modules import module_state
from keepstep.frameworks.pytorch.wrappers import is_deepspeed_engine, unwrap_module
from keepstep.integrations.trainers.attribute_watches import (
    SAMPLED_IN_TENSOR,
    FieldsWatch,
    UnsavableWatch,
    Watch,
    WatchScope,
    WholeWatch,
    list_managed,
    make_sample_index,
)
from keepstep.state.elastic import trees_equal
from keepstep.state.in_place import write_in_place
from keepstep.state.plain_values import Relocate
from keepstep.state.tree import StateError


def watch_sharded(model: torch.nn.Module, scope: WatchScope, depth: int) -> Watch:
    """Return the watch for a sharded model."""
    if scope.is_saved_elsewhere(unwrap_module(model)):
        return Watch(model)
    if is_deepspeed_engine(model) and model.basic_optimizer is not None:
        return UnsavableWatch(model)  # it trains, so its optimizer has the real weights
    try:
        return _ShardedModelWatch(model, scope, depth)
    except StateError:  # such as for quantized shards
        return UnsavableWatch(model)


class _ShardedModelWatch(FieldsWatch):
    """Takes the shards and the modules for a model's fields, instead of those of its wrapper."""

    def __init__(self, model: torch.nn.Module, scope: WatchScope, depth: int) -> None:
        self.watches = {}
        super().__init__(model, scope, depth)
        self.watches["shards()"] = _ShardsWatch(unwrap_module(model))
        modules = list(iter_user_modules("module", unwrap_module(model)))
        scope.watched |= {id(module): module for _, module, _ in modules}
        for name, module, managed in modules:
            self.watches[name] = FieldsWatch(module, scope, depth, managed | list_managed(module))

    def _read(self) -> dict[Any, Any]:
        return {key: watch.value for key, watch in self.watches.items()}


class _ShardsWatch(WholeWatch):
    """Watches this rank's pieces of the weights."""

    def __init__(self, model: torch.nn.Module) -> None:
        # Reading the shards frees gathered weights. Make all ranks free them at each step, or only
        # some ranks would start the collective that gathers them again.
        reshard_at_each_step(model)
        # FSDP 1 and ZeRO keep the shards outside the parameters.
        self._flat = FlatModule(model) if any(map(is_flattened, model.parameters())) else None
        super().__init__(model)

    def _read(self) -> dict[str, torch.Tensor]:
        """Return this rank's shard of each weight and buffer, by name. They share their memory."""
        state = self._flat.contents() if self._flat else module_state(self.value)
        shards = {
            key: value.local if type(value) is FlatShard else getattr(value, "_local_tensor", value)
            for key, value in state.items()
        }
        return {key: value.detach() for key, value in shards.items() if torch.is_tensor(value)}

    def _sample(self) -> list[torch.Tensor]:
        return [
            piece[make_sample_index(piece.shape, SAMPLED_IN_TENSOR)].clone()
            for piece in self._read().values()
            if type(piece) is torch.Tensor and piece.layout == torch.strided
        ]

    def _differs(self) -> bool:
        # FSDP casts buffers, so compare in the present type.
        pairs = ((now, old.to(now)) for now, old in zip(self._sample(), self._initial, strict=True))
        # ``equal`` is fast, but only ``trees_equal`` takes NaN as equal to itself.
        return not all(now.equal(old) or trees_equal(now.cpu(), old.cpu()) for now, old in pairs)

    def _write(self, saved: Any, relocate: Relocate) -> None:
        if self._flat:  # the next forward pass would use old, gathered weights
            self._flat.drop_gathered()
        for key, piece in self._read().items():
            if not write_in_place(piece, saved[key].to(piece.dtype)):
                raise ValueError(f"{key} had another shape or sharding")
