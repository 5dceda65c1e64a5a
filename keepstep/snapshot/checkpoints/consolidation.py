"""Joins what the ranks saved of one part into the tree that its ``state_dict`` would return in a
single process.

PURE. Shards become whole arrays. Names that only some ranks have are collected. Of a value that
differs between ranks, the first is used. A DeepSpeed engine gives the tree of its module.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from keepstep.snapshot.checkpoints.local_reader import StoredArray, StoredPiece
from keepstep.state.elastic import trees_equal
from keepstep.state.saved_stages import SavedStage
from keepstep.state.shards import (
    ARRAY,
    ENGINE,
    FLAT,
    SCATTERED,
    SHARDED,
    SUBCLASS,
    ShardBox,
    is_flat_node,
    is_sharded_node,
    is_subclass_node,
)
from keepstep.state.tree import StateError

COMPILED = "_orig_mod"  # torch.compile puts this into the names of a compiled submodule


@dataclass
class ShardJoiner:
    """Joins what the ranks saved of a part into one tree.

    ``rank``: take the values that are not sharded only from this rank.

    ``differing`` collects the names whose values differ between
    ranks, and ``subclasses`` those of tensor subclasses. ``digest`` returns a checksum of a piece.
    """

    rank: int | None
    digest: Callable[[StoredPiece], str]
    differing: list[str] = field(default_factory=list)
    subclasses: list[str] = field(default_factory=list)

    def part(self, name: str, by_rank: Sequence[SavedStage]) -> Any:
        """Return the tree of a part, given one stage as each rank saved it. Raises StateError."""
        first = by_rank[0]
        states = {
            rank: stage.own.parts[name]
            for rank, stage in enumerate(by_rank)
            if name in stage.own.parts
        }
        # The framework itself treats rank 0's buffers as the true ones.
        if name in first.own.lead and self.rank is None:
            states = {0: states[0]}
        holders = dict(enumerate(by_rank)) if first.own.has_own_replica else {self.rank or 0: first}
        trees = (
            [self._join((), {rank: stage.shared[name] for rank, stage in holders.items()})]
            if name in first.shared
            else []
        )
        trees += [self._join((), states)] if states else []
        return _strip_compile_prefix(trees[0] | trees[1] if len(trees) > 1 else trees[0])

    def _join(self, path: tuple[Any, ...], nodes: dict[int, Any]) -> Any:
        """``nodes``: by rank."""
        first = nodes[self.rank] if self.rank in nodes else next(iter(nodes.values()))
        alike = {rank: node for rank, node in nodes.items() if _form(node) == _form(first)}
        if self.rank is None and (
            len(alike) < len(nodes) or not all(self._same(first, node) for node in alike.values())
        ):
            self.differing.append(dotted_name(path))
        if is_sharded_node(first):
            return _join_pieces(dotted_name(path), list(alike.values()))
        if is_flat_node(first):
            array = _join_pieces(dotted_name(path), [node["data"] for node in alike.values()])
            return replace(array, spec=replace(array.spec, shape=_parse_shape(first[FLAT])))
        if is_subclass_node(first):
            self.subclasses.append(f"{dotted_name(path)} ({first[SUBCLASS][1]})")
            return _unwrap_subclass(
                first, self._join(path, {rank: node["inner"] for rank, node in alike.items()})
            )
        if isinstance(first, dict) and ARRAY in first:
            return self._join(path, {rank: node["data"] for rank, node in alike.items()})
        if isinstance(first, dict) and SCATTERED in first:
            return self._entries(
                path, {rank: node[SCATTERED] for rank, node in alike.items()}, None
            )
        if isinstance(first, dict):
            return type(first)(self._entries(path, alike, None if self.rank is None else first))
        if isinstance(first, list | tuple):
            return type(first)(
                self._join((*path, i), {rank: node[i] for rank, node in alike.items()})
                for i in range(len(first))
            )
        return first

    def _entries(
        self, path: tuple[Any, ...], nodes: dict[int, Any], only: dict[Any, Any] | None
    ) -> dict[Any, Any]:
        keys = (
            dict.fromkeys(key for node in nodes.values() for key in node) if only is None else only
        )
        return {
            key: self._join(
                (*path, key), {rank: node[key] for rank, node in nodes.items() if key in node}
            )
            for key in keys
            if key != ENGINE
        }

    def _same(self, a: Any, b: Any) -> bool:
        """Whether two nodes of the same form are equal, apart from their children."""
        if a is b or isinstance(a, dict | list | tuple):
            return True
        return (
            self.digest(a.pieces[0][1]) == self.digest(b.pieces[0][1])
            if isinstance(a, StoredArray)
            else trees_equal(a, b)
        )


def dotted_name(path: Sequence[Any]) -> str:
    return ".".join(map(str, path))


def _form(node: Any) -> Any:
    """Return what must be equal before two nodes can be joined."""
    if isinstance(node, dict):
        return type(node), node.get(SHARDED), node.get(SUBCLASS), ARRAY in node, SCATTERED in node
    if isinstance(node, StoredArray):
        return node.spec.dtype, node.spec.shape
    return type(node), len(node) if isinstance(node, list | tuple) else None


def _parse_shape(lengths: Sequence[Any]) -> tuple[int, ...]:
    """Raise StateError unless all are lengths.

    A product with a string or a list would fill the memory.
    """
    if not all(type(length) is int and length >= 0 for length in lengths):
        raise StateError(
            "a sharded array has an invalid shape, so KeepStep did not write it. "
            "Use another checkpoint"
        )
    return tuple(lengths)


def _join_pieces(name: str, nodes: Sequence[dict[str, Any]]) -> StoredArray:
    saved = [piece for node in nodes for piece in node["pieces"]]
    if any(offset is None for offset, _ in saved):
        layout = " x ".join(nodes[0]["placements"])
        raise StateError(
            f"cannot join the shards of {name}, which have the placement {layout}. "
            "Save the whole tensor in your script"
        )
    shape = _parse_shape(nodes[0][SHARDED])
    largest = max((array.spec for _, array in saved), key=lambda spec: spec.size)
    size = math.prod(shape) * (largest.size // max(1, math.prod(largest.shape)))
    pieces = [
        (ShardBox(tuple(offset), array.spec.shape), array.pieces[0][1]) for offset, array in saved
    ]
    return StoredArray(replace(largest, shape=shape, size=size), pieces)


def _unwrap_subclass(node: dict[str, Any], inner: dict[str, Any]) -> Any:
    """Return the arrays inside a tensor subclass by name, or the only one if it has the form of the
    whole.
    """
    first = next(iter(inner.values()))
    is_whole = isinstance(first, StoredArray) and (first.spec.dtype, list(first.spec.shape)) == (
        node["dtype"],
        node["shape"],
    )
    return first if is_whole and len(inner) == 1 else inner


def _strip_compile_prefix(tree: Any) -> Any:
    if not isinstance(tree, dict):
        return tree
    names = [
        dotted_name([word for word in key.split(".") if word != COMPILED])
        if isinstance(key, str)
        else key
        for key in tree
    ]
    return type(tree)(dict(zip(names, tree.values(), strict=True)))
