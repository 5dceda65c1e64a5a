"""Saves fully sharded modules: FullyShardedDataParallel, fully_shard, and DeepSpeed's ZeRO 3.

The first and the last flatten parameters, and cut them into shards. Their own ``state_dict``
gathers the whole model, or has empty tensors. We read each rank's range of each parameter, without
a collective. ZeRO 3 keeps it in the parameter's ``ds_tensor``. Each FullyShardedDataParallel
wrapper joins its parameters into one "flat parameter", and keeps a shard of that.

FSDP may also leave things whole between two steps: gathered weights, and unreduced gradients.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.nn import Module

from keepstep.frameworks.pytorch.state.sharded import fit_layout, tensor_to_node
from keepstep.frameworks.pytorch.wrappers import list_modules
from keepstep.patches.pytorch import FSDP, FULLY_SHARD, PARTITIONS
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.in_place import write_in_place
from keepstep.state.saved_arrays import ReadBatch, load_tree
from keepstep.state.shards import FLAT, is_flat_node, make_sharded_node
from keepstep.state.tree import StateError

EXTRA_STATE_KEY = "_extra_state"
ZERO_PARAMETERS = "deepspeed.runtime.zero.parameter_offload.ZeROOrderedDict"
ZERO_MODULE_ATTRIBUTES = frozenset(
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
        """Return this shard as a node of a state tree."""
        if self.start is None:
            offset, placement = None, "flat, in another layout"
        else:
            offset, placement = [self.start], "flat"
        return {
            FLAT: list(self.shape),
            "data": make_sharded_node([math.prod(self.shape)], [placement], offset, self.local),
        }


def is_flattened(param: torch.Tensor) -> bool:
    """Whether a library points this parameter at other memory in each forward pass."""
    return "ds_tensor" in vars(param) or "_fsdp_flattened" in vars(param)


class FlatModule:
    """Saves and restores this rank's shards of a module with flattened parameters.

    The constructor raises StateError for a module that we cannot save.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        self._fsdp_wrappers: list[Any] = [
            each
            for each in module.modules()
            if isinstance(each, FullyShardedDataParallel) and _has_shard(each)
        ]
        self._zero_params: list[Any] = [
            param for param in module.parameters() if hasattr(param, "ds_tensor")
        ]
        for param in self._zero_params:
            PARTITIONS.check(Parameter=param)
            if param.ds_tensor.dtype != param.dtype or param.ds_tensor.final_location == "nvme":
                raise StateError(
                    "DeepSpeed keeps its weights quantized or on NVMe, "
                    "which KeepStep cannot save. Turn that option off"
                )
        # A flattened parameter for which we have found no shard belongs to a wrapper further out.
        if any(
            isinstance(value, torch.Tensor) and is_flattened(value)
            for value in self.contents().values()
        ):
            raise StateError("it is inside a FullyShardedDataParallel. Pass that wrapper instead")

    def contents(self) -> dict[str, Any]:
        """Return the shards, the other parameters and the buffers.

        The keys are those of the ``state_dict`` that the module would have without its wrappers.
        """
        fsdp_shards = self._index_fsdp_shards()
        contents: dict[str, Any] = {}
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
            # FSDP's shards replace the parameters of the same names, which are only views.
            entries = params | fsdp_shards.get(id(module), {}) | buffers
            for key in sorted(entries):  # each forward pass may reorder them
                if entries[key] is not None:
                    contents[prefix + key] = entries[key]
            has_extra_state = type(module).get_extra_state is not torch.nn.Module.get_extra_state
            if has_extra_state:
                contents[prefix + EXTRA_STATE_KEY] = module.get_extra_state()
        return contents

    def _index_fsdp_shards(self) -> dict[int, dict[str, Any]]:
        """Return FSDP's shards by the id of their module and their name there.

        The flat parameter itself is listed as None, so that ``contents`` leaves it out.
        """
        shards: dict[int, dict[str, Any]] = {}
        for wrapper in self._fsdp_wrappers:
            wrapped_entries = shards.setdefault(id(wrapper.module), {})
            for key, param in wrapper.module._parameters.items():
                if param is wrapper._handle.flat_param:
                    wrapped_entries[key] = None
            for owner, key, shard in _fsdp_shards(wrapper):
                shards.setdefault(id(owner), {})[key] = shard
        return shards

    def shards(self) -> list[torch.Tensor]:
        """Return the tensors at whose addresses the shards begin."""
        fsdp_tensors = [
            shard.local for wrapper in self._fsdp_wrappers for _, _, shard in _fsdp_shards(wrapper)
        ]
        return fsdp_tensors + [param.ds_tensor for param in self._zero_params]

    def state(self) -> dict[str, Any]:
        return {
            key: value.node() if type(value) is FlatShard else tensor_to_node(value)
            for key, value in self.contents().items()
        }

    def load(self, state: dict[str, Any]) -> None:
        """Restore the module in place. Raises StateError naming the tensor."""
        # Otherwise the next forward pass would use old, gathered weights instead of the shards.
        self.drop_gathered()
        live = self.contents()
        modules = dict(_iter_named_modules(self._module))
        unmatched_keys = live.keys() ^ state.keys()
        if unmatched_keys:
            raise StateError(f"only one of them has {min(unmatched_keys)}")
        with ReadBatch() as reads:
            for key, target in live.items():
                # If only one side is a shard, ``_get_matching_piece`` raises.
                if type(target) is FlatShard or is_flat_node(state[key]):
                    reads.add(_get_matching_piece(key, state[key], target), target.local)
                elif key.endswith(EXTRA_STATE_KEY):
                    modules[key.removesuffix(EXTRA_STATE_KEY)].set_extra_state(
                        load_tree(state[key])
                    )
                else:
                    # A buffer, or a parameter that is not flattened.
                    _load_whole(key, fit_layout(key, state[key], target), target)

    def drop_gathered(self) -> None:
        """Free the whole parameters that an earlier forward pass has left.

        The next one would use them instead of the restored shards.
        """
        for handle in (wrapper._handle for wrapper in self._fsdp_wrappers):
            # Before its first forward pass, FSDP has no ``_local_shard``, and has gathered nothing.
            if handle.uses_sharded_strategy and hasattr(handle.flat_param, "_local_shard"):
                handle.reshard(True)  # frees the unsharded flat parameter
                handle.post_reshard()
        for param in self._zero_params:
            param.partition()
            param.ds_secondary_tensor = None  # the copy of zero_hpz_partition_size


def iter_user_modules(
    name: str, root: torch.nn.Module
) -> Iterator[tuple[str, torch.nn.Module, frozenset[str]]]:
    """Yield (name, module, managed attributes) for each module except for FSDP's wrappers.

    The managed attributes are the plain ones that FSDP or DeepSpeed keeps in the module. They are
    not the script's state, so the caller can leave them out.
    """
    for key, module in root.named_modules(prefix=name):
        if isinstance(module, FullyShardedDataParallel):
            continue
        fields = vars(module)
        # FSDP may turn a parameter into a plain attribute, which is a view of memory that it frees
        # after each pass.
        managed = {
            field
            for field, value in fields.items()
            if isinstance(value, torch.Tensor) and _is_flat_view(value)
        }
        # Older versions of DeepSpeed set no ds_id.
        uses_zero = "ds_id" in fields or isinstance_by_name(module._parameters, ZERO_PARAMETERS)
        if uses_zero:
            managed.update(ZERO_MODULE_ATTRIBUTES)
            managed.update(field for field in fields if field.startswith("ds_"))
        yield key, module, frozenset(managed)


def _is_flat_view(tensor: torch.Tensor) -> bool:
    return tensor._base is not None and is_flattened(tensor._base)


def _has_shard(wrapper: FullyShardedDataParallel) -> bool:
    """Return whether this wrapper manages parameters itself. Raises PatchMismatch."""
    FSDP.check(FullyShardedDataParallel=wrapper)
    if wrapper._handle:
        FSDP.check(FlatParamHandle=wrapper._handle, FlatParameter=wrapper._handle.flat_param)
    return bool(wrapper._handle)


def _iter_named_modules(
    module: torch.nn.Module, prefix: str = ""
) -> Iterator[tuple[str, torch.nn.Module]]:
    """Yield the modules with their prefixes in a ``state_dict``, which leaves out wrappers."""
    yield prefix, module
    for name, child in module._modules.items():
        if child is not None:
            is_wrapped = name == "_checkpoint_wrapped_module" or (
                isinstance(module, FullyShardedDataParallel) and child is module.module
            )
            yield from _iter_named_modules(child, prefix if is_wrapped else f"{prefix}{name}.")


def _fsdp_shards(wrapper: Any) -> Iterator[tuple[torch.nn.Module, str, FlatShard]]:
    """Yield each parameter of one wrapper as (its module, its name there, its shard)."""
    flat = wrapper._handle.flat_param
    local = getattr(flat, "_local_shard", flat).detach()  # the first forward pass sets it
    # We can place a shard in its whole parameter only if the wrapper covers all ranks of the job,
    # and if the parameter's elements are in their usual order.
    spans_job = count_fsdp_ranks(wrapper) == dist.get_world_size()
    shard_by_param = {}
    for info, shape, is_contiguous, shard_info in zip(
        flat._param_infos, flat._shapes, flat._contiguities, flat._shard_param_infos, strict=True
    ):
        # The fields of ``shard_info`` are None if this rank has nothing of the parameter.
        start = (shard_info.intra_param_start_idx or 0) if spans_job and is_contiguous else None
        shard = FlatShard(
            shape,
            start,
            local.narrow(0, shard_info.offset_in_shard or 0, shard_info.numel_in_shard or 0),
        )
        shard_by_param[id(info.module), info.param_name] = shard
        yield info.module, info.param_name, shard
    # A tied parameter has no memory of its own. It gets the shard of its primary one.
    for tied in flat._shared_param_infos:
        yield (
            tied.module,
            tied.param_name,
            shard_by_param[id(tied.prim_module), tied.prim_param_name],
        )


def _zero_shard(param: Any) -> FlatShard:
    """Return this rank's shard of a ZeRO 3 parameter, without its padding."""
    padded = param.ds_tensor
    group = param.ds_process_group
    # All ranks have shards of equal size, so the last ones may reach beyond the parameter's end.
    start = min(dist.get_rank(group) * padded.numel(), param.ds_numel)
    spans_job = dist.get_world_size(group) == dist.get_world_size()
    return FlatShard(param.ds_shape, start if spans_job else None, padded[: param.ds_numel - start])


def find_changed_copy(module: Any) -> str | None:
    """Name a parameter that ZeRO 3 keeps gathered between steps, and that differs from its shard.

    The script has then changed only the gathered copy. We save the shards, so a restart would lose
    that change. Waits for the device.
    """
    for name, param in module.named_parameters():
        # ``ds_persist`` marks those that stay gathered, and AVAILABLE means that one is now.
        if getattr(param, "ds_persist", False) and param.ds_status.name == "AVAILABLE":
            _, start, local = _zero_shard(param)  # ``start`` is None if we cannot place it
            gathered = param.detach().flatten()[start:][: local.numel()]
            if start is not None and not torch.allclose(
                gathered, local.to(gathered), rtol=0, atol=0, equal_nan=True
            ):
                return str(name)
    return None


def _get_matching_piece(key: str, saved: Any, live: Any) -> Any:
    """Return the saved array for the live shard. Raises StateError unless it is the same shard."""
    if is_flat_node(saved) and type(live) is FlatShard:
        # A rank saves one piece. Its offset is [start], or None.
        offset, piece = saved["data"]["pieces"][0]
        saved_start = offset[0] if offset else None
        saved_layout = saved[FLAT], saved_start, piece.shape, piece.dtype
        if saved_layout == (list(live.shape), live.start, live.local.shape, live.local.dtype):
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


_modules_to_reshard: WeakSet[FSDPModule] = WeakSet()  # those whose state a snapshot reads


def reshard_at_each_step(model: Module) -> None:
    """Register a model that a snapshot may read, so that each step frees its gathered weights.

    An evaluation may leave the weights gathered, and reading the model's state frees them. If only
    some ranks took that snapshot, only they would start the collective that gathers them again. So
    all ranks free them at each step.
    """
    check_fully_shard(model)
    _modules_to_reshard.update(
        module for module in model.modules() if isinstance(module, FSDPModule)
    )


def check_fully_shard(model: Module) -> None:
    """Raise PatchMismatch if the model uses a version of fully_shard that we cannot read.

    ``FULLY_SHARD.check(Class=object)`` raises unless the object has the private attributes that we
    use of that class.
    """
    modules = [module for module in model.modules() if isinstance(module, FSDPModule)]
    for module in modules:
        FULLY_SHARD.check(FSDPModule=module)
        state = module._get_fsdp_state()
        # Older versions have a single ``_fsdp_param_group`` instead, so require that attribute.
        if not hasattr(state, "_fsdp_param_groups"):
            FULLY_SHARD.check(FSDPState=state)
    for group in fsdp_groups(modules):
        FULLY_SHARD.check(FSDPParamGroup=group)
        FULLY_SHARD.check(FSDPParam=group.fsdp_params[0])


def reshard_models() -> None:
    """Free the gathered weights of all registered models, without a collective."""
    for module in _modules_to_reshard:
        module.reshard()


def fsdp_groups(modules: Iterable[Module]) -> Iterator[Any]:
    """Yield the groups of parameters that fully_shard has made in these modules."""
    for module in modules:
        if not isinstance(module, FSDPModule):
            continue
        state = module._get_fsdp_state()
        groups = getattr(state, "_fsdp_param_groups", None)
        if not groups:  # older versions have at most one group
            groups = [getattr(state, "_fsdp_param_group", None)]
        yield from filter(None, groups)


def count_fsdp_ranks(wrapper: FullyShardedDataParallel) -> int:
    """Return how many ranks a wrapper spans, including the replicas of hybrid sharding."""
    replica_group = vars(wrapper).get("_inter_node_pg")
    replicas = replica_group.size() if replica_group else 1
    return int(wrapper.world_size * replicas)


def is_sharded_over_all(parts: dict[str, Any]) -> bool:
    """Return whether fully_shard or FullyShardedDataParallel spreads a part over all ranks.

    With tensor or pipeline parallelism, FSDP spans only some of the ranks.
    """
    modules = list_modules(parts)
    # Collect how many ranks each sharded unit spans. fully_shard has a mesh for each group of
    # parameters. The loop below covers FullyShardedDataParallel.
    meshes = (
        getattr(getattr(group, "mesh_info", None), "mesh", None) for group in fsdp_groups(modules)
    )
    rank_counts = {mesh.size() for mesh in meshes if mesh is not None}
    for module in modules:
        if isinstance(module, FullyShardedDataParallel):
            rank_counts.add(count_fsdp_ranks(module))
    return bool(rank_counts) and dist.get_world_size() in rank_counts


def find_unreduced_params(modules: Sequence[Module]) -> Iterator[Tensor]:
    """Yield the parameters whose gradient FSDP has not reduced to a shard yet.

    They are the objects that an optimizer knows. The first loop covers FullyShardedDataParallel,
    and the second covers fully_shard. We look at the gradients, because a context manager like
    ``no_sync`` has reset its switch by the time of ``run.step``. Raises StateError.
    """
    for module in modules:
        if not isinstance(module, FullyShardedDataParallel) or not module._handle:
            continue
        flat: Any = module._handle.flat_param
        shard = getattr(flat, "_local_shard", flat)  # the first forward pass sets it
        # A reduced gradient would have the shape and the type of the shard.
        if flat.grad is not None and (flat.grad.shape, flat.grad.dtype) != (
            shard.shape,
            shard.dtype,
        ):
            # An optimizer has the original parameters only with ``use_orig_params``.
            yield from flat._params or [flat]
    for group in fsdp_groups(modules):
        for param in group.fsdp_params:
            # The first forward pass sets ``unsharded_param``.
            whole_grad = param.unsharded_param.grad if hasattr(param, "unsharded_param") else None
            # A gradient may wait on the gathered parameter, in an accumulator, or half reduced.
            unreduced = (whole_grad, param.unsharded_accumulated_grad, group._partial_reduce_output)
            if any(gradient is not None for gradient in unreduced):
                yield param.sharded_param
