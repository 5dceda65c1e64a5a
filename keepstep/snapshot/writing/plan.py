"""Plans what a rank writes into each part of a slot, and where. PURE.

A slot has two parts: the *shared* state, which is equal on all ranks, and the rank's *own*. Each
has its arrays, and a *description* in JSON. A *tied* array is the same tensor as an earlier one,
and is stored only once. A *frozen* array is a large one whose bytes do not change.
"""

from __future__ import annotations

import json
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.snapshot.formats.blocks import block_checksums
from keepstep.snapshot.formats.layout import (
    ALIGN,
    LARGE,
    SafetensorsLayout,
    partition_by_size,
    plan_layout,
    specs_to_json,
)
from keepstep.snapshot.transfer.frozen_arrays import FrozenArrayDetector
from keepstep.snapshot.writing.outline import TreeOutline
from keepstep.state.tree import LeafSpec, describe_leaf, encode_scalars, flatten_tree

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
