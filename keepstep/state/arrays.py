"""Looks at arrays of any framework without importing it: where they lie in memory, and a few of
their values.
"""

from __future__ import annotations

import math
import sys
from functools import lru_cache
from typing import Any

from keepstep.state.tree import is_torch_tensor

SAMPLED = 64
NNX_CLASSES = ("flax.nnx.Pytree", "flax.nnx.Object")  # the base class, and its older name


def isinstance_by_name(value: Any, *names: str) -> bool:
    """Whether the value is of a class such as "torch.Tensor", without importing its module or
    running any code of the value.
    """
    kind: Any = type(value)
    return _is_subclass(kind, names)


@lru_cache(maxsize=16384)
def _is_subclass(kind: type, names: tuple[str, ...]) -> bool:
    bases = (
        getattr(sys.modules.get(module), name, None)
        for module, _, name in (name.rpartition(".") for name in names)
    )
    return any(base in kind.__mro__ for base in bases)


def is_variable(value: Any) -> bool:
    return isinstance_by_name(value, "tensorflow.Variable", "keras.Variable")


def is_jax_array(value: Any) -> bool:
    array = getattr(sys.modules.get("jax"), "Array", None)
    return (
        array is not None
        and issubclass(type(value), array)
        and not isinstance_by_name(value, "jax.core.Tracer")
    )


def is_number(value: Any) -> bool:
    return isinstance_by_name(
        value, "builtins.int", "builtins.float", "numpy.integer", "numpy.floating"
    )


def is_array(value: Any) -> bool:
    if isinstance_by_name(value, "numpy.ndarray"):
        return not value.dtype.hasobject and value.dtype.kind not in "SUMm"
    return (
        isinstance_by_name(value, "torch.Tensor", "tensorflow.Tensor")
        or is_jax_array(value)
        or is_variable(value)
    )


def inner_tensors(tensor: Any) -> dict[str, Any]:
    """Return the tensors that a tensor subclass consists of, by attribute.

    Empty for any other tensor.
    """
    if (
        not hasattr(type(tensor), "__tensor_flatten__")
        or tensor.layout is not sys.modules["torch"].strided
    ):
        return {}
    return {
        name: inner
        for name in tensor.__tensor_flatten__()[0]
        if is_torch_tensor(inner := getattr(tensor, name))
    }


def local_shard(array: Any) -> Any:
    """Return the piece that this rank owns of a DTensor, a distributed variable, or a parameter
    that DeepSpeed has partitioned.

    For a tensor subclass, return the largest tensor inside.
    """
    if isinstance_by_name(array, "torch.distributed.tensor.DTensor"):
        return local_shard(array._local_tensor)
    if is_variable(array):  # reading all replicas may start a collective
        inner = vars(array).get("_value", vars(array).get("_variable", array))
        return (getattr(inner, "__dict__", {}).get("_values") or [array])[0]
    if not is_torch_tensor(array):
        return array
    inner = inner_tensors(array)
    if inner:
        return local_shard(max(inner.values(), key=lambda tensor: tensor.numel()))
    return getattr(array, "ds_tensor", array)


def local_size(array: Any) -> int:
    return math.prod(local_shard(array).shape)


def memory_span(array: Any) -> tuple[str, int, int] | None:
    """Return (device, first address, end address), or None if we cannot know them."""
    array = local_shard(array)
    if isinstance_by_name(array, "numpy.ndarray"):
        start = array.__array_interface__["data"][0]
        return "cpu", start, start + array.nbytes
    try:
        return (
            (str(array.device), start, start + array.nbytes)
            if is_torch_tensor(array) and (start := array.data_ptr())
            else None
        )
    except RuntimeError:  # sparse, or a wrapper without storage
        return None


def sample_values(array: Any) -> Any:
    """Return up to SAMPLED values from fixed places as a NumPy array, or None if they cannot be
    read.

    This waits for a GPU.
    """
    import numpy as np

    try:
        array = local_shard(array)
        if not is_torch_tensor(array):
            array = np.asarray(array)
        places = np.linspace(0, local_size(array) - 1, min(local_size(array), SAMPLED)).astype(
            np.int64
        )
        if not is_torch_tensor(array):
            return array.flat[places].astype(
                np.float64 if array.dtype.kind != "c" else np.complex128
            )
        # fully_shard frees the memory of gathered parameters.
        if not array.untyped_storage().size() or array.is_complex():
            return None
        index = np.unravel_index(places, tuple(array.shape) or (1,))
        picked = sys.modules["torch"].atleast_1d(array.detach())[
            tuple(axis.tolist() for axis in index)
        ]
        return picked.cpu().double().numpy()
    except (RuntimeError, TypeError, ValueError):
        return None


def samples_equal(first: Any, second: Any) -> bool:
    """Whether two samples are the same."""
    return (
        first is not None
        and second is not None
        and bool(sys.modules["numpy"].array_equal(first, second, equal_nan=True))
    )
