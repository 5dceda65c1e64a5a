"""The numbers that a PyTorch rank reports: metrics, the sizes of a trial, and an all-reduce.

We read a metric without waiting for the accelerator, so that the host can queue the next steps.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, cast

import torch
import torch.distributed as dist
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor

from keepstep.frameworks.base import PreparedAllReduce
from keepstep.frameworks.pytorch.state.fsdp import is_sharded_over_all
from keepstep.frameworks.pytorch.state.sharded import list_parameters
from keepstep.frameworks.pytorch.wrappers import (
    find_ddp_modules,
    is_deepspeed_engine,
    unwrap_compiled,
)
from keepstep.state.arrays import isinstance_by_name

if TYPE_CHECKING:
    import numpy as np


class PendingScalar:
    """A one-element tensor on its way to the host.

    Like any operation, the copy runs on the current stream.
    """

    def __init__(self, tensor: torch.Tensor) -> None:
        self._source = tensor  # otherwise another stream could reuse its memory before the copy
        self._host = tensor.to("cpu", non_blocking=True)  # into page-locked memory
        self._event = torch.accelerator.current_stream(tensor.device).record_event()

    def has_arrived(self) -> bool:
        return bool(self._event.query())

    def wait(self) -> None:
        self._event.synchronize()

    def __float__(self) -> float:
        return float(self._host.item())


class TorchQueue:
    """The ``DeviceQueue`` of a rank with an accelerator."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def drain(self) -> None:
        torch.accelerator.synchronize(self._device)

    def read_later(self, value: Any) -> PendingScalar | None:
        """Start to copy a one-element tensor to the host. Return None for any other value."""
        if (
            not isinstance(value, torch.Tensor)
            or value.device.type != self._device.type
            or value.numel() != 1
        ):
            return None
        if isinstance(value, DTensor):
            # Read the local value, like ``item``. A collective would hang if only some ranks pass
            # the metric.
            value = cast(DTensor, value.detach()).to_local()
        if isinstance(value, AsyncCollectiveTensor):
            value = value.wait()  # only the stream waits
        # Leave tensor subclasses to the caller, because their code may compute with the copy before
        # it has arrived.
        is_plain = (
            type(value) in (torch.Tensor, torch.nn.Parameter)
            and value.layout is torch.strided
            and not value.is_complex()
        )
        if not is_plain or value.numel() != 1:  # a local shard may be empty
            return None
        return PendingScalar(value.detach().resolve_neg())


def is_data_parallel(parts: dict[str, Any]) -> bool:
    """Whether each rank trains the whole model on a batch of its own."""
    replica_counts = [ddp.process_group.size() for ddp in find_ddp_modules(parts).values()]
    # A DeepSpeed engine with mixture-of-experts layers does not count, because its ranks may hold
    # different experts.
    replica_counts += [
        part.dp_world_size
        for part in map(unwrap_compiled, parts.values())
        if is_deepspeed_engine(part) and not part.has_moe_layers
    ]
    # The answer is yes for a single rank, if every rank holds a replica of the model, or if the
    # model is sharded over all ranks, as with FSDP.
    return dist.get_world_size() in (1, *replica_counts) or is_sharded_over_all(parts)


def gradient_bytes(parts: dict[str, Any]) -> int | None:
    """Return the size of the trainable parameters.

    Return None if this rank may know only a part of the model, as in a pipeline.
    """
    models = [part for part in parts.values() if isinstance(part, torch.nn.Module)]
    optimized_params = {
        id(param): param
        for part in parts.values()
        if isinstance(part, torch.optim.Optimizer)
        for param in list_parameters(part)
    }
    # Take the models that an optimizer trains, because a teacher or an average may require
    # gradients too. Fall back to all: DeepSpeed's optimizers know only copies of the parameters.
    trained_models = [
        model
        for model in models
        if not optimized_params.keys().isdisjoint(map(id, model.parameters()))
    ] or models
    mesh_sizes = {
        param.device_mesh.size()
        for model in trained_models
        for param in model.parameters()
        if isinstance(param, DTensor)
    }
    # A rank knows the whole model with data parallelism, or if DTensors span all ranks, because
    # they have the shapes of the whole parameters.
    if not is_data_parallel(parts) and dist.get_world_size() not in mesh_sizes:
        return None
    bytes_by_id: dict[int, int] = {}  # so that a shared parameter counts once
    for model in trained_models:
        bytes_by_id.update(_iter_parameter_sizes(model))
    return sum(bytes_by_id.values()) or None


def _iter_parameter_sizes(model: torch.nn.Module) -> Iterator[tuple[int, int]]:
    """Yield (id, bytes of all shards) for each trainable parameter."""
    # FullyShardedDataParallel joins parameters into a flat one, which remembers their full shapes.
    # Take those first, and then all parameters that it has not flattened.
    for module in model.modules():
        if not isinstance(module, FullyShardedDataParallel) or not module._handle:
            continue
        flat: Any = module._handle.flat_param
        for index, shape in enumerate(flat._shapes):
            # FSDP keeps the original parameters only with ``use_orig_params``.
            param = flat._params[index] if flat._params else flat
            if param.requires_grad:
                yield id(flat._param_infos[index]), math.prod(shape) * flat.element_size()
    for param in model.parameters():
        if param.requires_grad and "_fsdp_flattened" not in vars(param):
            element_count = getattr(param, "ds_numel", param.numel())  # ZeRO 3 has the full count
            yield id(param), element_count * param.element_size()


def global_batch_size(batch_sampler: Any, parts: dict[str, Any]) -> int | None:
    """Return the samples of all ranks in one batch of a DataLoader, or None."""
    size = getattr(batch_sampler, "batch_size", None)
    if not isinstance(size, int):
        return None
    if isinstance_by_name(batch_sampler, "accelerate.data_loader.BatchSamplerShard"):
        return size if batch_sampler.split_batches else size * int(batch_sampler.num_processes)
    # A DistributedSampler knows among how many ranks it divides the data.
    replicas = getattr(getattr(batch_sampler, "sampler", None), "num_replicas", None)
    if isinstance(replicas, int):
        return size * replicas
    world_size: int = dist.get_world_size()
    # With accelerate, rank 0 may load the batches for all ranks.
    may_load_for_all = world_size > 1 and "accelerate" in sys.modules
    return size * world_size if is_data_parallel(parts) and not may_load_for_all else None


def prepare_all_reduce(device: torch.device, values: np.ndarray[Any, Any]) -> PreparedAllReduce:
    """Put a float32 vector on this rank's devices, ready to be summed over all ranks."""
    tensor = torch.from_numpy(values).to(device)

    def run() -> torch.Tensor:
        torch.distributed.all_reduce(tensor)
        if device.type != "cpu":
            torch.accelerator.synchronize(device)
        return tensor

    return PreparedAllReduce(run, lambda result: result.cpu().numpy())
