"""Samples a few weights and a moment of an optimizer around each update, for the update log.

This runs at every update, so it launches only two kernels, and does not wait for their results.
"""

from __future__ import annotations

import zlib
from typing import Any, NamedTuple

import torch
from torch.optim.optimizer import Optimizer

from keepstep.frameworks.pytorch.update_log import SAMPLE_BYTES
from keepstep.snapshot.sampling import pick_evenly
from keepstep.snapshot.sketch import ReadingKind, SampleReading, StateSample
from keepstep.state.arrays import host_bytes, local_shard

WEIGHTS = 3
ELEMENTS = 32  # of each tensor
VALUE_BYTES = 4
FLOAT32_EPSILON = 2.0**-23
_PLAIN_TYPES = (torch.nn.Parameter, torch.Tensor)


class SampleChoice:
    """Which of an optimizer's parameters we sample. Equal optimizers get equal choices.

    Raises IndexError if it trains none.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        trained = {
            (group_index, index): param
            for group_index, group in enumerate(optimizer.param_groups)
            for index, param in enumerate(group["params"])
            if (param.requires_grad or param.grad is not None)
            and param.numel()
            and not param.is_complex()
        }
        # A vector's update may be all rounding noise.
        matrices = [position for position, param in trained.items() if param.ndim > 1]
        self._positions = pick_evenly(matrices or list(trained), WEIGHTS)
        self._middle = self._positions[len(self._positions) // 2]
        shards = [local_shard(trained[position]) for position in self._positions]
        self._device = shards[0].device
        self.layout = zlib.crc32(repr((self._positions, [one.shape for one in shards])).encode())

    def select(self, optimizer: Optimizer) -> dict[tuple[str, int, int], torch.Tensor]:
        """Return views of the sampled elements, by (name, group, index). The weights come first."""
        groups = optimizer.param_groups
        tensors = {("", group, i): groups[group]["params"][i] for group, i in self._positions}
        # A moment shows that an update had another batch far more clearly than the weights do.
        param = tensors[("", *self._middle)]
        for name, value in optimizer.state.get(param, {}).items():
            if isinstance(value, torch.Tensor) and value.ndim and value.is_floating_point():
                tensors[(name, *self._middle)] = value
                break
        views = {key: _thin_out(tensor) for key, tensor in tensors.items()}
        return {key: view for key, view in views.items() if view.device == self._device}

    def take_before(self, optimizer: Optimizer) -> torch.Tensor:
        return torch.cat(list(self.select(optimizer).values()))

    def take_after(self, optimizer: Optimizer, before: torch.Tensor) -> SamplePair:
        """Start the download of ``before``, and of the same elements as they are now."""
        values = torch.cat([before, *self.select(optimizer).values()]).float()
        if values.is_cpu:
            return SamplePair(values, len(before), None)
        values = values.to("cpu", non_blocking=True)
        arrival = torch.accelerator.current_stream(self._device).record_event()
        return SamplePair(values, len(before), arrival)

    def digest_generators(self) -> int:
        """Return a checksum of torch's generators for the CPU and for the weights' GPU."""
        state = torch.get_rng_state()
        is_cuda = self._device.type == "cuda"
        offset = torch.cuda.default_generators[self._device.index].get_offset() if is_cuda else 0
        return zlib.crc32(host_bytes(state), offset % 2**32)

    def count_weight_bytes(self, optimizer: Optimizer) -> int:
        views = self.select(optimizer)
        return VALUE_BYTES * sum(len(view) for (name, *_), view in views.items() if not name)

    def parse(self, optimizer: Optimizer, data: bytes) -> StateSample:
        """Return the readings in a logged sample. Call it after an update."""
        import numpy as np

        values = np.frombuffer(data, np.float32)
        sample = {}
        for (name, group, index), view in self.select(optimizer).items():
            path = f"optimizer/{name} of " if name else "model/"
            epsilon = max(torch.finfo(view.dtype).eps, FLOAT32_EPSILON)
            reading = SampleReading(ReadingKind.WEIGHT, values[: len(view)], epsilon)
            sample[f"{path}parameter {index} in group {group}"] = reading
            values = values[len(view) :]
        return sample


def _thin_out(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of evenly spaced elements of this rank's shard, in their order in memory."""
    shard = tensor if type(tensor) in _PLAIN_TYPES else local_shard(tensor)
    size = shard.numel()
    stride = max(1, (size // ELEMENTS - 1) | 1)  # an odd one visits all columns
    return shard.detach().as_strided((min(size, ELEMENTS),), (stride,))


class SamplePair(NamedTuple):
    """The samples from before and after an update. They are valid once ``arrival`` has happened."""

    values: torch.Tensor
    before_count: int
    arrival: Any  # an event, or None on the CPU

    def has_arrived(self) -> bool:
        return self.arrival is None or self.arrival.query()

    def read(self) -> tuple[bytes, bytes]:
        """Return both samples, padded as in the log. This waits for their arrival."""
        if not self.has_arrived():
            self.arrival.synchronize()
        data = bytes(host_bytes(self.values))
        cut = self.before_count * VALUE_BYTES
        return data[:cut].ljust(SAMPLE_BYTES, b"\0"), data[cut:].ljust(SAMPLE_BYTES, b"\0")
