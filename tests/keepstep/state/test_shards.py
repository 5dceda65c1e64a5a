"""Any layout of shards can be cut into any other, every element once."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keepstep.state.shards import ShardBox, plan_copies, whole_box
from keepstep.state.tree import StateError


def chunks(length: int, parts: int) -> list[tuple[int, int]]:
    """As torch splits a dimension: (offset, length), the last ones shorter or empty."""
    each = -(-length // parts)
    return [(min(i * each, length), max(0, min(each, length - i * each))) for i in range(parts)]


def grid(shape: tuple[int, ...], parts: tuple[int, ...]) -> list[ShardBox]:
    found = [ShardBox((), ())]
    for length, count in zip(shape, parts, strict=True):
        found = [ShardBox((*b.offset, at), (*b.shape, n)) for b in found for at, n in chunks(length, count)]
    return found


def cut(array: np.ndarray, box: ShardBox) -> np.ndarray:
    return array[tuple(slice(o, o + n) for o, n in zip(box.offset, box.shape, strict=True))]


@st.composite
def layouts(draw: st.DrawFn) -> tuple[tuple[int, ...], list[ShardBox], list[ShardBox]]:
    shape = tuple(draw(st.lists(st.integers(0, 7), max_size=3)))
    parts = [tuple(draw(st.integers(1, 4)) for _ in shape) for _ in range(2)]
    saved = draw(st.permutations(grid(shape, parts[0]) * draw(st.integers(1, 2))))  # replicas, in any order
    return shape, saved, grid(shape, parts[1])


@pytest.mark.exhaustive
@settings(max_examples=200, deadline=None)
@given(layouts())
def test_every_layout_is_cut_into_every_other(layout: tuple[tuple[int, ...], list[ShardBox], list[ShardBox]]) -> None:
    shape, saved, wanted = layout
    array = np.arange(int(np.prod(shape))).reshape(shape)
    pieces = [cut(array, box) for box in saved]
    for box in wanted:
        found, times = np.full(box.shape, -1), np.zeros(box.shape, int)
        for copy in plan_copies(box, saved):
            found[copy.target] = pieces[copy.piece][copy.source]
            times[copy.target] += 1
        assert np.array_equal(found, cut(array, box))
        assert (times == 1).all()


def test_missing_elements_are_counted_and_placed() -> None:
    with pytest.raises(StateError, match=r"6 of 12 elements are missing in the saved shards, the first at \[2, 0\]"):
        plan_copies(whole_box((4, 3)), [ShardBox((0, 0), (2, 3)), ShardBox((4, 0), (0, 3))])
