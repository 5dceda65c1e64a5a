"""Handles what FSDP may leave whole between two steps: gathered weights, and gradients that it has
not reduced to shards.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.nn import Module

from keepstep.frameworks.pytorch.wrappers import list_modules
from keepstep.patches.pytorch import FULLY_SHARD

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
