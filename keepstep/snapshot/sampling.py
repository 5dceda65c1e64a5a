"""Chooses a few values of each part for a sketch, and reads fixed elements of them.

The cost does not grow with the part. Reading never starts a collective, and for torch it never
waits for a device.
"""

from __future__ import annotations

import sys
from collections import UserDict, deque
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, cached_property, lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, TypeVar

from keepstep.snapshot.sketch import (
    ReadingKind,
    SampleReading,
    SelectedLeaves,
    StateSample,
    pack_sample,
)
from keepstep.state.arrays import (
    host_bytes,
    is_array,
    is_jax_array,
    is_number,
    isinstance_by_name,
    local_shard,
)
from keepstep.state.parts import get_part_state

if TYPE_CHECKING:
    import jax
    import torch

_Item = TypeVar("_Item")

# How many values of one part we sample.
MAJOR_ARRAYS = 4
MINOR_ARRAYS = 2
NUMBERS = 8
# How much of a tree we visit.
MAX_KEYS = 16
MAX_LEAVES = 96
MAX_DEPTH = 8
LARGE_MAPPING = 4096  # of a larger mapping, we see only this many keys


def pick_evenly(items: Sequence[_Item], count: int) -> list[_Item]:
    """Return at most ``count`` evenly spaced items, with the first and the last.

    ``count`` is 2 or more.
    """
    if len(items) <= count:
        return list(items)
    return [items[index * (len(items) - 1) // (count - 1)] for index in range(count)]


def choose_arrays(
    arrays: Mapping[_Item, Any], kind: ReadingKind, count: int = MAJOR_ARRAYS
) -> dict[_Item, ReadingKind]:
    """Choose the arrays to sample, and return the kind of reading for each, by its key.

    The kind says what a difference in the array proves. Up to ``count`` matrices get ``kind``. A
    few vectors or scalars get MINOR, because they may be all rounding noise. If there are no
    matrices, up to ``count`` vectors or scalars get ``kind``.
    """
    matrices = [key for key, array in arrays.items() if len(array.shape) > 1]
    others = [key for key, array in arrays.items() if len(array.shape) <= 1]
    if not matrices:
        return dict.fromkeys(pick_evenly(others, count), kind)
    major = dict.fromkeys(pick_evenly(matrices, count), kind)
    minor = dict.fromkeys(pick_evenly(others, MINOR_ARRAYS), ReadingKind.MINOR)
    return major | minor


def select_from_state(part: Any) -> SelectedLeaves:
    """Select the leaves to sample from a tree, a random generator, or a part's ``state_dict``."""
    numbers = []
    arrays = {}
    for path, leaf in walk_sparsely(get_part_state(part), "", MAX_DEPTH, MAX_LEAVES):
        if is_number(leaf):
            numbers.append((path, ReadingKind.NUMBER, leaf))
        elif is_array(leaf):
            arrays[path] = leaf
    chosen = choose_arrays(arrays, ReadingKind.ARRAY, 2 * MAJOR_ARRAYS) if arrays else {}
    return [
        *pick_evenly(numbers, NUMBERS),
        *((path, kind, arrays[path]) for path, kind in chosen.items()),
    ]


def walk_sparsely(node: Any, path: str, depth: int, budget: int) -> Iterator[tuple[str, Any]]:
    """Yield (path, leaf) for about ``budget`` leaves, down to ``depth`` levels.

    The children of a node share its budget. A long list gives only three items and its length.
    """
    children: list[tuple[Any, Any]]
    if not depth or not isinstance(node, dict | UserDict | list | tuple | deque):
        yield path, node
        return
    if isinstance(node, dict | UserDict):
        children = list(islice(node.items(), LARGE_MAPPING))
    elif len(node) > NUMBERS:
        children = [
            (0, node[0]),
            ("middle", node[len(node) // 2]),
            ("length", len(node)),
            (-1, node[-1]),
        ]
    else:
        children = list(enumerate(node))
    children = pick_evenly(children, min(MAX_KEYS, max(2, budget)))
    for key, child in children:
        yield from walk_sparsely(child, f"{path}/{key}", depth - 1, budget // len(children))


# We read runs of neighboring elements, because these share a cache line.
RUNS = 32
RUN_LENGTH = 8
ELEMENTS = RUNS * RUN_LENGTH  # of an array


class LateSample:
    """A sample whose values may still be on their way from a device.

    Raises what the frameworks raise.
    """

    def __init__(self, leaves: SelectedLeaves) -> None:
        self._sample: StateSample = {}
        self._events: list[torch.Event] = []
        # The sampled tensors by (device, dtype) and path. Each group needs only one download.
        groups: dict[Any, dict[str, torch.Tensor]] = {}
        for path, kind, leaf in leaves:
            if is_number(leaf):
                self._sample[path] = SampleReading(kind, float(leaf))
            elif isinstance_by_name(leaf, "torch.Tensor"):
                taken = _sample_torch(leaf)
                if isinstance_by_name(taken, "numpy.ndarray"):
                    self._sample[path] = SampleReading(kind, taken, _find_epsilon(taken.dtype))
                elif taken is not None:
                    groups.setdefault((taken.device, taken.dtype), {})[path] = taken
                    # ``_download`` fills in the values.
                    self._sample[path] = SampleReading(kind, None, _find_epsilon(taken.dtype))
            elif (values := _sample_other(leaf)) is not None:
                self._sample[path] = SampleReading(
                    kind, values.real.astype(float), _find_epsilon(values.dtype)
                )
        for group in groups.values():
            self._download(group)

    def _download(self, tensors: dict[str, torch.Tensor]) -> None:
        """Start one copy to the host for these tensors, and let their readings point into it."""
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

    def extend(self, other: LateSample) -> None:
        self._sample |= other._sample
        self._events += other._events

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
def _sample_indices(size: int, device: torch.device | None = None) -> Any:
    """Return the flat indices that we sample in an array of ``size`` elements.

    With a ``device``, they are a torch tensor that is computed there, because an upload would wait.
    """
    import numpy as np

    count = min(size, ELEMENTS)
    positions = (
        np.arange(count) if device is None else sys.modules["torch"].arange(count, device=device)
    )
    if size <= ELEMENTS:
        return positions
    # We sample RUNS runs of RUN_LENGTH neighboring elements, which share a cache line. The array is
    # cut into equal stretches, and each stretch has one run.
    run = positions // RUN_LENGTH
    run_spacing = size // RUNS
    # Shift each run by Knuth's multiplicative hash. Otherwise all may lie in the same columns.
    shift = run * 2654435761 % (run_spacing - RUN_LENGTH + 1)
    return run * run_spacing + shift + positions % RUN_LENGTH


@cache
def _find_epsilon(dtype: Any) -> float:
    """Return the relative spacing of a dtype of NumPy or torch, or 0 unless it is a float type."""
    import numpy as np

    if not isinstance(dtype, np.dtype):
        return float(sys.modules["torch"].finfo(dtype).eps) if dtype.is_floating_point else 0.0
    if "float" not in dtype.name:
        return 0.0
    library = sys.modules.get("ml_dtypes", np)  # only ml_dtypes knows types such as bfloat16
    return float(library.finfo(dtype).eps)


def _sample_torch(tensor: torch.Tensor) -> Any:
    """Return the sampled elements of this rank's shard, or None if they cannot be read.

    They are a tensor on the same device, or a NumPy array if that is faster.
    """
    import numpy as np

    torch = sys.modules["torch"]
    plain_types = torch.Tensor, torch.nn.Parameter
    # A subclass, or a parameter that DeepSpeed has partitioned, keeps its values in another tensor.
    if type(tensor) not in plain_types or hasattr(tensor, "ds_tensor"):
        tensor = local_shard(tensor)
    if type(tensor) not in plain_types:
        return None
    # Keep this outside of the ``try``. If an error here were swallowed, we would silently sample
    # only the small arrays.
    indices = _sample_indices(tensor.numel(), tensor.device)
    try:
        # Skip a tensor whose memory is freed, as FSDP does with gathered parameters. Its pointer is
        # then 0, except in a view with an offset, so check the size of the storage too.
        if not tensor.data_ptr() or (
            tensor.storage_offset() and not tensor.untyped_storage().size()
        ):
            return None
        # Read a contiguous tensor on the host with NumPy, which is faster than a torch operation.
        if tensor.dtype is torch.float32 and (data := host_bytes(tensor)):
            return np.frombuffer(data, np.float32).take(_sample_indices(tensor.numel()))
        return tensor.detach().take(indices)
    except RuntimeError:  # sparse, or of a type that has no such kernel
        return None


def _sample_other(array: Any) -> Any:
    """Return the sampled elements of an array of NumPy, JAX or TensorFlow, or None."""
    import numpy as np

    if is_jax_array(array):
        return _sample_jax(array)
    if not isinstance(array, np.ndarray):
        tf = sys.modules["tensorflow"]
        array = tf.convert_to_tensor(local_shard(array))
        if "CPU" not in array.device:  # pick the elements there, so that we download only these
            array = tf.gather(tf.reshape(array, [-1]), _sample_indices(array.shape.num_elements()))
        array = np.asarray(array)
    if array.dtype.hasobject or array.dtype.kind == "S":  # objects or strings
        return None
    return array.flat[_sample_indices(array.size)]


def _sample_jax(array: jax.Array) -> Any:
    """Return the sampled elements of the first local shard, or None if it has none to read."""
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
    return np.asarray(shard).flat[_sample_indices(shard.size)]


@cache
def compile_jax_take() -> Any:
    """Return a compiled function that picks the sampled elements of a shard on its device."""
    import numpy as np

    return sys.modules["jax"].jit(
        lambda shard: shard[np.unravel_index(_sample_indices(shard.size), shard.shape)]
    )
