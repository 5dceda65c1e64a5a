"""When a job on one node wants, uses and gives up its copy holder."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import Source
from tests.workers.make import GENERATION, NOW, change_group, committed, group, held, look, rank, recovery, said, spec, status
from workers.contract.agent_messages import AgentEnd, CopyStatus, FetchStatus, RestoreOrder
from workers.contract.messages import Grant, NodePlace, SafeSteps, Vacate
from workers.policy.integrity.replicas import is_uncompared
from workers.policy.integrity.rollback import abandon_states
from workers.policy.membership.active_nodes import build_node_report
from workers.policy.membership.lost_nodes import find_lost_nodes
from workers.policy.model.actions import ReleaseNode, SendCopies
from workers.policy.model.causes import FailureCause
from workers.policy.model.checkpoint_actions import SaveCheckpoint, TaskFailed
from workers.policy.model.group import CoordinatorState, Group, GroupDecision
from workers.policy.model.membership import SpareNode
from workers.policy.model.observation import AgentObservation, NodeShutdown
from workers.policy.model.replica_state import ReplicaDifference, ReplicaRemedy
from workers.policy.restart import decide_group
from workers.policy.snapshots.copy_holders import correct_safe_steps

PLACE, PORT = NodePlace(1, "n1"), status(1).peer_address
ALONE = group(CoordinatorState.TRAINING, given=spec(1), has_progressed=True, started_at=NOW - 30)
COPIED = ALONE.with_membership(next_index=2).with_copy(bytes=2 << 20, granted=PLACE, holder=PLACE, indexes=frozenset({1}), has_step=True)
STOPPED = change_group(COPIED, stage=CoordinatorState.STOPPING, has_progressed=False, recovery=recovery())
REPLACED = STOPPED.with_membership(leaving=(PLACE,), last_trained_size=1)
VACATE = Vacate("another job needs its node", whole=True)
SILENT = AgentObservation(0, status(0, rank(0), copy=CopyStatus(bytes=1 << 20)))
SENDS = AgentObservation(0, status(0, rank(0), copy=CopyStatus(to=PORT)), heard_at=NOW - 5)
LOST = replace(SENDS, missing_since=NOW - 1, node_lost=True, ranks_ended_by=NOW + 20)


def holder(**changes: Any) -> AgentObservation:
    return AgentObservation(1, status(1, active_nodes_hash=0, copy=CopyStatus(39, **changes)), heard_at=NOW)


def decide(given: Group, node: AgentObservation = SENDS, other: AgentObservation | None = None, **changes: Any) -> GroupDecision:
    return decide_group(given, look(node, inactive_agents=(other or holder(),), **changes), NOW)


def promised(given: Group) -> int | None:
    safe = correct_safe_steps(given, (rank(0, safe=SafeSteps(40, 40, 39)),))[0].safe
    return safe.on_peers if safe else None


@pytest.mark.parametrize(
    ("given", "size"),
    [(ALONE, 2 << 20), (replace(ALONE, started_at=NOW - 19), 0), (abandon_states(ALONE, FailureCause.NON_FINITE, 10, 20), 0)],
    ids=["trained", "young", "rolling back"],
)
def test_it_asks_for_room_for_two_steps(given: Group, size: int) -> None:
    assert build_node_report(decide(given, SILENT).group).copy_bytes == size


def test_a_holder_gets_copies_but_is_not_held() -> None:
    decision = decide(ALONE, SILENT, grant=Grant(copy_holder=PLACE))
    report = build_node_report(decision.group)
    assert (decision.actions, report.held, report.next_index, report.copy_holder) == ((SendCopies(PORT),), {0}, 2, PLACE)
    assert promised(decide(decision.group).group) == 39


@pytest.mark.parametrize(
    ("changes", "failed"),
    [
        ({"grant": Grant()}, set()),
        ({"other": holder(problem="full")}, {"n1"}),
        ({"other": replace(holder(), missing_since=NOW - 11)}, {"n1"}),
        ({"other": replace(holder(), node_lost=True)}, {"n1"}),
        ({"shutdowns": {"n1": NodeShutdown(NOW, NOW + 30)}}, {"n1"}),
    ],
    ids=["withdrawn", "full", "frozen", "lost", "shuts down"],
)
def test_a_holder_goes_once_the_training_node_has_answered(changes: dict[str, Any], failed: set[str]) -> None:
    first = decide(COPIED, **changes)
    assert (first.actions, promised(first.group)) == ((SendCopies(None),), 0)
    second = decide(first.group, SILENT, **changes)
    report = build_node_report(second.group)
    assert (second.actions, second.reason, said(second)) == ((ReleaseNode(PLACE),), "Training", [])
    assert (report.failed_holders, report.held, report.gone, report.draining) == (failed, {0}, set(), set())
    assert decide(second.group, SILENT, **changes).group.membership.copy.holder is None


@pytest.mark.parametrize(
    "given",
    [
        abandon_states(COPIED, FailureCause.NON_FINITE, 10, 20),
        COPIED.with_replicas(difference=ReplicaDifference(GENERATION, 30, (0, 1), ReplicaRemedy.SEPARATE)),
    ],
    ids=["rollback", "replicas differ"],
)
def test_discarded_steps_go_with_their_holder_even_if_it_is_silent(given: Group) -> None:
    decision = decide(given, other=replace(holder(), missing_since=NOW - 1))
    assert PLACE not in decision.group.members
    assert (build_node_report(decision.group).copy_bytes, build_node_report(decision.group).failed_holders) == (0, set())


@pytest.mark.parametrize(
    ("own_step", "missing_since", "reason", "stays"),
    [(40, None, "Launching", True), (40, NOW - 1, "Launching", True), (30, None, "Regrouping", True), (30, NOW - 1, "Launching", False)],
)
def test_a_restart_waits_only_for_a_newer_copy_that_answers(own_step: int, missing_since: float | None, reason: str, stays: bool) -> None:
    decision = decide(
        STOPPED, AgentObservation(0, status(0, own_snapshots=(held(0, own_step),))), replace(holder(), missing_since=missing_since)
    )
    assert (decision.reason, PLACE in decision.group.members) == (reason, stays)


@pytest.mark.parametrize(("own_steps", "reason"), [((), "Regrouping"), ((9,), "Regrouping"), ((10,), "Launching")])
def test_a_restart_waits_for_a_silent_holder_before_it_goes_back_to_storage(own_steps: tuple[int, ...], reason: str) -> None:
    given = change_group(STOPPED, best_step=40, checkpoints=(committed(10),))
    node = AgentObservation(0, status(0, own_snapshots=tuple(held(0, step) for step in own_steps)))
    assert decide(given, node, replace(holder(), missing_since=NOW - 1)).reason == reason


def test_a_job_without_a_node_waits_long_for_the_silent_holder_of_its_last_state() -> None:
    given, kept_s = STOPPED, 0
    while PLACE in given.members and kept_s < 2000:
        given = decide_group(given, look(LOST, inactive_agents=(replace(holder(), missing_since=NOW),)), NOW + kept_s).group
        kept_s += 5
    assert 900 < kept_s < 1000


def test_a_job_that_grows_does_not_depend_on_its_holder() -> None:
    assert (REPLACED.depends_on_holder, replace(REPLACED, spec=spec(2)).depends_on_holder) == (True, False)


@pytest.mark.parametrize("vacate", [None, VACATE], ids=["runs", "makes room"])
def test_a_copy_that_the_replacement_cannot_fetch_is_saved(vacate: Vacate | None) -> None:
    given = replace(REPLACED, stage=CoordinatorState.TRAINING, restore=RestoreOrder(Source.PEER, 39, pending=True)).with_membership(
        vacate=vacate
    )
    node = AgentObservation(0, status(0, rank(0, step=None, new_step_at=None), fetch=FetchStatus(problem="no room")))
    after = decide(given, node).group
    assert (after.stage, after.unfetchable_steps, after.membership.needs_copy) == (CoordinatorState.SAVING, (), True)


@pytest.mark.parametrize(("storage_away", "tries", "stays"), [(True, 0, True), (False, 0, True), (False, 5, False)])
def test_an_unfetched_copy_outlives_a_few_failed_writes(storage_away: bool, tries: int, stays: bool) -> None:
    given = replace(REPLACED, stage=CoordinatorState.SAVING, checkpointing=replace(REPLACED.checkpointing, last_tries=tries))
    given = given.with_membership(vacate=VACATE, vacate_refusal="its last checkpoint could not be written")
    failed = TaskFailed(SaveCheckpoint(GENERATION, 39, last=True), "cannot write", storage_away=storage_away)
    after = decide(given, AgentObservation(0, status(0)), task_results=(failed,)).group
    assert (after.stage is CoordinatorState.STOPPING and after.result.outcome is None) is stays
    assert any("try to get it again" in event.message and "cannot write" in event.message for event in after.event_log.events) is stays


@pytest.mark.parametrize(("tries", "tries_again"), [(0, True), (5, False)])
def test_a_holder_writes_again_while_no_node_comes(tries: int, tries_again: bool) -> None:
    given = replace(STOPPED, stage=CoordinatorState.SAVING, checkpointing=replace(STOPPED.checkpointing, last_tries=tries))
    failed = TaskFailed(SaveCheckpoint(GENERATION, 39, last=True), "cannot write")
    waiting = decide(given.with_membership(leaving=(PLACE,)), LOST, task_results=(failed,)).group
    later = decide_group(waiting, look(LOST, inactive_agents=(AgentObservation(1, status(1, copy=CopyStatus(39))),)), NOW + 100).group
    assert (waiting.result.outcome, later.checkpointing.last_problem is None) == (None, tries_again)


def test_a_second_replacement_still_depends_on_the_holder() -> None:
    given = replace(REPLACED, stage=CoordinatorState.REPLACING).with_membership(
        draining=frozenset({0}), spares=(SpareNode(NodePlace(2, "n2"), None),)
    )
    after = decide_group(given, look(status(0), inactive_agents=(AgentObservation(2, status(2)), holder())), NOW).group
    assert (after.spec.active_indexes, after.depends_on_holder) == ((2,), True)


def test_a_job_that_must_make_room_saves_its_copy_when_the_replacement_is_lost_too() -> None:
    assert decide(REPLACED.with_membership(vacate=VACATE), LOST).group.stage is CoordinatorState.SAVING


@pytest.mark.parametrize("is_ready", [False, True])
def test_a_silent_holder_is_kept_until_a_replacement_is_ready(is_ready: bool) -> None:
    spare = SpareNode(NodePlace(2, "n2"), None if is_ready else NOW)
    given = replace(STOPPED, stage=CoordinatorState.REPLACING).with_membership(leaving=(PLACE,), spares=(spare,))
    others = (AgentObservation(2, status(2, ready=is_ready)), replace(holder(), missing_since=NOW - 100))
    assert (PLACE in decide_group(given, look(LOST, inactive_agents=others), NOW).group.members) is not is_ready


def test_a_copy_that_cannot_be_saved_waits_for_the_node_that_is_coming() -> None:
    given = replace(STOPPED, stage=CoordinatorState.SAVING, checkpointing=replace(STOPPED.checkpointing, last_problem="its agent died"))
    given = given.with_membership(leaving=(PLACE,), spares=(SpareNode(NodePlace(2, "n2"), NOW),))
    after = decide(given, LOST, holder(problem="full")).group
    assert (after.stage, after.result.outcome, after.membership.needs_copy) == (CoordinatorState.REPLACING, None, True)


@pytest.mark.parametrize(("calm_s", "shunned_s"), [(4000, 3600), (8000, 30)])
def test_old_failures_of_holders_are_forgotten(calm_s: float, shunned_s: float) -> None:
    after = decide(COPIED.with_copy(failures=9, failed_at=NOW - calm_s), other=holder(problem="full")).group
    assert after.membership.copy.failed == {"n1": NOW + shunned_s}


def test_ranks_from_a_copy_without_samples_count_as_uncompared() -> None:
    given = replace(STOPPED, spec=spec(1, processes_per_node=2)).with_membership(leaving=(PLACE,))
    assert is_uncompared(given, look(LOST, inactive_agents=(holder(),)), 39)


@pytest.mark.parametrize(
    ("has_spare", "problem", "stage"),
    [(True, None, CoordinatorState.REPLACING), (False, None, CoordinatorState.SAVING), (True, "full", CoordinatorState.SAVING)],
)
def test_a_withdrawn_last_copy_is_restored_or_saved(has_spare: bool, problem: str | None, stage: CoordinatorState) -> None:
    given = STOPPED.with_membership(short_of_nodes_since=NOW - 5, spares=(SpareNode(NodePlace(2, "n1"), NOW),) * has_spare)
    after = decide(given, LOST, holder(problem=problem), grant=Grant()).group
    assert (after.stage, build_node_report(after).needs_copy) == (stage, True)


@pytest.mark.parametrize("leaving", [(), (PLACE,)], ids=["at once", "later"])
def test_the_job_says_when_both_nodes_are_lost(leaving: tuple[NodePlace, ...]) -> None:
    given = STOPPED.with_stored(checkpoints=(committed(30),)).with_membership(leaving=leaving)
    decision = decide(given, LOST, replace(holder(), node_lost=True))
    assert (decision.reason, said(decision)) == ("NodeLost", ["StateUnusable"])
    assert decision.group.event_log.events[0].message.endswith("so it goes back to the checkpoint of step 30")


@pytest.mark.parametrize(
    ("end", "is_over"),
    [(None, False), (AgentEnd("i0", 2.0), True), (AgentEnd("i0", 0.5), False), (AgentEnd("i0", 6.0), False), (AgentEnd("old", 2.0), False)],
    ids=["cut off", "died", "just died", "answered later", "another agent"],
)
def test_the_holder_witnesses_the_end_of_the_ranks(end: AgentEnd | None, is_over: bool) -> None:
    assert find_lost_nodes(COPIED, look(LOST, inactive_agents=(holder(sender_end=end),)), NOW)[0].ranks_ended is is_over
