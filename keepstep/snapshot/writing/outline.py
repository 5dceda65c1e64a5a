"""Remembers the structure of a state tree, to read the next such tree much faster. PURE.

``TreeOutline.read`` returns None unless the known skeleton reproduces the tree exactly, with the
same array types, shapes and layouts. It keeps only the structure of earlier trees, so replaced
leaves are noticed.

A *skeleton* is the tree as JSON, without its arrays and scalars. A *reader* is a function that
checks one node's structure, and adds its leaves to the lists ``arrays`` and ``scalars``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from operator import eq
from typing import Any

from keepstep.state.tree import MAPPINGS, SHARDED, PackedArrays, are_scalars

# It takes a value, and the lists to which it adds the value's arrays and scalars. It returns
# whether the value has the expected structure.
_LeafReader = Callable[[Any, list[Any], list[Any]], bool]


class TreeOutline:
    """The structure of a tree with this ``skeleton`` (without scalars) and these ``arrays``."""

    def __init__(self, skeleton: Any, arrays: Sequence[Any]) -> None:
        self._read = _build_reader(skeleton)
        self._types = list(map(type, arrays))
        self._array_forms = list(_describe_arrays(arrays))

    def read(self, tree: Any) -> tuple[list[Any], list[Any]] | None:
        """Return the (arrays, scalars) of ``tree``, or None if its structure differs."""
        arrays: list[Any] = []
        scalars: list[Any] = []
        fits = (
            self._read(tree, arrays, scalars)
            and list(map(type, arrays)) == self._types
            and are_scalars(scalars)
            and all(map(eq, _describe_arrays(arrays), self._array_forms))
        )
        return (arrays, scalars) if fits else None


def _describe_arrays(arrays: Sequence[Any]) -> Iterator[tuple[Any, Any, Any]]:
    return ((array.dtype, array.shape, getattr(array, "layout", None)) for array in arrays)


def _build_reader(node: Any) -> _LeafReader:
    """Return a function that collects the leaves below ``node``.

    That function returns whether the structure matches. Leaf types are checked later.
    """
    if isinstance(node, list):
        return _build_sequence_reader(list, node)
    ((tag, body),) = node.items()  # ``state.tree`` defines the tags of a skeleton
    if tag == "a":  # an array
        return _read_array
    if tag == "v":  # a scalar
        return _read_scalar
    if tag == "t":  # a tuple
        return _build_sequence_reader(tuple, body)
    # All other tags are mappings, whose body has [key, node] pairs.
    if any(key == SHARDED for key, _ in body):
        return _build_shard_reader(dict(body))
    return _build_mapping_reader(MAPPINGS[tag], body)


def _read_array(value: Any, arrays: list[Any], scalars: list[Any]) -> bool:
    arrays.append(value)
    return True


def _read_scalar(value: Any, arrays: list[Any], scalars: list[Any]) -> bool:
    scalars.append(value)
    return True


def _build_shard_reader(node: dict[str, Any]) -> _LeafReader:
    """Return the reader for a sharded array with this shape, these placements and offsets.

    A large model has thousands of these nodes, so it compares each one directly.
    """
    shape = node[SHARDED]
    placements = node["placements"]
    offsets = [offset for offset, _ in node["pieces"]]

    def read(value: Any, arrays: list[Any], scalars: list[Any]) -> bool:
        if (
            type(value) is not dict
            or len(value) != 3  # the shape, the placements and the pieces
            or value.get(SHARDED) != shape
            or value["placements"] != placements
        ):
            return False
        value_offsets = []
        for offset, piece in value["pieces"]:
            value_offsets.append(offset)
            arrays.append(piece)
        return value_offsets == offsets

    return read


def _build_sequence_reader(cls: Any, nodes: Sequence[Any]) -> _LeafReader:
    """Return the reader for a list or a tuple whose items have the skeletons ``nodes``."""
    count = len(nodes)
    read_items = _combine_readers([_build_reader(node) for node in nodes])

    def read(value: Any, arrays: list[Any], scalars: list[Any]) -> bool:
        return type(value) is cls and len(value) == count and read_items(value, arrays, scalars)

    return read


def _build_mapping_reader(cls: Any, items: Sequence[tuple[Any, Any]]) -> _LeafReader:
    """Return the reader for a mapping with these (key, skeleton) items, in this order.

    The reader also takes a ``PackedArrays``, which stands for a mapping of arrays that is slow to
    build. Two of those with the same ``form`` have the same structure.
    """
    keys = [key for key, _ in items]
    key_types = list(map(type, keys))
    # True is not allowed as a key, but would compare equal to 1. So also compare the types of keys.
    has_int_keys = int in key_types
    read_values = _combine_readers([_build_reader(node) for _, node in items])
    last_packed_form: list[Any] = []  # that of the last ``PackedArrays`` that fitted, if any

    def read_packed(value: PackedArrays, arrays: list[Any]) -> bool:
        # Unpacking is slow, so check each form only once. The unpacked mapping must fit, and have
        # the same arrays in the same order.
        if last_packed_form != [value.form]:
            unpacked: list[Any] = []
            if not read(value.unpack(), unpacked, []):
                return False
            if list(map(id, unpacked)) != list(map(id, value.arrays)):
                return False
            last_packed_form[:] = [value.form]
        arrays.extend(value.arrays)
        return True

    def read(value: Any, arrays: list[Any], scalars: list[Any]) -> bool:
        if type(value) is not cls:
            return type(value) is PackedArrays and read_packed(value, arrays)
        value_keys: list[Any] = list(value)
        if value_keys != keys or (has_int_keys and list(map(type, value_keys)) != key_types):
            return False
        return read_values(value.values(), arrays, scalars)

    return read


def _combine_readers(readers: Sequence[_LeafReader]) -> _LeafReader:
    """Return a function that reads one value per reader.

    It has fast paths for containers that hold only arrays or only scalars.
    """

    def only_arrays(values: Any, arrays: list[Any], scalars: list[Any]) -> bool:
        arrays.extend(values)
        return True

    def only_scalars(values: Any, arrays: list[Any], scalars: list[Any]) -> bool:
        scalars.extend(values)
        return True

    def mixed(values: Any, arrays: list[Any], scalars: list[Any]) -> bool:
        return all(
            reader(value, arrays, scalars) for reader, value in zip(readers, values, strict=True)
        )

    if all(reader is _read_array for reader in readers):
        return only_arrays
    return only_scalars if all(reader is _read_scalar for reader in readers) else mixed
