"""Incidents: what a failure says about lost steps, and that none stays open once a later generation trains."""

from dataclasses import replace

from keepstep.protocol.report import Source
from tests.workers.make import NOW, change_group, ended, group, observe, observe_ranks, rank, status
from workers.contract.agent_messages import RestoreOrder
from workers.policy.machine import decide_group
from workers.policy.model.actions import LaunchGeneration, StopRanks
from workers.policy.model.observation import AgentObservation
from workers.policy.model.states import Gathering, Need, Training
from workers.policy.recovery.on_failure import LAUNCH_S

KILLED = ended(1, -9, NOW - 0.1)


def test_last_step_is_that_of_the_generation_that_failed() -> None:
    """Best was 100, a checkpoint of 90 was restored, the kill came at 95: nothing of 96 to 100 is lost a second time."""
    before = group(Training(NOW - 10), has_progressed=True, best_step=100, restore=RestoreOrder(Source.STORAGE, 90))
    after = decide_group(before, observe_ranks(rank(0, step=95), replace(KILLED, step=95)), NOW).group
    assert after.recovery is not None
    assert after.recovery.incident.last_step == 95


def test_a_failure_before_any_step_counts_from_the_state_that_was_taken_over() -> None:
    before = group(Training(NOW - 10), best_step=100, restore=RestoreOrder(Source.MEMORY, 100))
    after = decide_group(before, observe_ranks(rank(0, step=None), replace(KILLED, step=None)), NOW).group
    assert after.recovery is not None
    assert after.recovery.incident.last_step == 100


def test_an_incident_that_failed_again_closes_with_the_one_that_follows() -> None:
    first = decide_group(group(Training(NOW - 10), has_progressed=True), observe_ranks(rank(0), KILLED), NOW).group
    again = change_group(first, state=Training(NOW), generation=4, has_progressed=False, restore=RestoreOrder(Source.MEMORY, 40))
    dead = replace(KILLED, generation=4, step=None, new_step_at=None)
    second = decide_group(again, observe_ranks(rank(0, generation=4, step=None, new_step_at=None), dead), NOW + 1).group
    assert [i.recovered_at for i in second.history.incidents] == [None, None]
    trains = change_group(second, state=Training(NOW), generation=5)
    reports = [rank(r, generation=5, step=41, new_step_at=NOW + 2, started_at=NOW + 1.5, restored_at=NOW + 1.6) for r in (0, 1)]
    done = decide_group(trains, observe_ranks(*reports), NOW + 2).group
    assert [(i.generation, i.recovered_at) for i in done.history.incidents] == [(3, NOW + 2), (4, NOW + 2)]
    assert done.recovery is None


def test_a_node_that_is_lost_while_nothing_ran_has_an_incident_too() -> None:
    before = group(Gathering(NOW - 10, Need.LAUNCHERS), generation=-1)
    after = decide_group(before, observe(status(0), AgentObservation(1, None, NOW, died=True, node_lost=True)), NOW).group
    (incident,) = after.history.incidents
    assert (incident.cause, incident.blamed_node, incident.action, incident.generation) == ("node_lost", "n1", "relaunch", 0)
    assert [f.cause for f in after.history.failures] == ["node_lost"]


def test_a_launch_that_never_gives_all_ranks_fails_in_time() -> None:
    before = group(Training(NOW - LAUNCH_S - 1), incarnations={0: "i0", 1: "i1"})
    decision = decide_group(before, observe(status(0, rank(0)), status(1)), NOW)
    assert decision.group.history.incidents[-1].cause == "launch_timeout"
    assert decision.actions == (StopRanks(3),)
    assert not any(isinstance(a, LaunchGeneration) for a in decision.actions)


def test_one_line_says_rank_node_evidence_and_what_follows() -> None:
    after = decide_group(group(Training(NOW - 10), has_progressed=True), observe_ranks(rank(0), KILLED), NOW).group
    assert after.history.incidents[-1].message == "Rank 1 was killed by SIGKILL, on node n1. The ranks restart."
