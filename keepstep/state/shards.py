"""Finds which pieces of saved shards make up a wanted part of an array. PURE.

In a state tree, a shard is the node ``{SHARDED: global shape, "placements": names, "pieces":
[[offset, array], ...]}``. Each rank saves one piece, and joining the ranks' nodes gives one node.
An offset is None if the piece is not a box of the whole array; such state can be restored only with
the same layout. Values that only some ranks hold are in a node ``{SCATTERED: {key: value}}``.

A *box* is a rectangular region of an array: an offset and a shape.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from keepstep.state.saved_arrays import ArraySource, LazyList, ReadBatch, SavedArray
from keepstep.state.tree import SHARDED as SHARDED
from keepstep.state.tree import StateError

SCATTERED = "keepstep:scattered"
ARRAY = "keepstep:jax"  # a JAX array is ``{ARRAY: description, "data": an array or a shard}``
# A flattened array is ``{FLAT: its real shape, "data": a shard with one dimension}``.
FLAT = "keepstep:flat"
ENGINE = "keepstep:deepspeed"  # beside the weights of a module: the rest of its engine's state
# A tensor subclass is ``{SUBCLASS: its class, "inner": {attribute: an array or a node}, ...}``.
SUBCLASS = "keepstep:subclass"


@dataclass(frozen=True, slots=True)
class ShardBox:
    """A part of an array. ``offset`` and ``shape`` are in elements."""

    offset: tuple[int, ...]
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        return math.prod(self.shape)


@dataclass(frozen=True, slots=True)
class ShardCopy:
    """Copy ``source`` of the piece with index ``piece`` to ``target`` of the wanted array."""

    piece: int
    source: tuple[slice, ...]
    target: tuple[slice, ...]


def whole_box(shape: Sequence[int]) -> ShardBox:
    return ShardBox((0,) * len(shape), tuple(shape))


def plan_copies(wanted: ShardBox, pieces: Sequence[ShardBox]) -> list[ShardCopy]:
    """Return the copies that fill ``wanted``, each element once.

    If pieces overlap, the first is used. Raises StateError for missing elements.
    """
    copies = []
    # These are the boxes that no piece has covered yet. Each piece cuts its overlap out of them.
    missing = [wanted] if wanted.size else []
    for index, piece in enumerate(pieces):
        still_missing: list[ShardBox] = []
        for box in missing:
            overlap = intersect_boxes(box, piece)
            if overlap is None:
                still_missing.append(box)
                continue
            copies.append(
                ShardCopy(
                    index, _relative_slices(overlap, piece), _relative_slices(overlap, wanted)
                )
            )
            still_missing += _subtract_box(box, overlap)
        missing = still_missing
        if not missing:
            break
    if missing:
        lacking = sum(box.size for box in missing)
        raise StateError(
            f"{lacking} of {wanted.size} elements are missing in the saved shards, "
            f"the first at {list(missing[0].offset)}"
        )
    return copies


def intersect_boxes(a: ShardBox, b: ShardBox) -> ShardBox | None:
    """Return the box that both contain, or None if they have no element in common."""
    offset = []
    shape = []
    for a_start, a_length, b_start, b_length in zip(
        a.offset, a.shape, b.offset, b.shape, strict=True
    ):
        start = max(a_start, b_start)
        end = min(a_start + a_length, b_start + b_length)
        offset.append(start)
        shape.append(end - start)
    if any(length <= 0 for length in shape):
        return None
    return ShardBox(tuple(offset), tuple(shape))


def _subtract_box(box: ShardBox, hole: ShardBox) -> list[ShardBox]:
    """Return ``box`` without ``hole``, which is inside it, as at most two slabs per dimension."""
    slabs = []
    # What is left of the box. It shrinks to the hole, one axis after the other.
    offset = list(box.offset)
    shape = list(box.shape)
    for axis in range(len(shape)):
        hole_start = hole.offset[axis]
        hole_end = hole_start + hole.shape[axis]
        box_end = offset[axis] + shape[axis]
        for start, end in ((offset[axis], hole_start), (hole_end, box_end)):
            if start != end:
                slab_offset = (*offset[:axis], start, *offset[axis + 1 :])
                slab_shape = (*shape[:axis], end - start, *shape[axis + 1 :])
                slabs.append(ShardBox(slab_offset, slab_shape))
        offset[axis] = hole_start
        shape[axis] = hole.shape[axis]
    return slabs


def _relative_slices(part: ShardBox, whole: ShardBox) -> tuple[slice, ...]:
    """Return the index that selects ``part`` from an array that holds the box ``whole``."""
    return tuple(
        slice(start - origin, start - origin + length)
        for start, origin, length in zip(part.offset, whole.offset, part.shape, strict=True)
    )


def is_sharded_node(node: Any) -> bool:
    return isinstance(node, dict) and SHARDED in node


def is_flat_node(node: Any) -> bool:
    return isinstance(node, dict) and FLAT in node


def is_subclass_node(node: Any) -> bool:
    return isinstance(node, dict) and SUBCLASS in node


def make_sharded_node(
    shape: Sequence[int], placements: Sequence[str], offset: Sequence[int] | None, piece: Any
) -> dict[str, Any]:
    """Return the node for this rank's ``piece``, at ``offset`` in an array of ``shape``."""
    return {
        SHARDED: list(shape),
        "placements": list(placements),
        "pieces": [[None if offset is None else list(offset), piece]],
    }


def join_shards(path: str, nodes: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Join the nodes of several ranks.

    Raises StateError if they belong to different arrays, or if their pieces are not boxes.
    """
    first = nodes[0]
    pieces = []
    for node in nodes:
        if node[SHARDED] != first[SHARDED]:
            raise StateError(
                f"state at {path}: ranks saved arrays of different shapes, "
                f"{first[SHARDED]} and {node[SHARDED]}"
            )
        for offset, piece in node["pieces"]:
            if offset is None:
                raise StateError(
                    f"state at {path}: the placement {' x '.join(node['placements'])} works only "
                    "with the number of ranks that saved it"
                )
            pieces.append([offset, piece])
    return {SHARDED: first[SHARDED], "placements": first["placements"], "pieces": pieces}


def list_boxes(node: dict[str, Any]) -> list[ShardBox]:
    return [ShardBox(tuple(offset), tuple(piece.shape)) for offset, piece in node["pieces"]]


class ShardLocations:
    """Where several old ranks have their pieces of an array, as (rank, offset, shape).

    Arrays that are sharded alike share this object.
    """

    def __init__(self, rows: Sequence[tuple[Any, ...]], near: int) -> None:
        self.rows = rows
        self._near = near
        self._overlaps_by_box: dict[ShardBox, list[int]] = {}

    def find_overlapping(self, wanted: ShardBox) -> list[int]:
        """Return the indices of the rows that overlap ``wanted``.

        If several old ranks have the same box, take the one nearest to ``_near``, which is this
        rank scaled to the old number of ranks. So the new ranks do not all read from the same one.
        """
        if wanted in self._overlaps_by_box:
            return self._overlaps_by_box[wanted]
        rows = self.rows
        # Narrow the rows down, one axis after the other.
        indices = list(range(len(rows)))
        for axis, (start, length) in enumerate(zip(wanted.offset, wanted.shape, strict=True)):
            end = start + length
            overlapping = []
            for index in indices:
                _, offset, shape = rows[index]
                if shape[axis] and offset[axis] < end and offset[axis] + shape[axis] > start:
                    overlapping.append(index)
            indices = overlapping

        def distance(index: int) -> int:
            rank, _, _ = rows[index]
            return int(abs(rank - self._near))

        # The nearest rank comes last, and so replaces the others that have its box.
        index_by_box = {}
        for index in sorted(indices, key=distance, reverse=True):
            _, offset, shape = rows[index]
            index_by_box[(*offset, *shape)] = index
        self._overlaps_by_box[wanted] = sorted(index_by_box.values())
        return self._overlaps_by_box[wanted]


class DistributedPieces(LazyList):
    """The [offset, array] pieces that all old ranks have of an array, made on demand in a resize.

    Each source has one piece as a template, and the locations of all pieces that differ from it
    only in their box. ``holder`` returns where the arrays of an old rank can be read.
    """

    def __init__(
        self,
        sources: Sequence[tuple[SavedArray, ShardLocations]],
        holder: Callable[[int], ArraySource],
    ) -> None:
        self._sources = sources
        self._holder = holder
        self._pieces: dict[tuple[SavedArray, int], list[Any]] = {}

    def __len__(self) -> int:
        return sum(len(locations.rows) for _, locations in self._sources)

    def __getitem__(self, index: Any) -> Any:
        for template, locations in self._sources:
            if index < len(locations.rows):
                return self._make_piece(template, locations, index)
            index -= len(locations.rows)
        raise IndexError(index)

    def find_overlapping(self, wanted: ShardBox) -> list[list[Any]]:
        """Return the [offset, array] pieces that overlap ``wanted``, without making the others."""
        return [
            self._make_piece(template, locations, index)
            for template, locations in self._sources
            for index in locations.find_overlapping(wanted)
        ]

    def _make_piece(self, template: SavedArray, locations: ShardLocations, index: int) -> list[Any]:
        """Return the [offset, array] for one row of ``locations``, the same one at each call."""
        if (template, index) not in self._pieces:
            rank, offset, shape = locations.rows[index]
            spec = replace(
                template.spec, shape=tuple(shape), size=math.prod(shape) * template.dtype.itemsize
            )
            self._pieces[template, index] = [offset, SavedArray(spec, self._holder(rank))]
        return self._pieces[template, index]


def read_box(reads: ReadBatch, node: dict[str, Any], wanted: ShardBox, target: Any) -> Any:
    """Add reads to the batch ``reads`` that fill ``target`` with a box of the node's array.

    Return ``target``. Raises StateError for missing elements.
    """
    # After a resize, the pieces of all old ranks are made on demand. Make only those that we need.
    if isinstance(node["pieces"], DistributedPieces):
        node = {"pieces": node["pieces"].find_overlapping(wanted)}
    boxes = list_boxes(node)
    if boxes == [wanted]:  # as always without a resize
        reads.add(node["pieces"][0][1], target)
        return target
    for copy in plan_copies(wanted, boxes):
        _, piece = node["pieces"][copy.piece]
        # With the ellipsis, the result is a view even if the target has no dimensions.
        reads.add(piece, target[(*copy.target, ...)], copy.source)
    return target
