"""Finds which pieces of saved shards make up a wanted part of an array. PURE.

In a state tree, a shard is the node ``{SHARDED: global shape, "placements": names, "pieces":
[[offset, array], ...]}``. Each rank saves one piece, and joining the ranks' nodes gives one node.
An offset is None if the piece is not a box of the whole array; such state can be restored only with
the same layout. Values that only some ranks hold are in a node ``{SCATTERED: {key: value}}``.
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

    If pieces overlap, the first is used. Raises StateError for missing
    elements.
    """
    copies = []
    missing = [wanted] if wanted.size else []
    for number, piece in enumerate(pieces):
        left: list[ShardBox] = []
        for box in missing:
            common = intersect_boxes(box, piece)
            if common is None:
                left.append(box)
                continue
            copies.append(
                ShardCopy(number, _relative_slices(common, piece), _relative_slices(common, wanted))
            )
            left += _subtract_box(box, common)
        missing = left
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
    starts = [max(x, y) for x, y in zip(a.offset, b.offset, strict=True)]
    ends = [
        min(x + n, y + m) for x, n, y, m in zip(a.offset, a.shape, b.offset, b.shape, strict=True)
    ]
    if any(end <= start for start, end in zip(starts, ends, strict=True)):
        return None
    return ShardBox(
        tuple(starts), tuple(end - start for start, end in zip(starts, ends, strict=True))
    )


def _subtract_box(box: ShardBox, hole: ShardBox) -> list[ShardBox]:
    """Return ``box`` without ``hole``, which is inside it, as at most two slabs per dimension."""
    slabs = []
    offset = list(box.offset)
    shape = list(box.shape)
    for d in range(len(shape)):
        before = hole.offset[d] - offset[d]
        after = offset[d] + shape[d] - hole.offset[d] - hole.shape[d]
        for start, length in ((offset[d], before), (hole.offset[d] + hole.shape[d], after)):
            if length:
                slabs.append(
                    ShardBox(
                        (*offset[:d], start, *offset[d + 1 :]),
                        (*shape[:d], length, *shape[d + 1 :]),
                    )
                )
        offset[d], shape[d] = hole.offset[d], hole.shape[d]
    return slabs


def _relative_slices(part: ShardBox, of: ShardBox) -> tuple[slice, ...]:
    return tuple(
        slice(p - o, p - o + n) for p, o, n in zip(part.offset, of.offset, part.shape, strict=True)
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
        self._found: dict[ShardBox, list[int]] = {}

    def find_overlapping(self, wanted: ShardBox) -> list[int]:
        """Return the indices of the rows that overlap ``wanted``.

        Of replicas, it takes the rank nearest to ``near``.
        """
        if wanted not in self._found:
            found = list(range(len(self.rows)))
            for d, (start, length) in enumerate(zip(wanted.offset, wanted.shape, strict=True)):
                found = [
                    i
                    for i in found
                    if start - self.rows[i][2][d] < self.rows[i][1][d] < start + length
                    and self.rows[i][2][d]
                ]
            found.sort(key=lambda i: -abs(self.rows[i][0] - self._near))
            self._found[wanted] = sorted(
                {(*self.rows[i][1], *self.rows[i][2]): i for i in found}.values()
            )
        return self._found[wanted]


class DistributedPieces(LazyList):
    """The pieces of an array after a resize.

    Each source is a piece, and the places of those that differ from it only in their box.

    ``holder`` returns that of an old rank.
    """

    def __init__(
        self,
        sources: Sequence[tuple[SavedArray, ShardLocations]],
        holder: Callable[[int], ArraySource],
    ) -> None:
        self._sources = sources
        self._holder = holder
        self._made: dict[tuple[SavedArray, int], list[Any]] = {}

    def __len__(self) -> int:
        return sum(len(places.rows) for _, places in self._sources)

    def __getitem__(self, index: Any) -> Any:
        for like, places in self._sources:
            if index < len(places.rows):
                return self._piece(like, places, index)
            index -= len(places.rows)
        raise IndexError(index)

    def find_overlapping(self, wanted: ShardBox) -> list[list[Any]]:
        return [
            self._piece(like, places, index)
            for like, places in self._sources
            for index in places.find_overlapping(wanted)
        ]

    def _piece(self, like: SavedArray, places: ShardLocations, index: int) -> list[Any]:
        if (like, index) not in self._made:
            rank, offset, shape = places.rows[index]
            spec = replace(
                like.spec, shape=tuple(shape), size=math.prod(shape) * like.dtype.itemsize
            )
            self._made[like, index] = [offset, SavedArray(spec, self._holder(rank))]
        return self._made[like, index]


def read_box(reads: ReadBatch, node: dict[str, Any], wanted: ShardBox, target: Any) -> Any:
    """Let ``reads`` fill ``target`` with a box of the node's array, and return ``target``.

    Raises StateError for missing elements.
    """
    if isinstance(node["pieces"], DistributedPieces):
        node = {"pieces": node["pieces"].find_overlapping(wanted)}
    for copy in plan_copies(wanted, list_boxes(node)):
        reads.add(node["pieces"][copy.piece][1], target[(*copy.target, ...)], copy.source)
    return target
