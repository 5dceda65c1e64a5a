"""Looks at arrays of any framework without importing it: where they lie in memory, and a few of
their values.
"""

from __future__ import annotations

import ctypes
import math
import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from keepstep.state.tree import is_torch_tensor

if TYPE_CHECKING:
    import torch

SAMPLED = 64
DCP_STATEFUL = "torch.distributed.checkpoint.stateful.Stateful"
NNX_CLASSES = ("flax.nnx.Pytree", "flax.nnx.Object")  # the base class, and its older name


def isinstance_by_name(value: Any, *names: str) -> bool:
    """Whether the value is of a class such as "torch.Tensor".

    It imports no module, and runs no code of the value.
    """
    kind: Any = type(value)
    return _is_subclass(kind, names)


@lru_cache(maxsize=16384)
def _is_subclass(cls: type, dotted_names: tuple[str, ...]) -> bool:
    for dotted_name in dotted_names:
        module, _, class_name = dotted_name.rpartition(".")
        base = getattr(sys.modules.get(module), class_name, None)  # None unless it is imported
        if base in cls.__mro__:
            return True
    return False


def is_variable(value: Any) -> bool:
    """Whether the value is a variable of TensorFlow or Keras."""
    return isinstance_by_name(value, "tensorflow.Variable", "keras.Variable")


def is_jax_array(value: Any) -> bool:
    array_class = getattr(sys.modules.get("jax"), "Array", None)
    return (
        array_class is not None
        and issubclass(type(value), array_class)
        and not isinstance_by_name(value, "jax.core.Tracer")
    )


def is_number(value: Any) -> bool:
    return isinstance_by_name(
        value, "builtins.int", "builtins.float", "numpy.integer", "numpy.floating"
    )


def is_array(value: Any) -> bool:
    """Whether the value is a numeric array or variable of NumPy, PyTorch, TensorFlow or JAX."""
    if isinstance_by_name(value, "numpy.ndarray"):
        # These kinds are bytes, strings, dates and durations.
        return not value.dtype.hasobject and value.dtype.kind not in "SUMm"
    return (
        isinstance_by_name(value, "torch.Tensor", "tensorflow.Tensor")
        or is_jax_array(value)
        or is_variable(value)
    )


def inner_tensors(tensor: Any) -> dict[str, torch.Tensor]:
    """Return the tensors that a wrapper subclass, such as DTensor, consists of, by attribute.

    Empty for a plain tensor, and for any layout but the ordinary dense one (``strided``).
    """
    if (
        not hasattr(type(tensor), "__tensor_flatten__")
        or tensor.layout is not sys.modules["torch"].strided
    ):
        return {}
    # In PyTorch's protocol for such subclasses, this returns (attribute names, other settings).
    names = tensor.__tensor_flatten__()[0]
    attributes = {name: getattr(tensor, name) for name in names}
    return {name: value for name, value in attributes.items() if is_torch_tensor(value)}


def local_shard(array: Any) -> Any:
    """Return the piece of an array that this rank holds, or the array if it has no pieces.

    It knows DTensors, distributed variables, and parameters that DeepSpeed has partitioned. For
    another tensor subclass, return the largest tensor inside.
    """
    if isinstance_by_name(array, "torch.distributed.tensor.DTensor"):
        return local_shard(array._local_tensor)
    # Take the first replica of a distributed variable, because reading the variable itself may
    # start a collective.
    if is_variable(array):
        # Keras and tf_keras wrap TensorFlow's variable under these names.
        variable = vars(array).get("_value", vars(array).get("_variable", array))
        replicas = getattr(variable, "__dict__", {}).get("_values")
        return replicas[0] if replicas else array
    if not is_torch_tensor(array):
        return array
    inner = inner_tensors(array)
    if inner:
        return local_shard(max(inner.values(), key=lambda tensor: tensor.numel()))
    return getattr(array, "ds_tensor", array)  # DeepSpeed keeps the partition there


def local_size(array: Any) -> int:
    """Return the number of elements that this rank holds of an array."""
    return math.prod(local_shard(array).shape)


def memory_span(array: Any) -> tuple[str, int, int] | None:
    """Return (device, first address, end address), or None if we cannot know them."""
    array = local_shard(array)
    if isinstance_by_name(array, "numpy.ndarray"):
        start = array.__array_interface__["data"][0]
        return "cpu", start, start + array.nbytes
    try:
        start = array.data_ptr() if is_torch_tensor(array) else 0
        if not start:
            return None
        return str(array.device), start, start + array.nbytes
    except RuntimeError:  # sparse, or a wrapper without storage
        return None


def sample_values(array: Any) -> Any:
    """Return up to SAMPLED evenly spaced values as a NumPy array, or None if we cannot read them.

    This waits for a GPU.
    """
    import numpy as np

    try:
        array = local_shard(array)
        if not is_torch_tensor(array):
            array = np.asarray(array)
        size = local_size(array)
        flat_indices = np.linspace(0, size - 1, min(size, SAMPLED)).astype(np.int64)
        if not is_torch_tensor(array):
            dtype = np.complex128 if array.dtype.kind == "c" else np.float64
            return array.flat[flat_indices].astype(dtype)
        # fully_shard frees the memory of gathered parameters.
        if not array.untyped_storage().size() or array.is_complex():
            return None
        # Index by coordinates, because flattening would copy a tensor that is not contiguous.
        coordinates = np.unravel_index(flat_indices, tuple(array.shape) or (1,))
        index = tuple(axis.tolist() for axis in coordinates)
        picked = sys.modules["torch"].atleast_1d(array.detach())[index]
        return picked.cpu().double().numpy()
    except (RuntimeError, TypeError, ValueError):
        return None


def plain_address(array: Any) -> int | None:
    """Return the address of the array's bytes, or None unless they are contiguous on the host."""
    if hasattr(array, "data_ptr"):  # a torch tensor
        # torch conjugates and negates lazily, so the bytes of such a tensor are not its values.
        is_plain = (
            array.is_cpu and array.is_contiguous() and not array.is_conj() and not array.is_neg()
        )
        return int(array.data_ptr()) if is_plain else None
    return int(array.__array_interface__["data"][0]) if array.flags.c_contiguous else None


def host_bytes(array: Any) -> Any:
    """Return the bytes at the ``plain_address`` as a buffer, or None.

    It does not keep the array alive. It runs no torch operation, which is slow in cold caches. And
    after ``tensor.numpy()``, torch could never resize that storage again.
    """
    address = plain_address(array)
    return (ctypes.c_char * array.nbytes).from_address(address) if address else None
