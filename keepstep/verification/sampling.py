"""Reads fixed elements of live arrays.

It never starts a collective, and for torch it never waits for a device.
"""

from __future__ import annotations

import sys
from functools import cache, cached_property, lru_cache
from typing import Any

from keepstep.snapshot.transfer.host_copy import host_bytes
from keepstep.state.arrays import is_jax_array, is_number, isinstance_by_name, local_shard
from keepstep.verification.sketch import SampleReading, SelectedLeaves, StateSample, pack_sample

# Neighbors share a cache line.
RUNS = 32
RUN_LENGTH = 8
ELEMENTS = RUNS * RUN_LENGTH  # of an array


class LateSample:
    """A sample whose values may still be on their way from a device.

    Raises what the frameworks raise.
    """

    def __init__(self, leaves: SelectedLeaves) -> None:
        self._sample: StateSample = {}
        self._events: list[Any] = []
        tensors: dict[Any, dict[str, Any]] = {}  # by device and type
        for path, kind, leaf in leaves:
            if is_number(leaf):
                self._sample[path] = SampleReading(kind, float(leaf))
            elif isinstance_by_name(leaf, "torch.Tensor"):
                taken = _take_torch(leaf)
                if isinstance_by_name(taken, "numpy.ndarray"):
                    self._sample[path] = SampleReading(kind, taken, _find_epsilon(taken.dtype))
                elif taken is not None:
                    tensors.setdefault((taken.device, taken.dtype), {})[path] = taken
                    self._sample[path] = SampleReading(kind, None, _find_epsilon(taken.dtype))
            elif (values := _take_other(leaf)) is not None:
                self._sample[path] = SampleReading(
                    kind, values.real.astype(float), _find_epsilon(values.dtype)
                )
        for alike in tensors.values():
            self._download(alike)

    def _download(self, tensors: dict[str, Any]) -> None:
        torch = sys.modules["torch"]
        joined = torch.cat(list(tensors.values()))
        if joined.dtype is torch.bfloat16:  # NumPy lacks it
            joined = joined.float()
        if not joined.is_cpu:
            stream = torch.accelerator.current_stream(joined.device)
            joined = joined.to("cpu", non_blocking=True)
            self._events.append(stream.record_event())
        values = joined.numpy().real
        start = 0
        for path, tensor in tensors.items():
            kind, _, epsilon = self._sample[path]
            end = start + tensor.numel()
            self._sample[path] = SampleReading(kind, values[start:end], epsilon)
            start = end

    def has_arrived(self) -> bool:
        return all(event.query() for event in self._events)

    def wait(self) -> StateSample:
        for event in self._events:
            if not event.query():
                event.synchronize()
        return self._sample

    @cached_property
    def packed(self) -> bytes:
        return pack_sample(self.wait())


@lru_cache(maxsize=256)
def _find_places(size: int, device: Any = None) -> Any:
    """Return flat indices, as a torch tensor if there is a ``device``.

    They are computed there, because an upload would wait.
    """
    import numpy as np

    count = min(size, ELEMENTS)
    numbers = (
        np.arange(count) if device is None else sys.modules["torch"].arange(count, device=device)
    )
    if size <= ELEMENTS:
        return numbers
    run = numbers // RUN_LENGTH
    gap = size // RUNS
    # Knuth's multiplicative hash; else all runs may lie in the same columns.
    shift = run * 2654435761 % (gap - RUN_LENGTH + 1)
    return run * gap + shift + numbers % RUN_LENGTH


@cache
def _find_epsilon(dtype: Any) -> float:
    import numpy as np

    if not isinstance(dtype, np.dtype):
        return float(sys.modules["torch"].finfo(dtype).eps) if dtype.is_floating_point else 0.0
    return (
        float(sys.modules.get("ml_dtypes", np).finfo(dtype).eps) if "float" in dtype.name else 0.0
    )


def _take_torch(tensor: Any) -> Any:
    """Return a tensor, a NumPy array if that is faster, or None."""
    import numpy as np

    torch = sys.modules["torch"]
    plain = torch.Tensor, torch.nn.Parameter
    if type(tensor) not in plain or hasattr(tensor, "ds_tensor"):
        tensor = local_shard(tensor)
    if type(tensor) not in plain:
        return None
    # An error here must not leave a sample of only the small arrays.
    places = _find_places(tensor.numel(), tensor.device)
    try:
        # FSDP frees what it has gathered.
        if not tensor.data_ptr() or (
            tensor.storage_offset() and not tensor.untyped_storage().size()
        ):
            return None
        if tensor.dtype is torch.float32 and (data := host_bytes(tensor)):
            return np.frombuffer(data, np.float32).take(_find_places(tensor.numel()))
        return tensor.detach().take(places)
    except RuntimeError:  # sparse, or of a type that has no such kernel
        return None


def _take_other(array: Any) -> Any:
    import numpy as np

    if is_jax_array(array):
        return _take_jax(array)
    if not isinstance(array, np.ndarray):
        tf = sys.modules["tensorflow"]
        array = tf.convert_to_tensor(local_shard(array))
        if "CPU" not in array.device:
            array = tf.gather(tf.reshape(array, [-1]), _find_places(array.shape.num_elements()))
        array = np.asarray(array)
    return (
        None
        if array.dtype.hasobject or array.dtype.kind == "S"
        else array.flat[_find_places(array.size)]
    )


def _take_jax(array: Any) -> Any:
    import numpy as np

    jax = sys.modules["jax"]
    if (
        array.is_deleted()
        or not array.sharding.addressable_devices
        or jax.dtypes.issubdtype(array.dtype, jax.dtypes.prng_key)
    ):
        return None
    shard = array.addressable_data(0)
    if shard.size > ELEMENTS and jax.default_backend() != "cpu":
        return np.asarray(compile_jax_take()(shard))
    return np.asarray(shard).flat[_find_places(shard.size)]


@cache
def compile_jax_take() -> Any:
    import numpy as np

    return sys.modules["jax"].jit(
        lambda shard: shard[np.unravel_index(_find_places(shard.size), shard.shape)]
    )
