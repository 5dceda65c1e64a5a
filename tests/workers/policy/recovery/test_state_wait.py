"""Ranks have started, and wait until every node has verified or fetched their state."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import RankPhase, Source
from tests.workers.make import (
    END_REQUEST,
    GENERATION,
    KILLED,
    NEXT,
    NOW,
    STOP,
    event_reasons,
    group,
    observe,
    rank,
    reason_of,
    recovery,
    state_actions_reason,
    status,
    stored_snapshot,
    summarize,
)
from workers.contract.agent_messages import FetchStatus, RestoreOrder, SnapshotCopy
from workers.contract.messages import NodePlace
from workers.policy.endings import ON_REQUEST
from workers.policy.machine import decide_group
from workers.policy.model.actions import AllowRestore, FetchState, LaunchGeneration
from workers.policy.model.group import Group
from workers.policy.model.observation import AgentObservation, GroupObservation
from workers.policy.model.states import Launching, Restoring, Saving, Stopping

IN_PROGRESS, DONE, FAILED = FetchStatus(), FetchStatus(done=True), FetchStatus(problem="no replica")
FETCH, ALLOW = (FetchState(GENERATION),), (AllowRestore(GENERATION),)
LEAVING_NODE = NodePlace(2, "n2")


def fetching(source: Source = Source.PEER, since: float = NOW - 10, **changes: Any) -> Group:
    opened = recovery(resumed_step=40, lost_steps=0, restored_from=source)
    fields = {"restore": RestoreOrder(source, 40, pending=True), "recovery": opened, "incidents": (opened.incident,), "started_at": 1.0}
    return group(Launching(since), **fields | changes)


def observe_fetches(*fetches: FetchStatus | None, **changes: Any) -> GroupObservation:
    """The ranks have been silent for longer than any limit."""
    before = {"step": None, "step_at": None, "restored_at": None, "new_step_at": None, "phase": RankPhase.RESTORE, "started_at": NOW - 9999}
    return observe(*(status(n, rank(n, **before), fetch=fetch) for n, fetch in enumerate(fetches)), **changes)


def observe_unverified_snapshots(*steps: int, **changes: Any) -> GroupObservation:
    return observe(
        *(status(n, own_snapshots=tuple(replace(stored_snapshot(n, step), verified=False) for step in steps)) for n in range(2)), **changes
    )


@pytest.mark.parametrize(
    ("before", "seen", "expected"),
    [
        pytest.param(fetching(), observe_fetches(IN_PROGRESS, DONE), (Launching, FETCH, "FetchingState"), id="one still fetches"),
        pytest.param(fetching(), observe_fetches(DONE, DONE), (Launching, ALLOW, "AllowingRestore"), id="all are done"),
        pytest.param(
            fetching(restore=RestoreOrder(Source.PEER, 40)),
            observe_fetches(None, DONE),
            (Launching, ALLOW, "AllowingRestore"),
            id="one has not got the order",
        ),
        pytest.param(
            fetching(restore=RestoreOrder(Source.PEER, 40), since=NOW - 781),
            observe_fetches(None, DONE),
            (Stopping, STOP, "launch_timeout"),
            id="the order never arrives",
        ),
        pytest.param(fetching(), observe_fetches(IN_PROGRESS, FAILED), (Stopping, STOP, "signal"), id="a fetch fails"),
        pytest.param(fetching(since=NOW - 601), observe_fetches(IN_PROGRESS, DONE), (Stopping, STOP, "signal"), id="a fetch stalls"),
        pytest.param(
            fetching(),
            observe_fetches(IN_PROGRESS, DONE, end_request=replace(END_REQUEST, save=True)),
            (Launching, FETCH, "FetchingState"),
            id="a cancel that saves waits for the fetch",
        ),
        pytest.param(
            fetching(reports_steps=True),
            observe_fetches(DONE, DONE, end_request=replace(END_REQUEST, save=True)),
            (Stopping, STOP, "Cancelled"),
            id="a cancel that saves stops the ranks after the fetch",
        ),
        pytest.param(
            fetching(restore=RestoreOrder(Source.PEER, 40)),
            observe_fetches(None, DONE, end_request=END_REQUEST),
            (Stopping, STOP, "Cancelled"),
            id="a forced cancel after the fetch",
        ),
        pytest.param(
            fetching(),
            observe_fetches(IN_PROGRESS, DONE, end_request=END_REQUEST),
            (Stopping, STOP, "Cancelled"),
            id="a forced cancel does not wait",
        ),
    ],
)
def test_ranks_restore_only_when_all_nodes_are_done(before: Group, seen: GroupObservation, expected: Any) -> None:
    decision = decide_group(before, seen, NOW)
    assert summarize(decision) == expected
    assert ("StateUnusable" in event_reasons(decision)) is (reason_of(decision) == "signal")  # the open incident stays
    assert decision.group.ending is None or decision.group.ending.save is seen.end_request.save


def test_a_new_coordinator_lets_no_rank_restore_before_it_has_heard_every_node() -> None:
    seen = observe(observe_fetches(DONE).agents[0], AgentObservation(1, None, NOW - 10, alive=True))
    decision = decide_group(fetching(), seen, NOW)
    assert state_actions_reason(decision) == (Launching, (LaunchGeneration(GENERATION, fetching().restore, 41),), "Launching")
    assert decision.group.restore.pending


def test_leaving_nodes_stay_until_all_nodes_are_done() -> None:
    before, others = (
        fetching(unfetchable_steps=(41,)).with_membership(leaving=(LEAVING_NODE,), next_index=3),
        (AgentObservation(2, status(2)),),
    )
    launched = decide_group(before.enter(Restoring(NOW)), observe_unverified_snapshots(40, inactive_agents=others), NOW).group
    assert (type(launched.state), launched.membership.leaving) == (Launching, (LEAVING_NODE,))
    assert decide_group(before, observe_fetches(IN_PROGRESS, DONE, inactive_agents=others), NOW).group.membership.leaving == (LEAVING_NODE,)
    after = decide_group(before, observe_fetches(DONE, DONE, inactive_agents=others), NOW).group
    assert (after.membership.leaving, after.membership.retired, after.unfetchable_steps) == ((), (LEAVING_NODE,), ())


@pytest.mark.parametrize(("from_peers", "source", "events"), [(False, Source.MEMORY, []), (True, Source.PEER, ["StateUnusable"])])
def test_the_incident_says_whether_other_nodes_had_to_help(from_peers: bool, source: Source, events: list[str]) -> None:
    decision = decide_group(fetching(Source.MEMORY), observe_fetches(DONE, replace(DONE, from_peers=from_peers)), NOW)
    assert (decision.group.history.incidents[0].restored_from, event_reasons(decision)) == (source, events)


def test_a_step_that_fails_costs_no_budget_and_is_not_chosen_again() -> None:
    failed = decide_group(fetching(), observe_fetches(IN_PROGRESS, FAILED), NOW).group
    assert failed.event_log.events[-1].message.endswith("node n1: no replica")
    decision = decide_group(failed, observe_unverified_snapshots(30, 40), NOW)
    assert decision.actions == (LaunchGeneration(NEXT, RestoreOrder(Source.MEMORY, 30, pending=True), 41),)
    (incident,) = decision.group.history.incidents
    assert (incident.restored_from, incident.resumed_step, incident.lost_steps, decision.group.history.failures) == (
        Source.MEMORY,
        30,
        10,
        (),
    )


def test_a_move_whose_step_fails_says_what_it_lost() -> None:
    failed = decide_group(fetching(recovery=None, incidents=()), observe_fetches(IN_PROGRESS, FAILED), NOW).group
    assert (
        decide_group(failed, observe_unverified_snapshots(30, 40), NOW).group.event_log.events[-1].message
        == "Resumed at step 30 from memory. Repeated 10 steps."
    )


def test_an_end_says_so_if_only_the_ranks_before_a_resize_left_a_state() -> None:
    seen = observe(
        *(status(n, fenced_generation=GENERATION, copies=(SnapshotCopy(n, 40, True, 3), SnapshotCopy(2, 40, True, 3))) for n in range(2))
    )
    after = decide_group(group(Saving(NOW - 10, ON_REQUEST), end_request=replace(END_REQUEST, save=True)), seen, NOW).group
    assert "the parts of step 40" in str(after.ending.unsaved)


@pytest.mark.parametrize("lost", [AgentObservation(1, status(1), NOW - 1, died=True), status(1, KILLED, fetch=IN_PROGRESS)])
def test_a_failure_during_a_fetch_is_not_held_against_the_step(lost: Any) -> None:
    decision = decide_group(fetching(), observe(observe_fetches(FAILED).agents[0], lost), NOW)
    assert (event_reasons(decision), decision.group.unfetchable_steps) == (["Failure"], ())
