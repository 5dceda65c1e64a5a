"""Answers whether a snapshot holds a live object: by its memory, or by its value if an adapter
saves copies.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterator
from functools import cached_property
from itertools import accumulate, chain, islice
from typing import Any

from keepstep.state import arrays
from keepstep.state.elastic import trees_equal
from keepstep.state.sequences import NUMBERS, STACKED
from keepstep.state.tree import PackedArrays, is_torch_tensor

MAX_ITEMS = 10_000  # items of one list or dict that we look at
MAX_SAMPLED_ARRAYS = 2048  # saved arrays that we read in one check
MAX_COMPARED_SCALARS = 64  # saved arrays of one element that we compare with a number


class SavedStateIndex:
    """An index of state trees. It refers to live arrays, so drop it before training continues."""

    def __init__(self, trees: Collection[Any]) -> None:
        self._numbers: set[tuple[str, Any]] = set()  # each with its key, and again with ""
        self._arrays: dict[int, Any] = {}  # by id
        self._containers: list[Any] = []
        self._samples: dict[int, Any] = {}  # by the id of their array
        for key, node in chain.from_iterable(_walk_nodes("", tree) for tree in trees):
            if arrays.is_number(node):
                self._numbers |= {(key, node), ("", node)}
            elif isinstance(node, dict | list | tuple):
                self._containers.append(node)
            elif arrays.is_array(node):
                self._arrays[id(node)] = node

    @cached_property
    def _arrays_by_size(self) -> dict[int, list[Any]]:
        by_size = defaultdict(list)
        for array in self._arrays.values():
            by_size[arrays.local_size(array)].append(array)
        return by_size

    @cached_property
    def _spans(self) -> list[tuple[str, int, int]]:
        """The (device, start address, end address) of each nonempty saved array, sorted."""
        spans = filter(None, map(arrays.memory_span, self._arrays.values()))
        return sorted((device, start, end) for device, start, end in spans if start < end)

    @cached_property
    def _furthest_ends(self) -> list[tuple[str, int]]:
        """For each of ``_spans``, the largest (device, end address) of it and those before it."""
        return list(accumulate(((device, end) for device, _, end in self._spans), max))

    def shares_memory(self, array: Any) -> bool:
        """Whether the memory of this array overlaps with that of a saved one."""
        # A shortcut: this very tensor, or this rank's shard of it, is saved.
        if is_torch_tensor(array) and id(arrays.local_shard(array)) in self._arrays:
            return True
        span = arrays.memory_span(array)
        if span is None:
            return False
        device, start, end = span
        # ``_spans`` has the sorted address ranges of the saved arrays, and ``_furthest_ends[i]`` is
        # the highest end among those up to index i. For an overlap, one of the ranges that start
        # before ``end`` must end after ``start``.
        earlier_spans = bisect_left(self._spans, (device, end, 0))
        return earlier_spans > 0 and self._furthest_ends[earlier_spans - 1] > (device, start)

    def has_values(self, array: Any) -> bool:
        """Whether a saved array has the same values, judged by a sample of them.

        The saved array may be more precise, as master weights are. After reading MAX_SAMPLED_ARRAYS
        saved arrays we give up and return True, because we do not warn without evidence.
        """
        values = arrays.sample_values(array)
        for saved in self._arrays_by_size.get(arrays.local_size(array), ()):
            if id(saved) not in self._samples:
                if len(self._samples) == MAX_SAMPLED_ARRAYS:
                    return True
                self._samples[id(saved)] = arrays.sample_values(saved)
            saved_values = self._samples[id(saved)]
            if saved_values is not None and is_torch_tensor(array) and array.is_floating_point():
                # Round the saved values to the precision of the array.
                saved_values = (
                    arrays.local_shard(array)
                    .new_tensor(saved_values, device="cpu")
                    .double()
                    .numpy()
                )
            if arrays.samples_equal(values, saved_values):
                return True
        # A scalar may be saved as a number.
        return values is not None and values.size == 1 and self.has_number("", values.item())

    def has_number(self, key: str, value: Any) -> bool:
        """Whether the value is saved under that key, or anywhere if ``key`` is empty."""
        if (key, value) in self._numbers:
            return True
        if key:
            return False
        # The number may also be saved as an array with one element. We have no keys for arrays, so
        # they count only if any key will do.
        scalars = self._arrays_by_size[1][:MAX_COMPARED_SCALARS]
        return any(
            arrays.samples_equal(arrays.sample_values(scalar), [value]) for scalar in scalars
        )

    def has_tree(self, tree: Any) -> bool:
        """Whether a saved array or container equals ``tree``."""
        if arrays.is_array(tree):
            comparable = self._arrays_by_size[arrays.local_size(tree)]
        else:
            comparable = self._containers
        return any(trees_equal(tree, saved) for saved in comparable)


def _walk_nodes(key: str, node: Any) -> Iterator[tuple[str, Any]]:
    """Yield this node and all below it, each with the nearest string key above it."""
    node = node.unpack() if type(node) is PackedArrays else node
    yield key, node
    if isinstance(node, dict):
        for name, item in islice(node.items(), MAX_ITEMS):
            yield from _walk_nodes(name if isinstance(name, str) else key, item)
    elif key in (NUMBERS, STACKED):  # a list that was packed into one array
        yield from (("", row) for row in node[:MAX_ITEMS])
    elif isinstance(node, list | tuple):
        for item in node[:MAX_ITEMS]:
            yield from _walk_nodes(key, item)
