"""Plans what a rank writes into each part of a slot, and where. PURE.

A "tied" array is the same tensor as an earlier one, and is stored only once.

Planning is slow, so ``TreeOutline`` remembers the structure of a state tree, and reads the next
such tree much faster. It returns None unless the known skeleton reproduces the tree exactly, with
the same array types, shapes and layouts. It keeps no leaves, so replaced ones are noticed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from operator import eq
from typing import Any

from keepstep.snapshot.layout import (
    ALIGN,
    LARGE,
    SafetensorsLayout,
    block_checksums,
    partition_by_size,
    plan_layout,
    specs_to_json,
)
from keepstep.snapshot.writing.frozen_arrays import FrozenArrayDetector
from keepstep.state.tree import (
    MAPPINGS,
    SHARDED,
    LeafSpec,
    PackedArrays,
    are_scalars,
    describe_leaf,
    encode_scalars,
    flatten_tree,
)

_FROZEN = b',"frozen":'  # the last key of an own description


@dataclass(frozen=True)
class SectionPlan:
    """The layout of one part of a slot, valid while the state keeps its structure."""

    outline: TreeOutline
    indices: tuple[int, ...]  # indices of the arrays that this rank writes
    specs: tuple[LeafSpec, ...]  # of these arrays
    layout: SafetensorsLayout
    text: str  # the description without scalars and frozen arrays
    # By index: the earlier array that is the same tensor. Only that one is written.
    tied: dict[int, int]
    large_paths: tuple[str, ...]  # paths of the large arrays that this rank writes
    frozen: FrozenArrayDetector

    def read(self, tree: Any) -> tuple[list[Any], list[Any]] | None:
        """Return the (arrays, scalars) of ``tree``, or None if it needs another plan."""
        leaves = self.outline.read(tree)
        if leaves is None:
            return None
        arrays, _ = leaves
        for index, original in self.tied.items():
            if _memory_key(arrays[index]) != _memory_key(arrays[original]):  # no longer tied
                return None
        return leaves

    def describe(self, scalars: Sequence[Any]) -> bytes:
        """Return the JSON of the description: ``text``, completed with this step's scalars."""
        return f'{self.text},"scalars":{encode_scalars(scalars)}}}'.encode()


@dataclass(frozen=True)
class SlotPlan:
    """The layout of both parts of a slot."""

    shared: SectionPlan
    own: SectionPlan

    @property
    def sizes(self) -> tuple[int, int]:
        """The sizes in bytes of both images, padded so that the second one is aligned."""
        shared = self.shared.layout.size
        return shared + -shared % ALIGN, self.own.layout.size

    def describe(
        self, shared_scalars: Sequence[Any], own_scalars: Sequence[Any]
    ) -> tuple[bytes, bytes]:
        """Return the descriptions of the shared part and of the rank's own part.

        The own description ends with the list of frozen arrays. Which arrays are frozen shows only
        while their bytes are copied into the slot. So for now the list has all that may be frozen,
        and ``settle`` shortens it later.

        The list also has the frozen arrays of the shared part. The shared description cannot hold
        them: it must be equal on all nodes, but ranks find those arrays at different steps.
        """
        maybe_frozen = [
            path
            for part in (self.shared, self.own)
            for path in part.large_paths
            if path not in part.frozen.changing
        ]
        shared_text = self.shared.describe(shared_scalars)
        own_text = self.own.describe(own_scalars).removesuffix(b"}")
        return shared_text, own_text + _encode_frozen_suffix(maybe_frozen)

    def settle(self, own_text: bytes) -> bytes:
        """Return the own description with its final list of frozen arrays.

        ``own_text`` comes from ``describe``, and lists all arrays that may be frozen. Copying them
        into the slot has since shown which really are. Spaces pad the shorter text, because the
        slot's header already records the old length.
        """
        frozen_paths = [
            path
            for part in (self.shared, self.own)
            for path in part.large_paths
            if path in part.frozen.paths
        ]
        return (own_text[: own_text.rindex(_FROZEN)] + _encode_frozen_suffix(frozen_paths)).ljust(
            len(own_text)
        )


def plan_section(
    tree: Any, root: str, part: int, parts: int, frozen: FrozenArrayDetector
) -> tuple[SectionPlan, tuple[list[Any], list[Any]]]:
    """Lay out a tree whose arrays are divided among ``parts`` ranks. This one has index ``part``.

    Return the plan, and the tree's (arrays, scalars). The paths of its arrays begin with ``root``.
    """
    scalars: list[Any] = []
    skeleton, leaves = flatten_tree(tree, root, scalars)
    specs = [describe_leaf(path, leaf) for path, leaf in leaves]
    arrays = [leaf for _, leaf in leaves]
    tied = _find_tied_arrays(specs, arrays)
    untied_sizes = {spec.path: spec.size for i, spec in enumerate(specs) if i not in tied}
    part_by_path = partition_by_size(untied_sizes, parts)
    our_indices = tuple(i for i, spec in enumerate(specs) if part_by_path.get(spec.path) == part)
    our_specs = tuple(specs[i] for i in our_indices)

    # The description lists all arrays of the tree, also those that other ranks write.
    tied_paths = {specs[i].path: specs[original].path for i, original in tied.items()}
    # The JSON object stays open, because each snapshot appends its scalars.
    text = f'{{"skeleton":{json.dumps(skeleton)},"leaves":{json.dumps(specs_to_json(specs))}'
    text += f',"tied":{json.dumps(tied_paths)}'
    plan = SectionPlan(
        outline=TreeOutline(skeleton, arrays),
        indices=our_indices,
        specs=our_specs,
        layout=plan_layout(our_specs),
        text=text,
        tied=tied,
        large_paths=tuple(spec.path for spec in our_specs if spec.size >= LARGE),
        frozen=frozen,
    )
    return plan, (arrays, scalars)


def _find_tied_arrays(specs: Sequence[LeafSpec], arrays: Sequence[Any]) -> dict[int, int]:
    """Map the index of each array that is the same tensor as an earlier one to that one's index."""
    first_index_by_memory: dict[Hashable, int] = {}
    tied = {}
    for i, spec in enumerate(specs):
        if spec.size and spec.kind != "scalar":
            first = first_index_by_memory.setdefault(_memory_key(arrays[i]), i)
            if first != i:
                tied[i] = first
    return tied


def _memory_key(array: Any) -> Hashable:
    """Return a key that two live arrays share only if they are the same view of the same memory."""
    if hasattr(array, "data_ptr"):
        return (
            # All tensors without memory of their own have the pointer 0, so use their identity.
            array.data_ptr() or id(array),
            array.device,
            array.dtype,
            array.shape,
            array.stride(),
            array.is_neg(),
            array.is_conj(),
        )
    # A NumPy array.
    return array.__array_interface__["data"][0], array.dtype, array.shape, array.strides


def _encode_frozen_suffix(frozen: list[str]) -> bytes:
    return _FROZEN + json.dumps(frozen).encode() + b"}"


def empty_replicated_section() -> tuple[bytes, bytes]:
    """Return the arrays and the description of an empty shared part."""
    part, (_, scalars) = plan_section({}, "shared", part=0, parts=1, frozen=FrozenArrayDetector())
    image = part.layout.prefix + bytes(-part.layout.size % ALIGN)
    return image, block_checksums(memoryview(image)) + part.describe(scalars)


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
