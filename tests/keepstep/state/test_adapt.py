"""Adapting saved state to a rank of another group: each value is copied, assembled, derived, or refused by its path."""

import random
from typing import Any

import numpy as np
import pytest
import torch

from keepstep.frameworks.base import PlainAdapter
from keepstep.snapshot.checkpoint_format import SavedTree, allows_elastic
from keepstep.state import elastic
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import StateError, flatten_tree


def local_state(parts: dict[str, Any], random: Any = 0, **more: Any) -> RankLocalState:
    return RankLocalState.from_tree({"parts": parts, "random": {"python": random}} | more)


def adapt(owns: list[RankLocalState], rank: int, generators: list[str]) -> tuple[RankLocalState, tuple[str, ...]]:
    return elastic.adapt_local_state(dict(enumerate(owns)), len(owns), rank, generators)


def test_equal_values_are_copied_not_aliased() -> None:
    tree = {"w": np.array([1.0, np.nan]), "t": (torch.ones(2, dtype=torch.bfloat16), None), "n": float("nan")}
    owns = [local_state({"state": tree}) for _ in range(2)]
    found = adapt(owns, 2, [])[0].parts["state"]
    assert np.array_equal(found["w"], tree["w"], equal_nan=True)
    assert torch.equal(found["t"][0], tree["t"][0])
    found["w"][0] = 5.0
    assert tree["w"][0] == 1.0


@pytest.mark.parametrize(
    ("a", "b", "path"),
    [
        ({"x": np.zeros(2)}, {"x": np.array([0.0, -0.0])}, "state/x"),
        ({"x": [1, 2]}, {"x": [1, 3]}, "state/x/1"),
        ({"x": [1]}, {"x": [1, 2]}, "state/x"),
        ({"x": 1}, {"x": 1.0}, "state/x"),
        ({"x": 1}, {"y": 1}, "state"),
        ({"x": torch.zeros(1)}, {"x": torch.zeros(1, dtype=torch.float64)}, "state/x"),
    ],
)
def test_differing_values_are_refused_by_their_path(a: Any, b: Any, path: str) -> None:
    with pytest.raises(StateError, match=f"state at {path} differs between the ranks that saved it"):
        adapt([local_state({"state": a}), local_state({"state": b})], 0, [])


# The keys in stored checkpoints, in their order.
SAVED = {
    "parts": {"data": 3},
    "random": {"python": 7},
    "window": {"gradients": {}, "unsynced": ["model"]},
    "buckets": {"model": [[1], [0]]},
    "lead": ["model"],
    "requires_grad": {"model": {"bias": False}},
    "elastic": True,
    "attached": {"fit": 2},
    "nonfinite_since": 4,
}


def test_own_state_keeps_its_saved_form() -> None:
    own = RankLocalState.from_tree(SAVED | {"later": 1})
    assert own == RankLocalState(**SAVED, unknown={"later": 1})
    assert list(own.tree().items()) == [*SAVED.items(), ("later", 1)]


def test_a_resize_copies_or_drops_every_other_field() -> None:
    own, _ = adapt([RankLocalState.from_tree(SAVED | {"window": {}})] * 2, 2, [])
    assert own.tree() == {key: SAVED[key] for key in ("parts", "random", "requires_grad", "attached")}


@pytest.mark.parametrize(
    ("states", "rank", "state", "derived"),
    [([1, 2], 1, 2, False), ([1, 2], 2, 1, True), ([7, 7], 2, 7, False), ([7], 0, 7, False), ([7], 1, 7, True)],
)
def test_new_ranks_derive_random_numbers_unless_all_had_the_same(states: list[int], rank: int, state: int, derived: bool) -> None:
    own, reseed = adapt([local_state({}, random=each) for each in states], rank, [])
    assert own.random == {"python": state}
    assert reseed == (("python",) if derived else ())


def test_a_named_generator_of_one_rank_stays_the_same_on_all_for_it_may_order_the_data() -> None:
    assert adapt([local_state({"draw": 7})], 1, ["draw"])[1] == ("python",)
    assert adapt([local_state({"draw": 7}), local_state({"draw": 8})], 2, ["draw"])[1] == ("draw",)


def test_derived_generators_depend_on_the_saved_state_and_the_rank() -> None:
    def drawn(seed: int, rank: int) -> tuple[float, ...]:
        random.seed(seed)
        np.random.seed(seed)
        made: dict[str, Any] = {
            "p": random.Random(seed),
            "n": np.random.default_rng(seed),
            "o": np.random.RandomState(seed),
            "t": torch.Generator().manual_seed(seed),
        }
        PlainAdapter().reseed(["python", "numpy", *made], made, rank)
        named = made["p"].random(), made["n"].random(), made["o"].rand(), torch.rand(1, generator=made["t"]).item()
        return random.random(), np.random.rand(), *named

    assert drawn(1, 2) == drawn(1, 2)
    for other in (drawn(1, 3), drawn(2, 2)):
        assert not set(other) & set(drawn(1, 2))


def test_a_checkpoint_is_elastic_only_if_all_ranks_saved_it_as_elastic() -> None:
    def tree(own: dict[str, Any]) -> SavedTree:
        return SavedTree(flatten_tree(own)[0], [])

    assert allows_elastic([tree({"parts": {}, "elastic": True})])
    assert not allows_elastic([tree({"parts": {}, "elastic": True}), tree({"parts": {}})])


def test_a_resize_inside_an_accumulation_window_is_refused() -> None:
    with pytest.raises(StateError, match="middle of an accumulation window"):
        adapt([local_state({}, window={"gradients": {}, "unsynced": ["model"]})], 0, [])
