"""Chooses the values of a part that a sketch samples. The cost does not grow with the part.

A *sketch* is a small sample of the state, which shows whether a repeated step has the same result.
A *part* is an object that the script has passed to ``run.restore``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, TypeVar

from keepstep.snapshot.verification.sketch import ReadingKind, SelectedLeaves
from keepstep.state.arrays import is_array, is_number
from keepstep.state.parts import get_part_state

_Item = TypeVar("_Item")

# How many values of one part we sample.
MAJOR_ARRAYS = 4
MINOR_ARRAYS = 2
NUMBERS = 8
# How much of a tree we visit.
MAX_KEYS = 16
MAX_LEAVES = 96
MAX_DEPTH = 8
LARGE_MAPPING = 4096  # of a larger mapping, we see only this many keys


def pick_evenly(items: Sequence[_Item], count: int) -> list[_Item]:
    """Return at most ``count`` evenly spaced items, with the first and the last.

    ``count`` is 2 or more.
    """
    if len(items) <= count:
        return list(items)
    return [items[index * (len(items) - 1) // (count - 1)] for index in range(count)]


def choose_arrays(
    arrays: Mapping[_Item, Any], kind: ReadingKind, count: int = MAJOR_ARRAYS
) -> dict[_Item, ReadingKind]:
    """Choose the arrays to sample, and return the kind of reading for each, by its key.

    The kind says what a difference in the array proves. Up to ``count`` matrices get ``kind``. A
    few vectors or scalars get MINOR, because they may be all rounding noise. If there are no
    matrices, up to ``count`` vectors or scalars get ``kind``.
    """
    matrices = [key for key, array in arrays.items() if len(array.shape) > 1]
    others = [key for key, array in arrays.items() if len(array.shape) <= 1]
    if not matrices:
        return dict.fromkeys(pick_evenly(others, count), kind)
    major = dict.fromkeys(pick_evenly(matrices, count), kind)
    minor = dict.fromkeys(pick_evenly(others, MINOR_ARRAYS), ReadingKind.MINOR)
    return major | minor


def select_from_state(part: Any) -> SelectedLeaves:
    """Select the leaves to sample from a tree, a random generator, or a part's ``state_dict``."""
    numbers = []
    arrays = {}
    for path, leaf in _walk_sparsely(get_part_state(part), "", MAX_DEPTH, MAX_LEAVES):
        if is_number(leaf):
            numbers.append((path, ReadingKind.NUMBER, leaf))
        elif is_array(leaf):
            arrays[path] = leaf
    chosen = choose_arrays(arrays, ReadingKind.ARRAY, 2 * MAJOR_ARRAYS) if arrays else {}
    return [
        *pick_evenly(numbers, NUMBERS),
        *((path, kind, arrays[path]) for path, kind in chosen.items()),
    ]


def _walk_sparsely(node: Any, path: str, depth: int, budget: int) -> Iterator[tuple[str, Any]]:
    """Yield (path, leaf) for about ``budget`` leaves, down to ``depth`` levels.

    The children of a node share its budget. A long list gives only three items and its length.
    """
    children: list[tuple[Any, Any]]
    if not depth or not isinstance(node, dict | list | tuple | deque):
        yield path, node
        return
    if isinstance(node, dict):
        children = list(islice(node.items(), LARGE_MAPPING))
    elif len(node) > NUMBERS:
        children = [
            (0, node[0]),
            ("middle", node[len(node) // 2]),
            ("length", len(node)),
            (-1, node[-1]),
        ]
    else:
        children = list(enumerate(node))
    children = pick_evenly(children, min(MAX_KEYS, max(2, budget)))
    for key, child in children:
        yield from _walk_sparsely(child, f"{path}/{key}", depth - 1, budget // len(children))
