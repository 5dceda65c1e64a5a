"""Saves modules whose parameters are flattened and then cut into shards: FullyShardedDataParallel,
and stage 3 of DeepSpeed's ZeRO.

Their own ``state_dict`` gathers the whole model, or has empty tensors. We read each rank's range of
each parameter, without a collective.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel

from keepstep.frameworks.pytorch.state.sharded import fit_layout, tensor_to_node
from keepstep.patches.deepspeed import PARTITIONS
from keepstep.patches.pytorch import FSDP
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.in_place import write_in_place
from keepstep.state.saved_arrays import ReadBatch, load_tree
from keepstep.state.shards import FLAT, is_flat_node, make_sharded_node
from keepstep.state.tree import StateError

EXTRA = "_extra_state"
ZERO_PARAMETERS = "deepspeed.runtime.zero.parameter_offload.ZeROOrderedDict"
OF_ZERO = frozenset(
    {
        "_original_parameters",
        "_external_params",
        "applied_pre_backward_ref_cnt",
        "ds_grads_remaining",
    }
)


class FlatShard(NamedTuple):
    """The elements from ``start`` on of a parameter with this ``shape``.

    ``start`` is None if the shards of all ranks cannot be joined.
    """

    shape: Sequence[int]
    start: int | None
    local: torch.Tensor

    def node(self) -> dict[str, Any]:
        offset, placement = (
            (None, "flat, in another layout") if self.start is None else ([self.start], "flat")
        )
        return {
            FLAT: list(self.shape),
            "data": make_sharded_node([math.prod(self.shape)], [placement], offset, self.local),
        }


def is_flattened(param: Any) -> bool:
    """Whether a library points this parameter at other memory in each forward pass."""
    return "ds_tensor" in vars(param) or "_fsdp_flattened" in vars(param)


class FlatModule:
    """A module with flattened parameters. Raises StateError."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        self._wrappers = [
            each
            for each in module.modules()
            if isinstance(each, FullyShardedDataParallel) and _has_shard(each)
        ]
        self._partitioned = [param for param in module.parameters() if hasattr(param, "ds_tensor")]
        for param in self._partitioned:
            PARTITIONS.check(Parameter=param)
            if param.ds_tensor.dtype != param.dtype or param.ds_tensor.final_location == "nvme":
                raise StateError(
                    "DeepSpeed keeps its weights quantized or on NVMe, "
                    "which KeepStep cannot save. Turn that option off"
                )
        if any(
            isinstance(value, torch.Tensor) and is_flattened(value)
            for value in self.contents().values()
        ):
            raise StateError("it is inside a FullyShardedDataParallel. Pass that wrapper instead")

    def contents(self) -> dict[str, Any]:
        """Return the shards, the other parameters and the buffers, under the names of an unwrapped
        module's ``state_dict``.
        """
        shards: dict[int, dict[str, Any]] = {}
        for wrapper in self._wrappers:
            flat_keys = (
                key
                for key, param in wrapper.module._parameters.items()
                if param is wrapper._handle.flat_param
            )
            shards.setdefault(id(wrapper.module), {}).update(dict.fromkeys(flat_keys))
            for owner, key, shard in _fsdp_shards(wrapper):
                shards.setdefault(id(owner), {})[key] = shard
        found: dict[str, Any] = {}
        for prefix, module in _iter_named_modules(self._module):
            params = {
                key: _zero_shard(param) if hasattr(param, "ds_tensor") else param
                for key, param in module._parameters.items()
            }
            buffers = {
                key: buffer
                for key, buffer in module._buffers.items()
                if key not in module._non_persistent_buffers_set
            }
            own = params | shards.get(id(module), {}) | buffers
            # Each forward pass may reorder them.
            found |= {prefix + key: own[key] for key in sorted(own) if own[key] is not None}
            if type(module).get_extra_state is not torch.nn.Module.get_extra_state:
                found[prefix + EXTRA] = module.get_extra_state()
        return found

    def shards(self) -> list[torch.Tensor]:
        """Return the tensors at whose addresses the shards begin."""
        of_fsdp = [
            shard.local for wrapper in self._wrappers for _, _, shard in _fsdp_shards(wrapper)
        ]
        return of_fsdp + [param.ds_tensor for param in self._partitioned]

    def state(self) -> dict[str, Any]:
        return {
            key: value.node() if type(value) is FlatShard else tensor_to_node(value)
            for key, value in self.contents().items()
        }

    def load(self, state: dict[str, Any]) -> None:
        """Restore the module in place. Raises StateError naming the tensor."""
        self.drop_gathered()
        live = self.contents()
        modules = dict(_iter_named_modules(self._module))
        different = live.keys() ^ state.keys()
        if different:
            raise StateError(f"only one of them has {min(different)}")
        with ReadBatch() as reads:
            for key, target in live.items():
                if type(target) is FlatShard or is_flat_node(state[key]):
                    reads.add(_matching_piece(key, state[key], target), target.local)
                elif key.endswith(EXTRA):
                    modules[key.removesuffix(EXTRA)].set_extra_state(load_tree(state[key]))
                else:
                    _load_whole(key, fit_layout(key, state[key], target), target)

    def drop_gathered(self) -> None:
        """Free the whole parameters that an earlier forward pass has left.

        The next one would use them instead of the restored shards.
        """
        for handle in (wrapper._handle for wrapper in self._wrappers):
            if handle.uses_sharded_strategy and hasattr(handle.flat_param, "_local_shard"):
                handle.reshard(True)
                handle.post_reshard()
        for param in self._partitioned:
            param.partition()
            param.ds_secondary_tensor = None  # the copy of zero_hpz_partition_size


def iter_user_modules(
    name: str, root: torch.nn.Module
) -> Iterator[tuple[str, torch.nn.Module, frozenset[str]]]:
    """Yield the named modules except for FSDP's wrappers, each with the plain attributes that FSDP
    or DeepSpeed manages in it.
    """
    for key, module in root.named_modules(prefix=name):
        if not isinstance(module, FullyShardedDataParallel):
            fields = vars(module)
            # FSDP may turn a parameter into a plain attribute, which is a view of memory that it
            # frees after each pass.
            views = {
                field
                for field, value in fields.items()
                if isinstance(value, torch.Tensor) and _is_flat_view(value)
            }
            # Older versions set no ds_id.
            is_of_zero = "ds_id" in fields or isinstance_by_name(
                module._parameters, ZERO_PARAMETERS
            )
            of_zero = (
                OF_ZERO.union(field for field in fields if field.startswith("ds_"))
                if is_of_zero
                else frozenset()
            )
            yield key, module, of_zero | views


def _is_flat_view(tensor: torch.Tensor) -> bool:
    return tensor._base is not None and is_flattened(tensor._base)


def _has_shard(wrapper: Any) -> bool:
    FSDP.check(FullyShardedDataParallel=wrapper)
    if wrapper._handle:
        FSDP.check(FlatParamHandle=wrapper._handle, FlatParameter=wrapper._handle.flat_param)
    return bool(wrapper._handle)


def _iter_named_modules(module: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the modules with their prefixes in a ``state_dict``, which leaves out wrappers."""
    yield prefix, module
    for name, child in module._modules.items():
        if child is not None:
            is_wrapped = name == "_checkpoint_wrapped_module" or (
                isinstance(module, FullyShardedDataParallel) and child is module.module
            )
            yield from _iter_named_modules(child, prefix if is_wrapped else f"{prefix}{name}.")


def _fsdp_shards(wrapper: Any) -> Iterator[tuple[Any, str, FlatShard]]:
    """Yield each parameter of one wrapper as (its module, its name there, its shard)."""
    flat = wrapper._handle.flat_param
    local = getattr(flat, "_local_shard", flat).detach()  # the first forward pass sets it
    group = vars(wrapper).get("_inter_node_pg")
    replicas = group.size() if group else 1
    spans_job = wrapper.world_size * replicas == dist.get_world_size()
    found = {}
    for info, shape, is_contiguous, place in zip(
        flat._param_infos, flat._shapes, flat._contiguities, flat._shard_param_infos, strict=True
    ):
        start = (place.intra_param_start_idx or 0) if spans_job and is_contiguous else None
        shard = FlatShard(
            shape, start, local.narrow(0, place.offset_in_shard or 0, place.numel_in_shard or 0)
        )
        found[id(info.module), info.param_name] = shard
        yield info.module, info.param_name, shard
    for tied in flat._shared_param_infos:
        yield tied.module, tied.param_name, found[id(tied.prim_module), tied.prim_param_name]


def _zero_shard(param: Any) -> FlatShard:
    padded = param.ds_tensor
    group = param.ds_process_group
    start = min(dist.get_rank(group) * padded.numel(), param.ds_numel)
    spans_job = dist.get_world_size(group) == dist.get_world_size()
    return FlatShard(param.ds_shape, start if spans_job else None, padded[: param.ds_numel - start])


def find_changed_copy(module: Any) -> str | None:
    """Name a parameter that ZeRO 3 keeps gathered between steps, and that differs from its shard.

    Waits for the device.
    """
    for name, param in module.named_parameters():
        if getattr(param, "ds_persist", False) and param.ds_status.name == "AVAILABLE":
            _, start, local = _zero_shard(param)
            gathered = param.detach().flatten()[start:][: local.numel()]
            if start is not None and not torch.allclose(
                gathered, local.to(gathered), rtol=0, atol=0, equal_nan=True
            ):
                return str(name)
    return None


def _matching_piece(key: str, saved: Any, live: Any) -> Any:
    if is_flat_node(saved) and type(live) is FlatShard:
        offset, piece = saved["data"]["pieces"][0]
        form = saved[FLAT], offset and offset[0], piece.shape, piece.dtype
        if form == (list(live.shape), live.start, live.local.shape, live.local.dtype):
            return piece
    raise StateError(
        f"{key} had another shape, type or sharding. "
        "Keep the number of ranks, the precision and the sharding options"
    )


def _load_whole(key: str, value: torch.Tensor, target: torch.Tensor) -> None:
    # Mixed precision casts buffers in the first forward pass.
    if not write_in_place(target, value.to(target.dtype)):
        raise StateError(
            f"{key} had the shape {list(value.shape)}, but now has {list(target.shape)}"
        )
