"""How a group finds a broken GPU, and leaves its node. Nodes n0 and n1 train, and n1 is the one that breaks."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.reasons import Reason
from tests.workers.make import (
    BOTH_STOPPED_AT_40,
    GENERATION,
    KILLED,
    MEMORY_40,
    NEXT,
    NOW,
    RAISED,
    SAVE,
    STOP,
    TRAINS,
    committed,
    ended,
    error,
    observe,
    observe_ranks,
    outcome_of,
    rank,
    recovery,
    spec,
    state_actions_reason,
    status,
    summarize,
)
from workers.contract.group_spec import Assignment
from workers.contract.health import NodeFault
from workers.contract.messages import FailureClass, NodePlace, Outcome, RankReport
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.machine import decide_group
from workers.policy.model.actions import CheckpointSaved, CheckpointVerified, ReadHealth, SaveCheckpoint, TaskFailed, VerifyCheckpoint
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, GroupDecision
from workers.policy.model.group_state import BROKEN_S, GRANT_S, SpareNode
from workers.policy.model.observation import AgentObservation, HealthReading
from workers.policy.model.states import Ended, Gathering, Saving, Stopping, Training
from workers.policy.recovery.budget import charge_failure
from workers.policy.recovery.node_faults import LATE_FAULT_S, STUCK_S

XID = NodeFault("GPU 0 stopped working (XID 79)", is_fatal=True)
N1_BROKEN = Assignment(draining=frozenset({1}), sick={1: XID})
ON_GPUS = replace(TRAINS, spec=spec(gpus_per_node=1))
ECC_ERROR = ended(1, 1, error=error("RuntimeError", "CUDA error: uncorrectable ECC error encountered"))
NCCL_ERROR = ended(
    1,
    1,
    error=error(
        "DistBackendError",
        "NCCL error in: ProcessGroupNCCL.cpp:1970, unhandled system error\nncclSystemError: System call failed",
    ),
)
WITH_SPARE = TRAINS.with_membership(spares=(SpareNode(NodePlace(2, "n2"), None),), next_index=3)
SPARE = (AgentObservation(2, status(2)),)
SAVED = (CheckpointSaved(committed(40)), CheckpointVerified(VerifyCheckpoint(committed(40).url), None, 0.1))


@pytest.mark.parametrize(("before", "failed"), [(ON_GPUS, RAISED), (TRAINS, ECC_ERROR)], ids=["any error on GPUs", "an error of a GPU"])
@pytest.mark.parametrize("health", [None, HealthReading(GENERATION - 1)], ids=["no reading", "an old reading"])
def test_a_failure_that_a_gpu_may_have_caused_waits_for_the_health(before: Group, failed: RankReport, health: HealthReading | None) -> None:
    decision = decide_group(before, observe_ranks(rank(0), failed, health=health), NOW)
    assert state_actions_reason(decision) == (Training, (ReadHealth(GENERATION),), "ReadingHealth")
    assert decision.group.history.incidents == ()


@pytest.mark.parametrize(("gap_s", "is_suspended"), [(4 * 3600, False), (2400, True)], ids=["now and then", "at each start"])
def test_a_job_without_steps_is_suspended_only_if_its_network_keeps_failing(gap_s: int, is_suspended: bool) -> None:
    plain = TRAINS.with_progress(reports_steps=False, best_step=None)
    for number in range(5):
        at = NOW + number * gap_s
        verdict = FailureVerdict(FailureClass.INFRASTRUCTURE, FailureCause.NETWORK, None, "", "network", at)
        plain, refusal = charge_failure(plain, at, verdict)
    assert (refusal and refusal.reason) == (Reason.NEEDS_ACTION if is_suspended else None)


def test_a_kill_from_outside_does_not_wait_for_the_health() -> None:
    assert summarize(decide_group(ON_GPUS, observe_ranks(rank(0), KILLED), NOW)) == (Stopping, STOP, "signal")


@pytest.mark.parametrize(("faults", "reason"), [({}, "UserError"), ({1: XID}, "hardware"), ({0: XID}, "hardware")])
def test_an_exception_is_the_users_only_if_no_node_has_a_gpu_fault(faults: dict[int, NodeFault], reason: str) -> None:
    decision = decide_group(ON_GPUS, observe_ranks(rank(0), RAISED, health=HealthReading(GENERATION, faults)), NOW)
    assert summarize(decision) == (Stopping, STOP, reason)
    assert decision.group.history.incidents[-1].blamed_node == f"n{next(iter(faults), 1)}"


def test_a_fatal_fault_stops_the_ranks_at_once_and_is_one_incident() -> None:
    writing = frozenset({SaveCheckpoint(GENERATION, 30)})
    stopping = decide_group(WITH_SPARE, observe_ranks(rank(0), rank(1), assignment=N1_BROKEN, inactive_agents=SPARE, tasks=writing), NOW)
    assert summarize(stopping) == (Stopping, STOP, "hardware")
    after = decide_group(stopping.group, observe(*BOTH_STOPPED_AT_40, assignment=N1_BROKEN, inactive_agents=SPARE), NOW).group
    (incident,) = after.history.incidents
    assert after.spec.active_indexes == (0, 2)
    assert (incident.blamed_node, incident.action, incident.message.count("XID 79")) == ("n1", "replace_node", 1)
    assert len(after.history.failures) == 1


def fail_twice(first: RankReport, second: RankReport, **changes: Any) -> Group:
    """The monitors find nothing. ``changes``: what the ranks report after the restart."""
    first = replace(first, ended_at=NOW - LATE_FAULT_S)
    stopping = decide_group(ON_GPUS, observe_ranks(rank(0), first, health=HealthReading(GENERATION)), NOW).group
    launching = decide_group(stopping, observe(*BOTH_STOPPED_AT_40), NOW + 5).group
    assert launching.restore == MEMORY_40
    fields = {"generation": NEXT, "step": None, "step_at": None, "new_step_at": None} | changes
    reports = (rank(0, **fields), replace(second, ended_at=NOW + 6, **fields))
    seen = observe(*(status(report.rank, report, generation=NEXT) for report in reports), health=HealthReading(NEXT))
    return decide_group(launching, seen, NOW + 6 + LATE_FAULT_S).group


@pytest.mark.parametrize("second", [ECC_ERROR, RAISED])
def test_a_second_failure_of_a_gpu_without_a_known_fault_loses_the_attempt(second: RankReport) -> None:
    after = fail_twice(ECC_ERROR, second)
    assert (outcome_of(after), after.ending.reason) == (Outcome.LOST, "CannotStart")
    assert [(each.cause, each.blamed_node, each.action) for each in after.history.incidents] == [("hardware", "n1", "relaunch")]


@pytest.mark.parametrize(("first_step_at", "count"), [(None, 1), (NOW + 5.5, 2)], ids=["no step", "a step"])
def test_an_outage_is_one_incident_until_ranks_make_a_step(first_step_at: float | None, count: int) -> None:
    history = fail_twice(NCCL_ERROR, NCCL_ERROR, first_step_at=first_step_at).history
    assert [incident.cause for incident in history.incidents] == ["network"] * count
    assert history.incidents[0].at == NOW - LATE_FAULT_S
    assert len(history.failures) == 2


@pytest.mark.parametrize(
    ("stuck_s", "reason", "active"), [(STUCK_S, "WaitingForProcesses", (0, 1)), (STUCK_S + 1, "LineupChanged", (0, 2))]
)
def test_a_process_that_survives_sigkill_soon_breaks_its_node(stuck_s: float, reason: str, active: tuple[int, ...]) -> None:
    before = replace(WITH_SPARE.enter(Stopping(NOW - stuck_s)), recovery=recovery(stopped_at=None))
    seen = observe(BOTH_STOPPED_AT_40[0], replace(BOTH_STOPPED_AT_40[1], stuck_pids=(101,), stuck_s=stuck_s), inactive_agents=SPARE)
    decision = decide_group(before, seen, NOW)
    assert (type(decision.group.state), decision.reason, decision.group.spec.active_indexes) == (Gathering, reason, active)


def decide_without_spare(before: Group, later_s: float, *results: Any) -> GroupDecision:
    return decide_group(before, observe(*BOTH_STOPPED_AT_40, assignment=N1_BROKEN, task_results=results), NOW + later_s)


def save_without_spare(before: Group) -> Group:
    stopping = decide_group(before, observe_ranks(rank(0), rank(1), assignment=N1_BROKEN), NOW).group
    waiting = decide_without_spare(stopping, 0)
    assert state_actions_reason(waiting) == (Gathering, (), "WaitingForNodes")
    saving = decide_without_spare(waiting.group, GRANT_S)
    assert (saving.group.state, saving.actions) == (Saving(NOW + GRANT_S), SAVE)
    return saving.group


def test_without_a_free_node_a_group_saves_then_frees_its_nodes() -> None:
    saved = decide_without_spare(save_without_spare(TRAINS), 10, *SAVED).group
    assert state_actions_reason(decide_without_spare(saved, 10 + BROKEN_S)) == (Gathering, (), "WaitingForNodes")
    over = decide_without_spare(saved, 11 + BROKEN_S)
    assert state_actions_reason(over) == (Ended, (), "NodeLost")
    assert (outcome_of(over.group), over.group.ending.unsaved, len(over.group.history.incidents)) == (Outcome.LOST, None, 1)


def test_without_a_free_node_an_elastic_group_saves_then_shrinks() -> None:
    elastic = replace(TRAINS, spec=spec(min_nodes=1)).with_membership(elastic=True)
    ranks = (rank(number, elastic=True) for number in (0, 1))
    saving = save_without_spare(decide_group(elastic, observe_ranks(*ranks), NOW).group)
    after = decide_without_spare(saving, elastic.spec.timeouts.shrink_s, *SAVED).group
    assert (after.spec.active_indexes, after.checkpoint_step, after.ending) == ((0,), 40, None)


def test_a_group_whose_save_has_failed_keeps_the_broken_node_with_its_state() -> None:
    unsaved = decide_without_spare(save_without_spare(TRAINS), 10, TaskFailed(SAVE[0], "refused")).group
    assert state_actions_reason(decide_without_spare(unsaved, 11 + BROKEN_S)) == (Gathering, (), "WaitingForNodes")
