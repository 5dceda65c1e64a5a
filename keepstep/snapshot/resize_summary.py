"""Lets a new rank in a resize read a few old ranks' descriptions instead of all. PURE.

Old ranks have the same form if their trees are equal apart from where their shards lie, and from
what may differ between ranks. One of them can then stand for all. ``elastic.adapt_local_state``
decides the same for such a sample as for all ranks, and summaries locate the other shards.

Computing the shards from a mesh instead would not fit JAX or uneven layouts.

The values that may differ between ranks, such as random generators, are called *free*. A *box* is
the offset and shape of a shard's piece within the whole array.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple

from keepstep.state.saved_arrays import ArraySource, SavedArray
from keepstep.state.saved_stages import ON_RESIZE, list_local_states
from keepstep.state.shards import SHARDED, DistributedPieces, ShardLocations, is_sharded_node
from keepstep.state.tree import SCALARS, StateUnavailable
from keepstep.system.xxh3 import Xxh3


class OldRankSummary(NamedTuple):
    """What all new ranks learn about an old one. It is sent as JSON."""

    form: int  # a checksum of all that must be equal for one rank to stand for another
    # A checksum of each value that may differ between ranks, such as a random generator.
    free: list[int]
    # The [offset, shape] of its pieces. Arrays that are sharded alike share one entry.
    boxes: list[list[list[int]]]
    has_lead: bool  # see ``RankLocalState.lead``


def summarize_rank(rank: int, tree: dict[str, Any]) -> tuple[OldRankSummary, dict[SavedArray, int]]:
    """Return (the summary of an old rank's own tree, the index of each piece in its ``boxes``).

    The summary has a checksum of the tree's form, a checksum of each free value, and the boxes. Two
    arrays count as equal if their digests are.
    """
    outline = _OutlineBuilder(rank)
    form = []
    free_checksums = []
    stages = list_local_states(tree)
    for generator_names, rank_local in stages:
        # A part is an object that the script has passed to ``run.restore``. Two kinds are free:
        # random generators, and the ``lead`` parts, whose buffers all ranks take from rank 0. The
        # form has the names of free parts, but not their values.
        free_parts = {
            name: part
            for name, part in rank_local.parts.items()
            if name in generator_names or name in rank_local.lead
        }
        # A resize fails if a rank has any of these fields. We put them into the form, so that the
        # sample, which has a rank of each form, includes such a rank.
        refused_keys = [
            key for key in rank_local.tree() if ON_RESIZE.get(key, "refuse") == "refuse"
        ]
        fixed_parts = outline.build(rank_local.parts | dict.fromkeys(free_parts))
        form.append(
            (list(free_parts), rank_local.lead, list(rank_local.random), refused_keys, fixed_parts)
        )
        for value in (*free_parts.values(), *rank_local.random.values()):
            free_checksums.append(_checksum(_OutlineBuilder(rank).build(value)))
    boxes = [[list(offset), list(shape)] for _, offset, shape in outline.boxes]
    has_lead = any(rank_local.lead for _, rank_local in stages)
    return OldRankSummary(_checksum(form), free_checksums, boxes, has_lead), outline.pieces


class _OutlineBuilder:
    """Turns a tree into plain values, with an index in place of each piece's box."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self.boxes: dict[tuple[Any, ...], int] = {}  # the index of each (layout, offset, shape)
        self.pieces: dict[SavedArray, int] = {}  # the index of each piece's box

    def build(self, node: Any) -> Any:
        """Return plain values that are equal for two nodes if they differ only in their shards."""
        if is_sharded_node(node):
            layout = tuple(node[SHARDED]), tuple(node["placements"])
            pieces = [
                self._outline_piece(layout, offset, array) for offset, array in node["pieces"]
            ]
            return SHARDED, layout, pieces
        if isinstance(node, dict):
            return type(node).__name__, [(key, self.build(value)) for key, value in node.items()]
        if isinstance(node, list | tuple):
            if SCALARS.issuperset(map(type, node)):
                return type(node).__name__, node
            return type(node).__name__, [self.build(value) for value in node]
        if isinstance(node, SavedArray):
            # Without a digest, an array must not pass as equal to that of another rank.
            owner = self._rank if node.digest is None else None
            return node.spec.kind, node.spec.dtype, node.shape, node.digest, owner
        return node

    def _outline_piece(
        self, layout: tuple[Any, ...], offset: Sequence[int] | None, array: SavedArray
    ) -> Any:
        """Number the box of a shard's piece, and return the piece with that number for its box."""
        # A piece without an offset is not a box of the whole array, so it gets no number. Pieces
        # that are sharded alike share one number.
        if offset is not None:
            self.pieces[array] = self.boxes.setdefault(
                (layout, tuple(offset), array.shape), len(self.boxes)
            )
        return array.spec.path, array.spec.kind, array.spec.dtype, self.pieces.get(array)


def _checksum(outline: Any) -> int:
    return Xxh3(repr(outline).encode()).intdigest()


class OldRankSample:
    """The old ranks that the new ``rank`` reads, as ``ranks``.

    What differs between any two old ranks also differs between two of these. New ranks choose
    different ones where they can, or all would ask the same node.
    """

    def __init__(self, summaries: Sequence[OldRankSummary], rank: int, world_size: int) -> None:
        self._summaries = summaries
        # This rank, scaled to the old world size. If several old ranks have the same box, we read
        # it from the one nearest to this number.
        self._nearest_old_rank = rank * len(summaries) // world_size
        base_rank = rank % len(summaries)  # the first that this rank reads
        base_form = summaries[base_rank].form
        ranks_by_form: dict[int, list[int]] = {base_form: []}
        for old_rank, summary in enumerate(summaries):
            ranks_by_form.setdefault(summary.form, []).append(old_rank)

        chosen = [base_rank]
        # All ranks take the buffers of ``lead`` parts from old rank 0, so they must read it.
        if summaries[0].has_lead:
            chosen.append(0)
        # One rank of each form stands for all of that form.
        self._ranks_by_representative: dict[int, list[int]] = {}
        for form, members in ranks_by_form.items():
            # ``base_rank`` is read anyway, so it stands for its own form. For the other forms, each
            # new rank starts at another member, which spreads the reads.
            start = members.index(base_rank) if form == base_form else rank % len(members)
            representative, *others = members[start:] + members[:start]
            self._ranks_by_representative[representative] = members
            chosen.append(representative)
            # For each value that may differ between ranks, add a rank in which it does.
            for i, checksum in enumerate(summaries[representative].free):
                differing = (other for other in others if summaries[other].free[i] != checksum)
                chosen.append(next(differing, representative))
        self.ranks = list(dict.fromkeys(chosen))

    def add_missing_pieces(
        self, joined: Any, trees: dict[int, Any], holder: Callable[[int], ArraySource]
    ) -> None:
        """Give the shards in ``joined`` the pieces of the old ranks outside the sample too.

        ``trees`` has the state of the sampled ranks, and ``joined`` was merged from it. A
        *representative* is the sampled rank that stands for all ranks of its form. They have the
        same pieces in other boxes, and their summaries list those boxes. ``holder`` returns where
        an old rank's arrays can be read. Raises StateUnavailable.
        """

        @cache
        def locate(representative: int, box_index: int) -> ShardLocations:
            """Return where one box lies in each rank for which the representative stands."""
            boxes = [
                (old_rank, *self._summaries[old_rank].boxes[box_index])
                for old_rank in self._ranks_by_representative[representative]
            ]
            return ShardLocations(boxes, self._nearest_old_rank)

        locations: dict[SavedArray, ShardLocations] = {}
        for representative in self._ranks_by_representative:
            # Summarize it again to learn the index of each piece's box, which is not sent.
            summary, pieces = summarize_rank(representative, trees[representative])
            if summary != self._summaries[representative]:
                raise StateUnavailable(
                    f"restore: the state of rank {representative} does not match its summary"
                )
            for array, box_index in pieces.items():
                locations[array] = locate(representative, box_index)
        _distribute_pieces(joined, locations, holder)


def _distribute_pieces(
    node: Any, locations: dict[SavedArray, ShardLocations], holder: Callable[[int], ArraySource]
) -> None:
    """Replace the pieces of each sharded node below ``node`` with those of all old ranks.

    ``locations`` maps a sampled rank's piece to the boxes of that piece in all ranks of the same
    form. ``holder`` returns where an old rank's arrays can be read.
    """
    if is_sharded_node(node):
        sources = [(array, locations[array]) for _, array in node["pieces"] if array in locations]
        if sources:
            node["pieces"] = DistributedPieces(sources, holder)
    elif isinstance(node, dict | list | tuple):
        children = node.values() if isinstance(node, dict) else node
        for child in children:
            _distribute_pieces(child, locations, holder)
