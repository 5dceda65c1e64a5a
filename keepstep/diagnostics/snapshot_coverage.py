"""Answers whether a snapshot holds a live object: by its memory, or by its value if an adapter
saves copies.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterator
from functools import cached_property
from itertools import accumulate, islice
from typing import Any

from keepstep.state import arrays
from keepstep.state.elastic import trees_equal
from keepstep.state.sequences import NUMBERS, STACKED
from keepstep.state.tree import PackedArrays, is_torch_tensor

LONGEST = 10_000  # items of one list or dict that we look at
COMPARED = 2048  # saved arrays that we read in one check


class SavedStateIndex:
    """An index of state trees. It refers to live arrays, so drop it before training continues."""

    def __init__(self, trees: Collection[Any]) -> None:
        self._numbers: set[tuple[str, Any]] = set()
        self._arrays: dict[int, Any] = {}  # by id
        self._containers: list[Any] = []
        self._samples: dict[int, Any] = {}
        for key, node in (found for tree in trees for found in _nodes("", tree)):
            if arrays.is_number(node):
                self._numbers |= {(key, node), ("", node)}
            elif isinstance(node, dict | list | tuple):
                self._containers.append(node)
            elif arrays.is_array(node):
                self._arrays[id(node)] = node

    @cached_property
    def _by_size(self) -> dict[int, list[Any]]:
        found = defaultdict(list)
        for array in self._arrays.values():
            found[arrays.local_size(array)].append(array)
        return found

    @cached_property
    def _spans(self) -> list[tuple[str, int, int]]:
        return sorted(
            span
            for span in map(arrays.memory_span, self._arrays.values())
            if span and span[1] < span[2]
        )

    @cached_property
    def _reach(self) -> list[tuple[str, int]]:
        return list(accumulate(((device, end) for device, _, end in self._spans), max))

    def shares_memory(self, array: Any) -> bool:
        if is_torch_tensor(array) and id(arrays.local_shard(array)) in self._arrays:
            return True
        span = arrays.memory_span(array)
        if span is None:
            return False
        device, start, end = span
        before = bisect_left(self._spans, (device, end, 0))
        return before > 0 and self._reach[before - 1] > (device, start)

    def has_values(self, array: Any) -> bool:
        """Whether a saved array has the same values.

        It may be more precise, as master weights are.
        """
        values = arrays.sample_values(array)
        for other in self._by_size.get(arrays.local_size(array), ()):
            if id(other) not in self._samples:
                if len(self._samples) == COMPARED:
                    return True  # no warning without evidence
                self._samples[id(other)] = arrays.sample_values(other)
            theirs = self._samples[id(other)]
            if theirs is not None and is_torch_tensor(array) and array.is_floating_point():
                theirs = arrays.local_shard(array).new_tensor(theirs, device="cpu").double().numpy()
            if arrays.samples_equal(values, theirs):
                return True
        return values is not None and values.size == 1 and self.has_number("", values.item())

    def has_number(self, key: str, value: Any) -> bool:
        """Whether the value is saved under that key, or under any if ``key`` is empty."""
        return (key, value) in self._numbers or (
            not key
            and any(
                arrays.samples_equal(arrays.sample_values(one), [value])
                for one in self._by_size[1][:64]
            )
        )

    def has_tree(self, tree: Any) -> bool:
        return any(
            trees_equal(tree, node)
            for node in (
                self._by_size[arrays.local_size(tree)]
                if arrays.is_array(tree)
                else self._containers
            )
        )


def _nodes(key: str, node: Any) -> Iterator[tuple[str, Any]]:
    """Yield each node with the name under which it stands."""
    node = node.unpack() if type(node) is PackedArrays else node
    yield key, node
    if isinstance(node, dict):
        for name, item in islice(node.items(), LONGEST):
            yield from _nodes(name if isinstance(name, str) else key, item)
    elif key in (NUMBERS, STACKED):
        yield from (("", row) for row in node[:LONGEST])
    elif isinstance(node, list | tuple):
        for item in node[:LONGEST]:
            yield from _nodes(key, item)
