"""Lets a new rank in a resize read a few old ranks' descriptions instead of all. PURE.

Old ranks have the same form if their trees are equal apart from where their shards lie, and from
what may differ between ranks. One of them can then stand for all. ``elastic.adapt_local_state``
decides the same for such a sample as for all ranks, and summaries locate the other shards.

Computing the shards from a mesh instead would not fit JAX or uneven layouts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple

import xxhash

from keepstep.state.rank_local import ON_RESIZE
from keepstep.state.saved_arrays import ArraySource, SavedArray
from keepstep.state.saved_stages import list_local_states
from keepstep.state.shards import SHARDED, DistributedPieces, ShardLocations, is_sharded_node
from keepstep.state.tree import SCALARS, StateUnavailable


class OldRankSummary(NamedTuple):
    """What all new ranks learn about an old one. It is sent as JSON."""

    form: int  # a checksum
    # A checksum of each value that may differ between ranks, such as a random generator.
    free: list[int]
    # [offset, shape] of its pieces; once for all arrays that are sharded alike.
    boxes: list[list[list[int]]]
    has_lead: bool  # see ``RankLocalState.lead``


def summarize_rank(rank: int, tree: dict[str, Any]) -> tuple[OldRankSummary, dict[SavedArray, int]]:
    """Return (the summary of an old rank's own tree, the index of each piece in its ``boxes``).

    Arrays count by their digests.
    """
    outline = _OutlineBuilder(rank)
    form = []
    free = []
    stages = list_local_states(tree)
    for generators, own in stages:
        loose = {
            name: part for name, part in own.parts.items() if name in generators or name in own.lead
        }
        refused = [key for key in own.tree() if ON_RESIZE.get(key, "refuse") == "refuse"]
        other_parts = outline.of(own.parts | dict.fromkeys(loose))
        form.append((list(loose), own.lead, list(own.random), refused, other_parts))
        free += [
            _checksum(_OutlineBuilder(rank).of(value))
            for value in (*loose.values(), *own.random.values())
        ]
    boxes = [[list(offset), list(shape)] for *_, offset, shape in outline.boxes]
    has_lead = any(own.lead for _, own in stages)
    return OldRankSummary(_checksum(form), free, boxes, has_lead), outline.pieces


class _OutlineBuilder:
    """Turns a tree into plain values, with an index in place of each piece's box."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self.boxes: dict[tuple[Any, ...], int] = {}
        self.pieces: dict[SavedArray, int] = {}

    def of(self, node: Any) -> Any:
        if is_sharded_node(node):
            layout = tuple(node[SHARDED]), tuple(node["placements"])
            pieces = [self._piece(layout, offset, array) for offset, array in node["pieces"]]
            return SHARDED, layout, pieces
        if isinstance(node, dict):
            return type(node).__name__, [(key, self.of(value)) for key, value in node.items()]
        if isinstance(node, list | tuple):
            if SCALARS.issuperset(map(type, node)):
                return type(node).__name__, node
            return type(node).__name__, [self.of(value) for value in node]
        if isinstance(node, SavedArray):
            # Without a digest, an array must not pass as equal to that of another rank.
            owner = self._rank if node.digest is None else None
            return node.spec.kind, node.spec.dtype, node.shape, node.digest, owner
        return node

    def _piece(
        self, layout: tuple[Any, ...], offset: Sequence[int] | None, array: SavedArray
    ) -> Any:
        if offset is not None:
            self.pieces[array] = self.boxes.setdefault(
                (layout, tuple(offset), array.shape), len(self.boxes)
            )
        return array.spec.path, array.spec.kind, array.spec.dtype, self.pieces.get(array)


def _checksum(outline: Any) -> int:
    return xxhash.xxh3_64_intdigest(repr(outline).encode())


class OldRankSample:
    """The old ranks that the new ``rank`` reads, as ``ranks``.

    What differs between any two old ranks also differs between two of these. New ranks choose
    different ones where they can, or all would ask the same node.
    """

    def __init__(self, summaries: Sequence[OldRankSummary], rank: int, world_size: int) -> None:
        self._summaries = summaries
        self._near = rank * len(summaries) // world_size
        base = rank % len(summaries)
        forms: dict[int, list[int]] = defaultdict(list, {summaries[base].form: []})
        for old, summary in enumerate(summaries):
            forms[summary.form].append(old)
        self._stands_for: dict[int, list[int]] = {}
        chosen = [base, 0] if summaries[0].has_lead else [base]
        for form, members in forms.items():
            at = members.index(base) if form == summaries[base].form else rank % len(members)
            first, *others = members[at:] + members[:at]
            self._stands_for[first] = members
            chosen.append(first)
            for i, value in enumerate(summaries[first].free):
                differing = (old for old in others if summaries[old].free[i] != value)
                chosen.append(next(differing, first))
        self.ranks = list(dict.fromkeys(chosen))

    def complete(
        self, joined: Any, trees: dict[int, Any], holder: Callable[[int], ArraySource]
    ) -> None:
        """Give the shards in ``joined`` the pieces of all old ranks.

        It was joined from ``trees``, those of ``ranks``. Raises StateUnavailable.
        """

        @cache
        def places(first: int, index: int) -> ShardLocations:
            return ShardLocations(
                [(old, *self._summaries[old].boxes[index]) for old in self._stands_for[first]],
                self._near,
            )

        known: dict[SavedArray, ShardLocations] = {}
        for first in self._stands_for:
            summary, pieces = summarize_rank(first, trees[first])
            if summary != self._summaries[first]:
                raise StateUnavailable(
                    f"restore: the state of rank {first} does not match its summary"
                )
            known |= {array: places(first, index) for array, index in pieces.items()}
        _distribute_pieces(joined, known, holder)


def _distribute_pieces(
    node: Any, known: dict[SavedArray, ShardLocations], holder: Callable[[int], ArraySource]
) -> None:
    if is_sharded_node(node):
        sources = [(array, known[array]) for _, array in node["pieces"] if array in known]
        if sources:
            node["pieces"] = DistributedPieces(sources, holder)
    elif isinstance(node, dict | list | tuple):
        children = node.values() if isinstance(node, dict) else node
        for child in children:
            _distribute_pieces(child, known, holder)
