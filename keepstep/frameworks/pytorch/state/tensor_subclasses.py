"""Converts tensor subclasses, such as float8 weights and quantized optimizer state, to nodes of
plain tensors, and back.

It uses ``__tensor_flatten__``, which torch.compile needs too. Nothing is pickled, and a restore
imports nothing.

That method returns the names of a subclass's "inner" tensors, and its "settings": whatever else it
needs to rebuild itself. A checkpoint may come from anyone, so it gives only settings that are plain
values. Others come from the script's own tensor, and a saved description must match them.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.distributed._functional_collectives import AsyncCollectiveTensor

from keepstep.state.arrays import inner_tensors
from keepstep.state.plain_values import LOAD_ERRORS, Node, NotPlainError, decode, encode
from keepstep.state.saved_arrays import load_tree
from keepstep.state.shards import SUBCLASS
from keepstep.state.tree import StateError

PLAIN_TENSOR_TYPES = frozenset({torch.Tensor, torch.nn.Parameter})


def flatten_subclass(
    tensor: Any, whole: torch.Tensor, convert: Callable[[torch.Tensor], Any]
) -> Any:
    """Return a node for a tensor subclass, with ``convert`` applied to each plain tensor inside.

    For a plain tensor, return ``convert(tensor)``. ``whole`` is the DTensor of which the tensor is
    a shard, or else the tensor itself. Raises StateError.
    """
    if isinstance(tensor, AsyncCollectiveTensor):
        tensor = tensor.wait()
    inner = inner_tensors(tensor)
    if not inner:
        return convert(tensor)
    kind = type(tensor)
    (names, settings) = tensor.__tensor_flatten__()
    if len(names) != len(inner):
        raise StateError(
            f"a {kind.__module__}.{kind.__qualname__} cannot be saved, "
            "because its __tensor_flatten__ names attributes that are not tensors. "
            "Return those among its settings"
        )
    # An inner tensor may be a subclass too. It stands for a shard of ``whole`` only if it has the
    # shape of this tensor. Others, such as scales, count as whole themselves.
    inner_nodes = {
        name: flatten_subclass(
            inner_tensor, whole if inner_tensor.shape == tensor.shape else inner_tensor, convert
        )
        for name, inner_tensor in inner.items()
    }
    return {
        SUBCLASS: [kind.__module__, kind.__qualname__],
        "shape": list(whole.shape),
        "stride": list(whole.stride()),
        "dtype": str(tensor.dtype).removeprefix("torch."),
        "settings": _save_settings(settings),
        "inner": inner_nodes,
    }


def _save_settings(settings: Any) -> Node:
    try:
        return encode(settings)
    except NotPlainError:
        return {"described": _describe(settings)}


def _describe(settings: Any) -> str:
    return re.sub(r" at 0x[0-9a-f]+", "", repr(settings))


def _load_settings(node: Node, kind: Any, live: Any) -> Any:
    """Return the saved settings, or else the same ones from ``live``. Raises StateError."""
    try:
        return decode(node)
    except LOAD_ERRORS:
        described = node.get("described")  # release 0.3 saved objects instead
    for tensor in _iter_layers(live):
        if type(tensor) is kind:
            _, settings = tensor.__tensor_flatten__()
            if described in (None, _describe(settings)):
                return settings
    raise StateError(
        f"it was saved as a {kind.__qualname__} with {described or 'settings'} that your script's "
        "tensor lacks. Create it the same way before run.restore"
    )


def _iter_layers(tensor: Any) -> Iterator[Any]:
    """Yield a tensor, and all tensors inside it."""
    yield tensor
    for inner in inner_tensors(tensor).values():
        yield from _iter_layers(inner)


def _find_class(module: str, name: str) -> Any:
    """Return the imported tensor subclass with this name. Raises StateError."""
    if module not in sys.modules:
        raise StateError(
            f"it was saved as a {module}.{name}, which needs {module}. "
            "Import that before run.restore"
        )
    waiting = torch.Tensor.__subclasses__()
    while waiting:
        kind = waiting.pop()
        has_name = (kind.__module__, kind.__qualname__) == (module, name)
        if has_name and hasattr(kind, "__tensor_unflatten__"):
            return kind
        waiting += kind.__subclasses__()
    raise StateError(
        f"it was saved as a {module}.{name}, which is not a tensor class with __tensor_unflatten__"
    )


def unflatten_subclass(
    node: dict[str, Any], inner: dict[str, Any], shape: Sequence[int], live: Any
) -> torch.Tensor:
    """Return the subclass of ``node`` around the tensors ``inner``.

    ``shape`` differs from the node's for a shard. ``live`` is the script's tensor in this place, or
    the parameter that it belongs to. Raises StateError.
    """
    name = ".".join(node[SUBCLASS])
    kind = _find_class(*node[SUBCLASS])
    settings = _load_settings(load_tree(node["settings"]), kind, live)
    # The saved strides are those of the whole tensor. A shard gets contiguous ones.
    stride = (
        node["stride"]
        if list(shape) == node["shape"]
        else torch.empty(tuple(shape), device="meta").stride()
    )
    tensor: torch.Tensor = kind.__tensor_unflatten__(
        inner, settings, torch.Size(shape), tuple(stride)
    )
    if tensor.shape != tuple(shape):
        raise StateError(f"a {name} works only with the number of ranks that saved it")
    return tensor
