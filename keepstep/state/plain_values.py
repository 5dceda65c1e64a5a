"""Converts plain values to nodes of a state tree, and back. A node is ``{kind: body}``.

Plain values are numbers, strings, paths, arrays, and the standard containers of those. A checkpoint
may come from anyone, so a node can name only what the tables below list.
"""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from pathlib import PosixPath
from typing import Any

import numpy as np

from keepstep.state.arrays import isinstance_by_name
from keepstep.state.elastic import copy_tree
from keepstep.state.tree import SCALARS, StateError, describe_leaf, is_array, is_torch_tensor
from keepstep.system.accelerators.vendors import accelerator_type

Node = dict[str, Any]
Relocate = Callable[[str], str]  # gives the new place of a file
CONTAINERS = (list, tuple, dict, set, frozenset, deque, defaultdict, OrderedDict, Counter)
MAX_DEPTH = 16  # each level takes up to three of a snapshot's
MAX_UNSTACKED_ITEMS = 16
# Raised for a node that is invalid, or that does not fit the script.
LOAD_ERRORS = (LookupError, AttributeError, TypeError, ValueError, ArithmeticError, RuntimeError)


class NotPlainError(Exception):
    """The value cannot be saved. The message says what it holds."""

    def __init__(self, value: Any) -> None:
        super().__init__(f"an object of type {type(value).__qualname__}")


def encode(value: Any, depth: int = 0) -> Node:
    """Return a node that shares only arrays with the value. Raises NotPlainError."""
    kind = type(value)
    if kind in SCALARS:
        return {"value": value}
    if is_array(value, kind):
        return _encode_array(value)
    if kind is PosixPath:
        return {"PosixPath": str(value)}
    if isinstance_by_name(value, "torch.dtype"):
        return {"dtype": str(value).removeprefix("torch.")}
    if isinstance_by_name(value, "torch.device"):
        return {"device": value.type}
    if any(value is known for known in _list_nameable()):
        return {"named": _name_of(value)}
    if kind not in _list_nameable() or depth > MAX_DEPTH:
        raise NotPlainError(value)
    option = getattr(value, "maxlen", getattr(value, "default_factory", None))
    body = encode_items(value, depth + 1) | {"class": _name_of(kind), "option": encode(option)}
    return {"container": body}


def encode_items(container: Any, depth: int = 0) -> Node:
    """Return a node for the contents of a container. Raises NotPlainError."""
    if isinstance(container, dict):
        return {
            "pairs": [encode_items(each, depth) for each in (container.keys(), container.values())]
        }
    items = list(container)
    if SCALARS.issuperset(map(type, items)):
        return {"values": items}
    # A list of losses would otherwise add an array to the snapshot at each step.
    if len(items) > MAX_UNSTACKED_ITEMS and _are_alike_numbers(items):
        stack = sys.modules["torch"].stack if is_torch_tensor(items[0]) else np.array
        return {"stack": encode(stack(items))}
    return {"nodes": [encode(item, depth) for item in items]}


def _are_alike_numbers(items: list[Any]) -> bool:
    if not all(is_array(item, type(item)) and not item.shape for item in items):
        return False
    return len({(type(item), item.dtype, getattr(item, "device", None)) for item in items}) == 1


def _encode_array(array: Any) -> Node:
    try:
        describe_leaf("", array)
    except StateError:
        raise NotPlainError(array) from None
    if not is_torch_tensor(array):
        return {"value": array}
    # A copy of a parameter would not follow its model.
    if array.is_meta or isinstance_by_name(array, "torch.nn.Parameter"):
        raise NotPlainError(array)
    # The autograd graph is not saved, so only a leaf needs gradients again.
    requires_grad = array.requires_grad and array.is_leaf
    return {"tensor": [array.detach(), array.device.type, False, requires_grad]}


def decode(node: Node, relocate: Relocate = str) -> Any:
    """Undo ``encode``. Raises one of LOAD_ERRORS."""
    ((kind, body),) = node.items()
    match kind, body:
        case "value", _:
            return relocate(body) if type(body) is str else copy_tree(body)
        case "tensor", [tensor, device_type, False, requires_grad]:  # True: a parameter, from 0.3
            return tensor.to(_choose_device(device_type), copy=True).requires_grad_(requires_grad)
        case "PosixPath", _:
            return PosixPath(relocate(body))
        case ("dtype", name) | ("named", ["torch", name]):  # the second is from release 0.3
            dtype = vars(sys.modules["torch"]).get(name)
            if isinstance_by_name(dtype, "torch.dtype"):
                return dtype
        case "device", _:
            return _choose_device(body)
        case "named", _:
            return _find_named(body)
        case "container", _:
            return _decode_container(body, relocate)
    raise TypeError("it is not a plain value")


def decode_items(node: Node, relocate: Relocate) -> Any:
    """Undo ``encode_items``, with a dict or a list as the result."""
    if "pairs" in node:
        keys, values = (decode_items(each, relocate) for each in node["pairs"])
        return dict(zip(keys, values, strict=True))
    if "values" in node:
        return [relocate(item) if type(item) is str else item for item in node["values"]]
    if "nodes" in node:
        return [decode(item, relocate) for item in node["nodes"]]
    stack = decode(node["stack"])
    if stack.ndim != 1:  # a forged array without bytes could have any number of rows
        raise ValueError("a list of numbers has another shape")
    return list(map(copy_tree, stack))


def _decode_container(body: Node, relocate: Relocate) -> Any:
    kind = _find_named(body["class"])
    items = decode_items(body, relocate)
    if kind is deque:
        return deque(items, decode(body["option"]))
    if kind is defaultdict:
        return defaultdict(decode(body["option"]), items)
    return kind(items)


def _choose_device(device_type: str) -> Any:
    """Return this rank's accelerator for any accelerator, or the CPU if it has none."""
    torch = sys.modules["torch"]
    if device_type == "cpu" or accelerator_type() is None or not torch.accelerator.is_available():
        return torch.device("cpu")
    return torch.device(accelerator_type(), torch.accelerator.current_device_index())


def _list_nameable() -> list[Any]:
    """Return the classes and functions that a node may name."""
    nameable: list[Any] = [*CONTAINERS, int, float]  # also the factories of a defaultdict
    if "torch" in sys.modules:
        nameable.append(sys.modules["torch"].Size)
    # A callback of Keras picks its comparison late, and flips ``min_delta`` each time it does.
    if keras_ops := sys.modules.get("keras.ops"):
        nameable += [keras_ops.less, keras_ops.greater]
    return nameable


def _name_of(value: Any) -> list[str]:
    return [value.__module__, value.__qualname__]


def _find_named(name: list[str]) -> Any:
    for value in _list_nameable():
        if _name_of(value) == name:
            return value
    raise TypeError(f"{'.'.join(name)} is not a plain value")
