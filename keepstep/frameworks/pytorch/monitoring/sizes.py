"""What a trial measures in PyTorch: the size of the gradients, and that of a DataLoader's
batches.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor

from keepstep.frameworks.pytorch.state.sharded import list_parameters
from keepstep.frameworks.pytorch.state.unsharded import is_sharded_over_all
from keepstep.frameworks.pytorch.wrappers import find_ddp_modules, is_engine, unwrap_compiled
from keepstep.state.arrays import isinstance_by_name


def is_data_parallel(parts: dict[str, Any]) -> bool:
    """Whether each rank trains the whole model on a batch of its own."""
    sizes = [ddp.process_group.size() for ddp in find_ddp_modules(parts).values()]
    sizes += [
        part.dp_world_size
        for part in map(unwrap_compiled, parts.values())
        if is_engine(part) and not part.has_moe_layers
    ]
    return dist.get_world_size() in (1, *sizes) or is_sharded_over_all(parts)


def gradient_bytes(parts: dict[str, Any]) -> int | None:
    """Return the size of the trainable parameters.

    Return None if this rank may know only a part of the model, as in a pipeline.
    """
    models = [part for part in parts.values() if isinstance(part, torch.nn.Module)]
    updated = {
        id(param): param
        for part in parts.values()
        if isinstance(part, torch.optim.Optimizer)
        for param in list_parameters(part)
    }
    # A teacher or an average may require gradients too. DeepSpeed's optimizers know only copies of
    # the parameters.
    trained = [
        model for model in models if not updated.keys().isdisjoint(map(id, model.parameters()))
    ] or models
    meshes = {
        param.device_mesh.size()
        for model in trained
        for param in model.parameters()
        if isinstance(param, DTensor)
    }
    if not is_data_parallel(parts) and dist.get_world_size() not in meshes:
        return None
    return sum(dict(size for model in trained for size in _sizes(model)).values()) or None


def _sizes(model: Any) -> Iterator[tuple[int, int]]:
    """Yield (id, bytes of all shards) for each trainable parameter."""
    for flat in (
        each._handle.flat_param
        for each in model.modules()
        if isinstance(each, FullyShardedDataParallel) and each._handle
    ):
        for number, shape in enumerate(flat._shapes):
            if (flat._params[number] if flat._params else flat).requires_grad:
                yield id(flat._param_infos[number]), math.prod(shape) * flat.element_size()
    for param in model.parameters():
        if param.requires_grad and "_fsdp_flattened" not in vars(param):
            yield id(param), getattr(param, "ds_numel", param.numel()) * param.element_size()


def global_batch_size(batch_sampler: Any, parts: dict[str, Any]) -> int | None:
    """Return the samples of all ranks in one batch of a DataLoader, or None."""
    size = getattr(batch_sampler, "batch_size", None)
    if not isinstance(size, int):
        return None
    if isinstance_by_name(batch_sampler, "accelerate.data_loader.BatchSamplerShard"):
        return size if batch_sampler.split_batches else size * int(batch_sampler.num_processes)
    replicas = getattr(getattr(batch_sampler, "sampler", None), "num_replicas", None)
    if isinstance(replicas, int):
        return size * replicas
    ranks: int = dist.get_world_size()
    may_load_for_all = ranks > 1 and "accelerate" in sys.modules
    return size * ranks if is_data_parallel(parts) and not may_load_for_all else None
