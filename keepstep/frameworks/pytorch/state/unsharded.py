"""Handles what FSDP may leave whole between two steps: gathered weights, and gradients that it has
not reduced to shards.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.nn import Module

from keepstep.patches.pytorch import FULLY_SHARD

_read: WeakSet[Any] = WeakSet()  # modules of fully_shard whose state a snapshot reads


def reshard_at_each_step(model: Any) -> None:
    """Register a model so that its gathered weights are freed at each step.

    Call it for each model that a snapshot may read.

    Reading frees the weights that an evaluation has left gathered. If only some ranks took that
    snapshot, only they would gather again.
    """
    check_fully_shard(model)
    _read.update(module for module in model.modules() if isinstance(module, FSDPModule))


def check_fully_shard(model: Any) -> None:
    """Raise PatchMismatch if the model uses a version of fully_shard that we cannot read."""
    modules = [module for module in model.modules() if isinstance(module, FSDPModule)]
    for module in modules:
        FULLY_SHARD.check(FSDPModule=module)
        state = module._get_fsdp_state()
        if not hasattr(state, "_fsdp_param_groups"):
            FULLY_SHARD.check(FSDPState=state)
    for group in fsdp_groups(modules):
        FULLY_SHARD.check(FSDPParamGroup=group)
        FULLY_SHARD.check(FSDPParam=group.fsdp_params[0])


def reshard_models() -> None:
    """Free the gathered weights of those models, without a collective."""
    for module in _read:
        module.reshard()


def fsdp_groups(modules: Iterable[Any]) -> Iterator[Any]:
    """Yield the groups of parameters that fully_shard has made in these modules."""
    for state in (module._get_fsdp_state() for module in modules if isinstance(module, FSDPModule)):
        yield from filter(
            None,
            getattr(state, "_fsdp_param_groups", None)
            or [getattr(state, "_fsdp_param_group", None)],
        )


def is_sharded_over_all(parts: dict[str, Any]) -> bool:
    """Whether either FSDP spreads a part over all ranks.

    With tensor or pipeline parallelism, it has only some of them.
    """
    modules = [
        module for part in parts.values() if isinstance(part, Module) for module in part.modules()
    ]
    meshes = (
        getattr(getattr(group, "mesh_info", None), "mesh", None) for group in fsdp_groups(modules)
    )
    sizes = {mesh.size() for mesh in meshes if mesh is not None}
    for wrapper in (module for module in modules if isinstance(module, FullyShardedDataParallel)):
        sizes.add(
            wrapper.world_size
            * (group.size() if (group := vars(wrapper).get("_inter_node_pg")) else 1)
        )
    return bool(sizes) and dist.get_world_size() in sizes


def find_unreduced_params(modules: Sequence[Any]) -> Iterator[Any]:
    """Yield the parameters with an unreduced gradient, as an optimizer knows them.

    Raises StateError. We look at the gradients, because a context manager like ``no_sync`` has
    reset its switch by the time of ``run.step``.
    """
    for flat in (
        each._handle.flat_param
        for each in modules
        if isinstance(each, FullyShardedDataParallel) and each._handle
    ):
        shard = getattr(flat, "_local_shard", flat)  # the first forward pass sets it
        if flat.grad is not None and (flat.grad.shape, flat.grad.dtype) != (
            shard.shape,
            shard.dtype,
        ):
            yield from flat._params or [flat]
    for group in fsdp_groups(modules):
        for param in group.fsdp_params:
            # The first forward pass sets it.
            whole = param.unsharded_param.grad if hasattr(param, "unsharded_param") else None
            if any(
                each is not None
                for each in (whole, param.unsharded_accumulated_grad, group._partial_reduce_output)
            ):
                yield param.sharded_param
