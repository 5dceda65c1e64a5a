"""Watches a sharded model that an attribute holds, such as the reference model of DPO or a teacher.

Each forward pass replaces or frees its parameters and changes the fields of its wrappers. Only the
shards and the user's fields are state.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed.fsdp import FullyShardedDataParallel

from keepstep.frameworks.attributes.values import ValueLoader, ValueSaver
from keepstep.frameworks.attributes.watches import (
    SAMPLED_IN_TENSOR,
    FieldsWatch,
    OpaqueWatch,
    ValueWatch,
    WatchFactory,
    make_sample_index,
)
from keepstep.frameworks.pytorch.state.flat_params import (
    FlatModule,
    FlatShard,
    is_flattened,
    iter_user_modules,
)
from keepstep.frameworks.pytorch.state.modules import module_state
from keepstep.frameworks.pytorch.state.unsharded import reshard_at_each_step
from keepstep.frameworks.pytorch.wrappers import is_deepspeed_engine, unwrap_module
from keepstep.state.elastic import trees_equal
from keepstep.state.in_place import write_in_place
from keepstep.state.tree import StateError

SHARDS = "shards()"  # key beside the modules


def watch_sharded(model: torch.nn.Module, watcher: WatchFactory, depth: int) -> ValueWatch:
    """Return the watch that detects changes to a sharded model, and saves them.

    A plain ``ValueWatch`` saves nothing. An ``OpaqueWatch`` marks the model as impossible to save.
    That applies to a DeepSpeed engine that trains, because its optimizer has the real weights.
    """
    if watcher.known.reference(unwrap_module(model)):  # it is saved under another name
        return ValueWatch(model)
    try:
        if is_deepspeed_engine(model) and model.basic_optimizer is not None:
            return OpaqueWatch(model)
        return _ShardedModelWatch(model, watcher, depth)
    except StateError:  # we cannot save its shards, such as quantized ones
        return OpaqueWatch(model)


class _ShardedModelWatch(FieldsWatch):
    """Watches a sharded model. Its fields are its shards, and all of its modules by name."""

    def __init__(self, value: torch.nn.Module, watcher: WatchFactory, depth: int) -> None:
        # Skip ``FieldsWatch.__init__``, which would watch the fields of the sharding wrapper.
        ValueWatch.__init__(self, value)
        self.watches = {SHARDS: _ShardsWatch(unwrap_module(value))}
        modules = list(iter_user_modules("module", unwrap_module(value)))
        # Each module gets its watch below. Mark all as watched first, so that a parent's watch does
        # not descend into its children. ``managed`` names the fields of FSDP or DeepSpeed.
        watcher.watched.update(id(module) for _, module, _ in modules)
        self.watches |= {
            key: FieldsWatch(module, watcher, depth, weights=False, skipped=managed)
            for key, module, managed in modules
        }

    def fields(self) -> dict[Any, Any]:
        return {key: watch.value for key, watch in self.watches.items()}

    def may_restore(self, key: Any) -> bool:
        return key in self.watches


class _ShardsWatch(ValueWatch):
    """This rank's pieces of the weights. All are saved once a sample of any has changed."""

    def __init__(self, value: torch.nn.Module) -> None:
        super().__init__(value)
        # Reading the shards frees gathered weights. Make all ranks free them at each step, or only
        # some ranks would start the collective that gathers them again.
        reshard_at_each_step(value)
        # FSDP 1 and DeepSpeed's ZeRO keep the shards outside the parameters, where ``FlatModule``
        # finds them.
        self._flat = FlatModule(value) if any(map(is_flattened, value.parameters())) else None
        self._initial_samples = [sample.clone() for sample in self._samples()]
        if isinstance(value, FullyShardedDataParallel):
            value.register_forward_pre_hook(self._drop_gathered_weights)

    def _drop_gathered_weights(self, *_: Any) -> None:
        """Make FSDP gather the outermost weights again before a forward pass without gradients.

        It would keep using its old copy after they have changed, but only until a restart. So a
        restart would change the results.
        """
        if self._flat and not torch.is_grad_enabled():
            self._flat.drop_gathered()

    def _pieces(self) -> dict[str, torch.Tensor]:
        """Return this rank's shard of each weight and buffer, by name. They share their memory."""
        state = self._flat.contents() if self._flat else module_state(self.value)
        # A FlatShard and a DTensor each wrap this rank's shard. Other values are not sharded.
        shards = {
            key: value.local if type(value) is FlatShard else getattr(value, "_local_tensor", value)
            for key, value in state.items()
        }
        return {key: value.detach() for key, value in shards.items() if torch.is_tensor(value)}

    def _samples(self) -> list[torch.Tensor]:
        """Return a few values of each piece that is a plain, dense tensor."""
        plain = (
            piece
            for piece in self._pieces().values()
            if type(piece) is torch.Tensor and piece.layout == torch.strided
        )
        return [piece[make_sample_index(piece.shape, SAMPLED_IN_TENSOR)] for piece in plain]

    def changed(self) -> bool:
        # FSDP casts buffers, so compare in the present type.
        pairs = (
            (now, before.to(now))
            for now, before in zip(self._samples(), self._initial_samples, strict=True)
        )
        # ``equal`` is fast, but only ``trees_equal`` takes NaN as equal to itself.
        return not all(
            now.equal(before) or trees_equal(now.cpu(), before.cpu()) for now, before in pairs
        )

    def save(self, saver: ValueSaver, path: str) -> Any:
        return self._pieces()

    def load(self, saved: Any, loader: ValueLoader, path: str) -> None:
        # Free any gathered weights, or the next forward pass would use them instead of the restored
        # shards.
        if self._flat:
            self._flat.drop_gathered()
        for key, piece in self._pieces().items():
            if not write_in_place(piece, saved[key].to(piece.dtype)):
                raise ValueError(f"{key} had another shape or sharding")
