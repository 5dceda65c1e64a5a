"""Seeded simulation of the rounds. It takes ``--sim-seeds`` and ``--sim-seed`` like that of the control loop."""

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from keepstep.protocol.node_files import RoundVerdict
from keepstep.snapshot.slots import COMPLETE, NOTHING
from keepstep.snapshot.writing import slot_rule
from tests.simulation.rounds import RoundsConfig, RoundsSimulation
from workers.replication import round_rules
from workers.replication.round_rules import (
    RETRY_S,
    STALL_S,
    TRIES,
    RoundRequest,
    RoundResponse,
    RoundState,
    collect_steps,
    decide_round,
    merge_responses,
    oldest_usable_step,
    writes_parity_in_place,
)

FEWEST_SEEDS = 40


@pytest.mark.slow
def test_a_common_step_always_exists_and_advances(request: pytest.FixtureRequest) -> None:
    one, many = request.config.getoption("--sim-seed"), request.config.getoption("--sim-seeds")
    for seed in range(max(FEWEST_SEEDS, many)) if one is None else [one]:
        try:
            (simulation := RoundsSimulation(seed)).run()
        except AssertionError as error:
            pytest.fail(f"seed {seed}, {simulation.config}: {error}")


@pytest.mark.parametrize("every", [1, 7])
@pytest.mark.parametrize("pin_every", [0, 14])
def test_with_long_steps_every_snapshot_becomes_safe(every: int, pin_every: int) -> None:
    (simulation := RoundsSimulation(0, RoundsConfig(nodes=4, ranks_per_node=2, every=every, pin_every=pin_every))).run()
    assert {later - earlier for (_, earlier), (_, later) in pairwise(simulation.safe)} == {every}


def test_steps_far_shorter_than_the_latency_still_become_safe() -> None:
    RoundsSimulation(0, RoundsConfig(nodes=3, step_s=0.01, latency_s=0.2, parity_s=0.01)).run()


def _never_waits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(slot_rule, "pending_step", lambda headers, verdict: None)


def _overwrites_the_safe_step(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(slot_rule, "wants_snapshot", lambda headers, verdict, step: True)
    patch.setattr(slot_rule, "choose_slot", lambda headers, verdict, limit, urgent: min(range(2), key=lambda i: headers[i].sequence))


def _releases_before_parity(patch: pytest.MonkeyPatch) -> None:
    free_slots = slot_rule.list_free_slots
    patch.setattr(slot_rule, "list_free_slots", lambda headers, verdict: free_slots(headers, replace(verdict, safe=verdict.agreed)))
    patch.setattr(slot_rule, "wants_snapshot", lambda headers, verdict, step: step >= verdict.next)


def _drops_parity_early(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RoundRequest, "parity_steps", frozenset())


def _has_no_margin(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(round_rules, "MAX_MISSES", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutate", "config", "found"),
    [
        (_never_waits, RoundsConfig(parity_s=5), "overwritten during its round|no step in common"),
        (_overwrites_the_safe_step, RoundsConfig(drops=0.2), "no step in common|no common step has parity"),
        (_releases_before_parity, RoundsConfig(parity_s=5), "no common step has parity"),
        (_drops_parity_early, RoundsConfig(), "no common step has parity"),
        (_has_no_margin, RoundsConfig(nodes=6, step_s=0.03, latency_s=0.3, parity_s=0.01), "the safe step stays"),
    ],
)
def test_the_simulation_catches_a_broken_rule(
    mutate: Callable[[Any], None], config: RoundsConfig, found: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutate(monkeypatch)
    with pytest.raises(AssertionError, match=found):
        RoundsSimulation(0, config).run()


def test_stalled_parity_is_given_up_and_tried_again_later() -> None:
    def has(step: int) -> RoundResponse:
        return RoundResponse(steps=frozenset({step}), progress=step)

    root = decide_round(RoundState(RoundRequest(0, 1, RoundVerdict(4, 4, 5), protected=4)), has(5), 0.0)
    assert decide_round(root, RoundResponse(waiting=True), STALL_S) == root
    root = decide_round(root, RoundResponse(waiting=True, progress=70), now := STALL_S + 1)
    assert (root.request.verdict, root.request.protected) == (RoundVerdict(5, 5, 71), 0)
    assert "no progress for 120 s" in str(root.problem)
    root = decide_round(root, has(71), now + 1)
    assert (root.request.verdict, root.request.attempt) == (RoundVerdict(71, 71, 72), 0)
    root = decide_round(decide_round(root, has(72), now + RETRY_S), RoundResponse(progress=72), now + RETRY_S)
    assert (root.request.protected, root.problem) == (72, None)


def test_parity_may_take_any_time_while_a_node_makes_progress() -> None:
    root = protecting = RoundState(RoundRequest(0, 1, RoundVerdict(4, 5, 5), attempt=1, protected=4))
    for batches in range(1, 10):
        response = merge_responses([RoundResponse(batches=100), RoundResponse(waiting=True, batches=batches)])
        root = decide_round(root, response, batches * STALL_S)
    assert root.request == protecting.request
    assert decide_round(root, response, 10 * STALL_S + 1).problem is not None


@pytest.mark.parametrize(
    ("stripes", "megabytes", "is_auto", "in_place"),
    [(1, 40, True, True), (2, 40, True, False), (1, 30, True, False), (1, 40, False, False)],
)
def test_only_large_and_rare_mirrors_are_written_in_place(stripes: int, megabytes: int, is_auto: bool, in_place: bool) -> None:
    assert writes_parity_in_place(stripes, megabytes << 20, is_auto) is in_place


def test_a_step_that_a_rank_may_be_overwriting_is_not_reported() -> None:
    """Under the first verdict, the rank held step 5, so at step 30 it may have chosen the slot of step 20."""
    slots = [replace(NOTHING, state=COMPLETE, step=step, large=True) for step in (4, 5, 20)]
    for before in (RoundVerdict(4, 5, 5), RoundVerdict(4, 5, 4)):
        verdict = RoundVerdict(5, 5, 18)
        assert collect_steps([slots], verdict, oldest_usable_step(before, verdict, 30)) == RoundResponse(steps=frozenset())


def test_one_failure_does_not_cost_the_protected_step() -> None:
    """A node that dies makes its group's parity fail, just when the older parity is needed."""
    root = RoundState(RoundRequest(0, 1, RoundVerdict(4, 5, 5), attempt=1, protected=4))
    for _ in range(TRIES - 1):
        root = decide_round(root, RoundResponse(problem="the other node closed the connection"), 0.0)
        assert (root.request.verdict.safe, root.request.protected) == (4, 4)


@pytest.mark.parametrize("damaged", [False, True])
def test_a_damaged_snapshot_costs_only_its_own_parity(damaged: bool) -> None:
    root = RoundState(RoundRequest(0, 1, RoundVerdict(4, 5, 5), attempt=TRIES, protected=4))
    root = decide_round(root, merge_responses([RoundResponse(), RoundResponse(problem="why", damaged=damaged)]), 0.0)
    assert decide_round(root, RoundResponse(steps=frozenset({6})), 0.0).request.attempt == damaged


def test_a_damaged_step_does_not_replace_the_safe_one_unless_the_next_is_damaged_too() -> None:
    damaged = RoundResponse(problem="why", damaged=True)
    root = decide_round(RoundState(RoundRequest(0, 1, RoundVerdict(4, 5, 5), attempt=TRIES, protected=4)), damaged, 0.0)
    assert root.request == RoundRequest(0, 2, RoundVerdict(4, 4, 6), protected=4)
    root = decide_round(root, RoundResponse(steps=frozenset({6})), 0.0)
    assert decide_round(root, RoundResponse(), 0.0).request.protected == 6
    for _ in range(TRIES):
        root = decide_round(root, damaged, 0.0)
    assert (root.request.verdict.safe, root.request.protected) == (6, 0)


@pytest.mark.parametrize("nodes", [1, 2, 33, 34, 1024])
def test_the_tree_reaches_every_node_once(nodes: int) -> None:
    edges = [(at, child) for at in range(nodes) for child in round_rules.children_of(at, nodes)]
    assert edges == [(round_rules.parent_of(child), child) for child in range(1, nodes)]
