"""Converts training state to a JSON skeleton and a flat list of arrays, and back, exactly.

State is a tree of dict, OrderedDict, Counter (with str or int keys, in order), list, tuple, None,
bool, int, float, str, bytes, NumPy scalars, NumPy arrays and dense torch tensors.
A restored tree equals the saved one in every bit and type, except that tensors come back
detached, contiguous and on the CPU. Nothing is pickled. Equal trees give equal paths in the same
order on all ranks.

In a skeleton, a JSON list or scalar stands for itself. Any other node is a dict with one tag:

    "a": the index of an array        "v": the index of a scalar that is kept apart
    "b": bytes, in base64             "f": a float that is not finite
    "t": the items of a tuple         "d", "o", "c": the [key, node] pairs of a mapping
"""

from __future__ import annotations

import json
import math
import re
import sys
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch

MAX_DEPTH = 64
SHARDED = "keepstep:sharded"  # see ``shards``
# As an array, bytes would need a new layout for each length.
SCALARS = frozenset({type(None), bool, int, float, str, bytes})
# By their tag in a skeleton.
MAPPINGS: dict[str, type] = {"d": dict, "o": OrderedDict, "c": Counter}
_TAGS = {kind: tag for tag, kind in MAPPINGS.items()}
_SCALARS_AND_LISTS = SCALARS | {list}
_NO_FLATTEN = (
    "Convert it to a plain dense tensor first, or give its class __tensor_flatten__ and use "
    "`framework: pytorch`"
)

# Element types of the safetensors format. Other types are stored as bytes (U8), with their name in
# our own table.
SAFETENSORS_TYPES = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "int64": "I64",
    "int32": "I32",
    "int16": "I16",
    "int8": "I8",
    "uint64": "U64",
    "uint32": "U32",
    "uint16": "U16",
    "uint8": "U8",
    "bool": "BOOL",
    "complex64": "C64",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
}
# The element types that a checkpoint may name. NumPy's own names end with their bytes, the others
# have their bits.
_NUMPY_TYPE = re.compile(r"[<>|](?:b1|[iu][1248]|f(?:2|4|8|16)|c(?:8|16|32))")
_NAMED_TYPE = re.compile(
    r"bool|(?:u?int|b?float|b?complex|bits)([1-8]|16|32|64|128)(?:x[248]|_e[0-9]m[a-z0-9_]+)?"
)


class StateError(Exception):
    """State cannot be saved, read or restored. The message names the path and the remedy."""


class StateUnavailable(StateError):
    """The state to resume from can no longer be read.

    The script is not to blame, and another state may work.
    """


# What reading an unusual object may raise. Faults of a device or a disk are not among them.
CAPTURE_ERRORS = (
    StateError,
    AttributeError,
    LookupError,
    NotImplementedError,
    TypeError,
    ValueError,
)


@dataclass(frozen=True, slots=True)
class LeafSpec:
    """One array.

    ``kind`` is "numpy", "scalar" (a NumPy scalar) or "torch". ``dtype`` is the library's own name.
    ``size`` is in bytes.
    """

    path: str
    kind: str
    dtype: str
    shape: tuple[int, ...]
    size: int


@dataclass(frozen=True, slots=True)
class PackedArrays:
    """Stands for a dict of arrays that is slow to build, and that ``unpack`` returns.

    Dicts of equal ``form`` differ only in their arrays.

    ``arrays`` are in the order of ``flatten_tree``. ``form`` is kept, so it must not hold one.
    """

    arrays: list[Any]
    form: Any
    unpack: Callable[[], dict[Any, Any]]


def flatten_tree(
    tree: Any, root: str = "", scalars: list[Any] | None = None
) -> tuple[Any, list[tuple[str, Any]]]:
    """Return (skeleton of JSON values, arrays with their paths).

    If a list ``scalars`` is given, scalars and lists of scalars are appended to it, and the
    skeleton has only the structure; ``fill_skeleton`` puts them back. Raises StateError naming the
    path and type of a value that cannot be saved.
    """
    leaves: list[tuple[str, Any]] = []
    return _encode(tree, root, leaves, 0, scalars), leaves


def are_scalars(values: Sequence[Any]) -> bool:
    """Whether each value is a scalar or a list of scalars."""
    types = set(map(type, values))
    return types <= SCALARS or (
        types <= _SCALARS_AND_LISTS
        and all(SCALARS.issuperset(map(type, value)) for value in values if type(value) is list)
    )


def bytes_node(value: bytes) -> dict[str, str]:
    """Return the JSON value that stands for ``value``."""
    return {"b": b64encode(value).decode()}


_FINITE_ENCODER = json.JSONEncoder(allow_nan=False, default=bytes_node)


def encode_scalars(scalars: Sequence[Any]) -> str:
    """Return the scalars from ``flatten_tree`` as a JSON list. Raises StateError."""
    try:
        return _FINITE_ENCODER.encode(scalars)
    except ValueError:  # NaN and infinity need the slower way, with tags
        try:
            nodes = [_encode(value, "", leaves=[], depth=0, scalars=None) for value in scalars]
            return json.dumps(nodes)
        except ValueError as error:
            raise StateError(
                f"state: a number cannot be saved: {error}. Store very large numbers as strings"
            ) from error


def fill_skeleton(skeleton: Any, scalars: Sequence[Any]) -> Any:
    """Put ``scalars``, as parsed from ``encode_scalars``, back into the skeleton."""
    if isinstance(skeleton, list):
        return [fill_skeleton(node, scalars) for node in skeleton]
    if not isinstance(skeleton, dict):
        return skeleton
    ((tag, body),) = skeleton.items()
    if tag == "v":  # a scalar that was kept apart
        return scalars[body]
    if tag in ("a", "b", "f"):  # other leaves
        return skeleton
    if tag == "t":  # a tuple
        return {tag: fill_skeleton(body, scalars)}
    return {tag: [[key, fill_skeleton(node, scalars)] for key, node in body]}


def unflatten_tree(skeleton: Any, leaves: Sequence[Any]) -> Any:
    """Rebuild the tree from ``leaves`` in the order of ``flatten_tree``.

    Raises StateError if the skeleton is invalid.
    """
    try:
        return _decode(skeleton, dict(enumerate(leaves)))
    except (KeyError, IndexError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise StateError(
            f"the description of the saved state is invalid: {type(error).__name__}: {error}"
        ) from error


def describe_leaf(path: str, leaf: Any) -> LeafSpec:
    """Describe an array. Raises StateError if its element type or layout cannot be saved."""
    if is_torch_tensor(leaf):
        _check_torch(path, leaf)
        return LeafSpec(
            path,
            "torch",
            str(leaf.dtype).removeprefix("torch."),
            tuple(leaf.shape),
            leaf.numel() * leaf.element_size(),
        )
    kind = "numpy" if hasattr(leaf, "__setitem__") else "scalar"  # a scalar is immutable
    return LeafSpec(path, kind, _numpy_name(path, leaf.dtype), tuple(leaf.shape), leaf.nbytes)


def check_spec(spec: LeafSpec) -> None:
    """Raise ValueError or TypeError unless ``describe_leaf`` can have returned it.

    Its shape and type decide what a restore allocates.
    """
    if type(spec.path) is not str or spec.kind not in ("numpy", "scalar", "torch"):
        raise ValueError("an array has no path or no kind")
    numbers = (spec.size, *spec.shape)
    are_int64 = (type(number) is int and 0 <= number < 1 << 63 for number in numbers)
    # The limit for nesting also serves as the limit for an array's dimensions.
    if len(spec.shape) > MAX_DEPTH or not all(are_int64):
        raise ValueError(f"{spec.path!r} has an invalid shape or size")
    if math.prod(spec.shape) * _element_bytes(spec) != spec.size:
        raise ValueError(f"the size of {spec.path!r} does not fit its shape")


def _element_bytes(spec: LeafSpec) -> int:
    """Return the size of one element, from its dtype's name. Raises ValueError for other names."""
    if spec.kind != "torch" and _NUMPY_TYPE.fullmatch(spec.dtype):
        return int(spec.dtype[2:])  # as in "<f4"
    library, _, name = str(spec.dtype).rpartition(".")
    expected_library = "" if spec.kind == "torch" else "ml_dtypes"
    match = _NAMED_TYPE.fullmatch(name)
    if match is None or library != expected_library:
        raise ValueError(f"{spec.path!r} has no numeric type")
    bits = int(match[1] or 8)  # "bool" has no number
    return math.ceil(bits / 8)


def is_torch_tensor(value: Any) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor)


def safetensors_type(spec: LeafSpec) -> str | None:
    """Return the element type's name in the safetensors format, or None."""
    name = spec.dtype
    if spec.kind != "torch":
        name = (
            name.removeprefix("ml_dtypes.") if name.startswith("ml_dtypes.") else _native_name(name)
        )
    return SAFETENSORS_TYPES.get(name)


def _encode(
    value: Any, path: str, leaves: list[tuple[str, Any]], depth: int, scalars: list[Any] | None
) -> Any:
    """Return the skeleton of ``value``, which is at ``path``. See the module for its tags.

    It appends arrays to ``leaves``, and scalars to ``scalars`` unless that is None.
    """
    kind = type(value)
    if scalars is not None and (
        kind in SCALARS or (kind is list and SCALARS.issuperset(map(type, value)))
    ):
        scalars.append(value)
        return {"v": len(scalars) - 1}
    if kind is bytes:
        return bytes_node(value)
    if kind in SCALARS:
        return value if kind is not float or math.isfinite(value) else {"f": repr(value)}
    if is_array(value, kind):
        leaves.append((path, value))
        return {"a": len(leaves) - 1}
    if depth > MAX_DEPTH:
        raise StateError(
            f"state at {path[:80]}...: nested deeper than {MAX_DEPTH} levels, or contains itself. "
            "Save a flatter structure"
        )
    if kind is PackedArrays:
        return _encode(value.unpack(), path, leaves, depth, scalars)
    if kind in _TAGS:
        if SHARDED in value:
            # This dict describes a shard. Its shape and offsets belong to the structure, so keep
            # them in the skeleton.
            scalars = None
        return {
            _TAGS[kind]: [
                [key, _encode(item, _join_path(path, key), leaves, depth + 1, scalars)]
                for key, item in value.items()
            ]
        }
    if kind is list:
        return [
            _encode(item, f"{path}/{i}", leaves, depth + 1, scalars) for i, item in enumerate(value)
        ]
    if kind is tuple:
        return {
            "t": [
                _encode(item, f"{path}/{i}", leaves, depth + 1, scalars)
                for i, item in enumerate(value)
            ]
        }
    raise StateError(
        f"state at {path or '/'}: a {kind.__module__}.{kind.__qualname__} cannot be saved. "
        "Use only arrays, numbers, strings, bytes, None, dict, list and tuple"
    )


def _decode(node: Any, leaves: dict[int, Any]) -> Any:
    """Undo ``_encode``. It takes each array out of ``leaves``, which has them by index."""
    if isinstance(node, list):
        return [_decode(item, leaves) for item in node]
    if not isinstance(node, dict):
        return node
    ((tag, body),) = node.items()
    if tag == "a":
        # Hand out each array only once. A forged skeleton could otherwise name one many times, and
        # a restore may copy it each time.
        return leaves.pop(body)
    if tag == "b":
        return b64decode(body, validate=True)
    if tag == "f":
        return float(body)
    if tag == "t":
        return tuple(_decode(item, leaves) for item in body)
    mapping = MAPPINGS[tag]()
    for key, item in body:
        mapping[key] = _decode(item, leaves)
    return mapping


def _join_path(path: str, key: Any) -> str:
    """Return the path of a mapping's item. An int key gets a "#". Raises StateError for others."""
    if type(key) is str:
        if "/" in key or "~" in key or key[:1] == "#":  # escaped, so that paths are unique
            key = key.replace("~", "~0").replace("/", "~1").replace("#", "~2")
        return f"{path}/{key}"
    if type(key) is int:
        return f"{path}/#{key}"
    raise StateError(
        f"state at {path or '/'}: a key of type {type(key).__qualname__} cannot be saved. "
        "Use str or int keys"
    )


_array_types: set[type] = set()


def is_array(value: Any, kind: type) -> bool:
    """Whether the value is a torch tensor, or an array or scalar of NumPy. ``kind`` is its type."""
    if kind in _array_types:  # a cache of the types that have passed the test below
        return True
    # If NumPy has not been imported, the value cannot come from it, so we need not import it.
    np = sys.modules.get("numpy")
    if is_torch_tensor(value) or (
        np is not None and (kind is np.ndarray or isinstance(value, np.generic))
    ):
        _array_types.add(kind)
        return True
    return False


def _check_torch(path: str, tensor: torch.Tensor) -> None:
    """Raise StateError unless it is a plain, dense tensor."""
    import torch

    if (
        tensor.layout is not torch.strided
        or tensor.is_quantized
        or (tensor.dtype.is_complex and tensor.is_conj())
    ):
        raise StateError(
            f"state at {path}: a {tensor.layout} tensor cannot be saved. "
            "Convert it to a plain dense tensor first"
        )
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
        is_dtensor = hasattr(tensor, "device_mesh")
        remedy = "Pass its module or optimizer as a part" if is_dtensor else _NO_FLATTEN
        raise StateError(
            f"state at {path}: a {type(tensor).__module__}.{type(tensor).__qualname__} cannot be "
            f"saved. {remedy}"
        )


def _numpy_name(path: str, dtype: Any) -> str:
    """Return the name under which we save a NumPy dtype. Raises StateError unless it is numeric."""
    if dtype.type.__module__ == "ml_dtypes":
        return f"ml_dtypes.{dtype.name}"
    if dtype.kind not in "biufc":
        raise StateError(
            f"state at {path}: an array of {dtype} cannot be saved. Use a numeric or bool type"
        )
    name: str = dtype.str
    return name


def numpy_type(name: str) -> Any:
    """Return the NumPy dtype for a name from ``_numpy_name``."""
    import numpy as np

    if name.startswith("ml_dtypes."):
        import ml_dtypes

        return np.dtype(getattr(ml_dtypes, name.removeprefix("ml_dtypes.")))
    return np.dtype(name)


def _native_name(name: str) -> str:
    """Turn a name such as "<f4" into "float32", unless its byte order is not this machine's."""
    import numpy as np

    dtype = np.dtype(name)
    return str(dtype.name) if dtype.isnative else name
