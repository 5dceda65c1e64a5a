"""A state becomes a skeleton and arrays and comes back the same in every bit and type."""

from collections import Counter
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from keepstep.snapshot.layout import partition_by_size
from keepstep.state.tree import StateError, flatten_tree
from tests.keepstep.restored import round_trip
from tests.keepstep.snapshot.random_trees import trees, trees_identical


def test_keys_that_look_alike_get_different_paths() -> None:
    tree = {"a/b": np.int64(1), "a": {"b": np.int64(2), 1: np.int64(3), "1": np.int64(4), "#1": np.int64(5)}, "a~1b": np.int64(6)}
    assert trees_identical(round_trip(tree), tree)
    paths = [path for path, _ in flatten_tree(tree)[1]]
    assert len(set(paths)) == len(paths)


def test_scheduler_milestones_stay_a_counter() -> None:
    tree = {"milestones": Counter({30: 1, 80: 2})}
    assert trees_identical(round_trip(tree), tree)


@dataclass
class Odd:
    x: int = 1


@pytest.mark.parametrize(
    ("tree", "place", "kind"),
    [
        ({"optimizer": {"hook": lambda: 1}}, "/optimizer/hook", "function"),
        ({"a": [1, {2: Odd()}]}, "/a/1/#2", "Odd"),
        ({"a": {1, 2}}, "/a", "set"),
        ({"a": bytearray(2)}, "/a", "bytearray"),
        ({"a": np.array(["x"])}, "/a", "<U1"),
        ({"a": np.array([object()])}, "/a", "object"),
        ({"a": torch.eye(2).to_sparse()}, "/a", "sparse"),
        ({"a": {(1, 2): 3}}, "/a", "tuple"),
        ({"a": {True: 3}}, "/a", "bool"),
    ],
)
def test_what_cannot_be_saved_is_named(tree: Any, place: str, kind: str) -> None:
    with pytest.raises(StateError) as refused:
        round_trip(tree)
    assert place in str(refused.value)
    assert kind in str(refused.value)


def test_state_that_contains_itself_is_refused() -> None:
    tree: list[Any] = []
    tree.append(tree)
    with pytest.raises(StateError, match="contains itself"):
        flatten_tree(tree)


@pytest.mark.slow
@given(st.dictionaries(st.text(max_size=3), st.integers(0, 1000), max_size=20), st.integers(1, 5))
def test_partition_is_total_and_balanced(sizes: dict[str, int], parts: int) -> None:
    owner = partition_by_size(sizes, parts)
    assert owner.keys() == sizes.keys()
    assert owner == partition_by_size(dict(reversed(sizes.items())), parts)
    loads = [sum(max(1, sizes[p]) for p in sizes if owner[p] == part) for part in range(parts)]
    assert max(loads) - min(loads) <= max([*sizes.values(), 1])


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(trees)
def test_any_tree_comes_back_in_every_bit_and_type(tree: Any) -> None:
    assert trees_identical(round_trip(tree), tree)
