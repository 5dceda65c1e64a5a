"""Each rule from stopping the ranks to the end of the group: observation -> next stage, actions and reason."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from workers.policy.restart import decide_group

from keepstep.protocol.report import Source
from tests.workers.make import (
    DIED,
    END,
    GENERATION,
    KILLED,
    LATE,
    LEFT_40,
    NOTHING,
    NOW,
    PEER_GONE,
    RAISED,
    SAVE,
    STOP,
    STUCK,
    TERMINATE,
    TRAINS,
    VICTIM,
    ended,
    error,
    found,
    group,
    held,
    idle,
    look,
    rank,
    ranks_seen,
    recovery,
    said,
    short,
    silent,
    spec,
    status,
)
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import CheckpointRecord, GroupPhase, Outcome
from workers.contract.protection import Rollback
from workers.policy.checkpoints.final_checkpoint import FINAL_SAVE_S
from workers.policy.integrity.rollback import abandon_states
from workers.policy.model.actions import LaunchGeneration
from workers.policy.model.causes import FailureCause
from workers.policy.model.checkpoint_actions import CheckpointState
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.model.group_phase import describe_phase
from workers.policy.model.group_state import EndRequest
from workers.policy.model.observation import AGENT_RETURN_S, AgentObservation, GroupObservation


@pytest.mark.parametrize(
    ("seen", "since", "stage", "actions", "reason"),
    [
        pytest.param(ranks_seen(rank(0), ended(1, -9)), NOW - 1, CoordinatorState.STOPPING, STOP, "StoppingRanks", id="one lives"),
        pytest.param(look(status(0), DIED), NOW - 1, CoordinatorState.STOPPING, STOP, "StoppingRanks", id="dead agent awaited"),
        pytest.param(look(status(0), DIED), LATE, CoordinatorState.CLOSING, STOP, "NodeLost", id="dead agent does not return"),
        pytest.param(look(status(0), STUCK), NOW - 1, CoordinatorState.STOPPING, STOP, "StoppingRanks", id="stuck, for now"),
        pytest.param(look(status(0), STUCK), LATE, CoordinatorState.CLOSING, STOP, "ProcessesStuck", id="stuck for good"),
        pytest.param(look(status(0), status(1, stopped=False)), LATE, CoordinatorState.STOPPING, STOP, "StoppingRanks", id="slow survey"),
        pytest.param(idle(ready=False, catalog=()), NOW - 1, CoordinatorState.WARMING, (), "Warming", id="launchers warm up"),
        pytest.param(
            look(status(0, own_snapshots=(held(0, 40),)), status(1, own_snapshots=(held(1, 40),))),
            NOW - 1,
            CoordinatorState.LAUNCHING,
            (LaunchGeneration(GENERATION + 1, RestoreOrder(Source.MEMORY, 40), 41),),
            "Launching",
            id="all stopped",
        ),
    ],
)
def test_stopping(seen: GroupObservation, since: float, stage: CoordinatorState, actions: Any, reason: str) -> None:
    decision = decide_group(group(CoordinatorState.STOPPING, since, recovery=recovery(stopped_at=None)), seen, NOW)
    assert short(decision) == (stage, actions, reason)
    assert decision.look_again_at == NOW + 1


def test_a_lost_node_turns_the_incident_into_a_relaunch() -> None:
    after = decide_group(group(CoordinatorState.STOPPING, LATE, recovery=recovery()), look(status(0), DIED), NOW).group
    assert (after.result.outcome, after.history.incidents[-1].action) == (Outcome.LOST, "relaunch")
    assert "agent on node n1" in after.result.message


def test_when_all_had_stopped_is_kept_for_the_incident() -> None:
    after = decide_group(group(CoordinatorState.STOPPING, recovery=recovery(stopped_at=None)), idle(ready=False), NOW).group
    assert after.recovery is not None
    assert after.recovery.stopped_at == NOW


@pytest.mark.parametrize(
    ("seen", "since", "stage", "actions", "reason", "events"),
    [
        (ranks_seen(ended(0), ended(1)), NOW - 1, CoordinatorState.FINISHING, STOP, "WritingFinalCheckpoint", []),
        (look(*LEFT_40), NOW - 1, CoordinatorState.FINISHING, SAVE, "WritingFinalCheckpoint", []),
        (idle(), NOW - 1, CoordinatorState.CLOSING, STOP, "Completed", []),
        (look(*LEFT_40), NOW - FINAL_SAVE_S - 1, CoordinatorState.CLOSING, STOP, "Completed", ["CheckpointFailed"]),
        (look(*LEFT_40, end_request=END), NOW - 1, CoordinatorState.FINISHING, SAVE, "WritingFinalCheckpoint", []),
    ],
)
def test_finishing(seen: GroupObservation, since: float, stage: CoordinatorState, actions: Any, reason: str, events: list[str]) -> None:
    decision = decide_group(group(CoordinatorState.FINISHING, since), seen, NOW)
    assert short(decision) == (stage, actions, reason)
    assert said(decision) == events
    assert decision.group.result.outcome == (Outcome.SUCCEEDED if stage == CoordinatorState.CLOSING else None)


@pytest.mark.parametrize(
    ("seen", "stage", "actions", "reason"),
    [
        (ranks_seen(rank(0), rank(1), end_request=END), CoordinatorState.ENDING, TERMINATE, "EndRequested"),
        (ranks_seen(ended(0), rank(1), end_request=END), CoordinatorState.ENDING, TERMINATE, "EndRequested"),
        (ranks_seen(rank(0), RAISED, end_request=END), CoordinatorState.ENDING, TERMINATE, "EndRequested"),
        (ranks_seen(ended(0), ended(1), end_request=END), CoordinatorState.FINISHING, STOP, "WritingFinalCheckpoint"),
    ],
)
def test_end_of_a_group_that_trains(seen: GroupObservation, stage: CoordinatorState, actions: Any, reason: str) -> None:
    assert short(decide_group(TRAINS, seen, NOW)) == (stage, actions, reason)


@pytest.mark.parametrize(
    ("seen", "since", "grace_s", "stage", "actions", "reason", "look_again_at"),
    [
        (
            ranks_seen(rank(0, signaled_by_us=True), rank(1, signaled_by_us=True)),
            NOW - 1,
            30,
            CoordinatorState.ENDING,
            TERMINATE,
            "GraceRunning",
            NOW + 1,
        ),
        (
            ranks_seen(rank(0, signaled_by_us=True), rank(1, signaled_by_us=True)),
            NOW - 1,
            1.5,
            CoordinatorState.ENDING,
            TERMINATE,
            "GraceRunning",
            NOW + 0.5,
        ),
        (
            ranks_seen(ended(0, -15, signaled_by_us=True), rank(1, signaled_by_us=True)),
            NOW - 1,
            30,
            CoordinatorState.ENDING,
            TERMINATE,
            "GraceRunning",
            NOW + 1,
        ),
        (
            ranks_seen(rank(0, signaled_by_us=True), rank(1, signaled_by_us=True)),
            NOW - 31,
            30,
            CoordinatorState.CLOSING,
            STOP,
            "Stopped",
            NOW + 1,
        ),
        (
            ranks_seen(ended(0, -15, signaled_by_us=True), ended(1, 0, signaled_by_us=True)),
            NOW - 1,
            30,
            CoordinatorState.CLOSING,
            STOP,
            "Stopped",
            NOW + 1,
        ),
    ],
)
def test_grace(
    seen: GroupObservation, since: float, grace_s: float, stage: CoordinatorState, actions: Any, reason: str, look_again_at: float
) -> None:
    decision = decide_group(group(CoordinatorState.ENDING, since, end_request=EndRequest(since, grace_s)), seen, NOW)
    assert (*short(decision), decision.look_again_at) == (stage, actions, reason, look_again_at)
    assert decision.group.result.outcome == (Outcome.STOPPED if stage == CoordinatorState.CLOSING else None)
    killed = ["sent SIGKILL" in e.message for e in decision.group.event_log.events if e.reason == "Ending" and "grace period" in e.message]
    by_themselves = all(r.ended_at is not None for a in seen.agents if a.status for r in a.status.ranks)
    assert killed == ([] if stage == CoordinatorState.ENDING else [not by_themselves])


@pytest.mark.parametrize(("code", "remark"), [(-9, "died of signal 9"), (3, "exited with code 3"), (-15, None), (0, None)])
def test_the_end_of_the_grace_names_a_rank_that_crashed(code: int, remark: str | None) -> None:
    decision = decide_group(
        group(CoordinatorState.ENDING, NOW - 30, end_request=EndRequest(NOW - 30, 30)), ranks_seen(rank(0), ended(1, code)), NOW
    )
    (message,) = (event.message for event in decision.group.event_log.events if "grace period" in event.message)
    assert message.endswith(f"rank 1, which had {remark}" if remark else "sent SIGKILL")


def test_zero_grace_kills_at_once() -> None:
    """SIGKILL follows SIGTERM at once, regardless of what the ranks are doing."""
    seen = ranks_seen(rank(0), rank(1), end_request=EndRequest(NOW, 0.0))
    first = decide_group(TRAINS, seen, NOW)
    assert (*short(first), first.look_again_at) == (CoordinatorState.ENDING, TERMINATE, "EndRequested", NOW)
    second = decide_group(first.group, seen, NOW)
    assert short(second) == (CoordinatorState.CLOSING, STOP, "Stopped")


KEEP = EndRequest(NOW - 31, 30.0, save=True)
BOTH_ENDED = (ended(0, -15, signaled_by_us=True), ended(1, 0, signaled_by_us=True))
FULL = CheckpointState(last_problem="full")
AT_40 = CheckpointRecord("job-x", 1, GENERATION, 40, "/c/40", 1, 1, 2, NOW, 0.1)


@pytest.mark.parametrize(
    ("before", "seen", "stage", "actions", "reason"),
    [
        pytest.param(
            group(CoordinatorState.ENDING, NOW - 31),
            ranks_seen(rank(0), rank(1)),
            CoordinatorState.SAVING,
            STOP,
            "WritingFinalCheckpoint",
            id="grace",
        ),
        pytest.param(
            group(CoordinatorState.ENDING), ranks_seen(*BOTH_ENDED), CoordinatorState.SAVING, STOP, "WritingFinalCheckpoint", id="all ended"
        ),
        pytest.param(
            group(CoordinatorState.STOPPING, recovery=recovery()),
            look(*LEFT_40),
            CoordinatorState.SAVING,
            SAVE,
            "WritingFinalCheckpoint",
            id="recovers",
        ),
        pytest.param(
            group(CoordinatorState.WARMING), look(*LEFT_40), CoordinatorState.SAVING, SAVE, "WritingFinalCheckpoint", id="agents came back"
        ),
        pytest.param(
            abandon_states(group(CoordinatorState.LOCATING), FailureCause.NON_FINITE, 29, 30),
            idle(),
            CoordinatorState.ENDED,
            (),
            "Stopped",
            id="goes back behind it",
        ),
        pytest.param(
            group(CoordinatorState.WARMING, generation=-1), idle(ready=False), CoordinatorState.ENDED, (), "Stopped", id="nothing ran yet"
        ),
        pytest.param(
            group(CoordinatorState.FINISHING), look(*LEFT_40), CoordinatorState.FINISHING, SAVE, "WritingFinalCheckpoint", id="it succeeds"
        ),
        pytest.param(
            group(CoordinatorState.SAVING), look(*LEFT_40), CoordinatorState.SAVING, SAVE, "WritingFinalCheckpoint", id="it lasts"
        ),
        pytest.param(group(CoordinatorState.SAVING), idle(), CoordinatorState.CLOSING, STOP, "Stopped", id="nothing to save"),
        pytest.param(
            group(CoordinatorState.SAVING),
            look(status(0), DIED),
            CoordinatorState.SAVING,
            STOP,
            "WritingFinalCheckpoint",
            id="an agent is awaited",
        ),
        pytest.param(
            group(CoordinatorState.SAVING, LATE), look(status(0), DIED), CoordinatorState.CLOSING, STOP, "Stopped", id="it does not return"
        ),
        pytest.param(
            group(CoordinatorState.SAVING, NOW - FINAL_SAVE_S - 1), look(*LEFT_40), CoordinatorState.CLOSING, STOP, "Stopped", id="too slow"
        ),
    ],
)
def test_end_with_the_state_saved(before: Group, seen: GroupObservation, stage: CoordinatorState, actions: Any, reason: str) -> None:
    decision = decide_group(replace(before, end_request=KEEP), seen, NOW)
    assert short(decision) == (stage, actions, reason)
    assert decision.group.result.outcome == (Outcome.STOPPED if stage in (CoordinatorState.CLOSING, CoordinatorState.ENDED) else None)


@pytest.mark.parametrize(("checkpoints", "problem"), [((AT_40,), None), ((), "full")])
def test_a_failed_final_checkpoint_is_reported_with_its_cause(checkpoints: tuple[CheckpointRecord, ...], problem: str | None) -> None:
    state = CheckpointState(read_back=AT_40.url, last_problem=problem)
    decision = decide_group(
        group(CoordinatorState.SAVING, end_request=KEEP, checkpoints=checkpoints, checkpointing=state), look(*LEFT_40), NOW
    )
    assert (decision.group.result.outcome, decision.group.result.unsaved) == (Outcome.STOPPED, problem)
    assert said(decision) == (["CheckpointFailed"] if problem else [])


FAILS = decide_group(TRAINS, ranks_seen(rank(0), RAISED), NOW).group


@pytest.mark.parametrize(
    ("before", "seen", "stage", "actions", "unsaved"),
    [
        pytest.param(FAILS, ranks_seen(rank(0), RAISED), CoordinatorState.SAVING, STOP, None, id="ranks end first"),
        pytest.param(FAILS, look(*LEFT_40), CoordinatorState.SAVING, SAVE, None, id="then it saves"),
        pytest.param(FAILS, look(*LEFT_40, end_request=KEEP), CoordinatorState.SAVING, SAVE, None, id="a cancel changes nothing"),
        pytest.param(FAILS, look(*LEFT_40, end_request=END), CoordinatorState.CLOSING, STOP, None, id="a forced cancel skips it"),
        pytest.param(replace(FAILS, checkpointing=FULL), look(*LEFT_40), CoordinatorState.CLOSING, STOP, "full", id="storage fails"),
        pytest.param(
            replace(FAILS, stage_since=NOW - FINAL_SAVE_S - 1),
            look(*LEFT_40),
            CoordinatorState.CLOSING,
            STOP,
            "not written",
            id="storage hangs",
        ),
        pytest.param(
            replace(FAILS, stage_since=LATE),
            look(status(0), STUCK),
            CoordinatorState.CLOSING,
            STOP,
            "processes",
            id="a rank cannot be killed",
        ),
        pytest.param(
            TRAINS.with_progress(reports_steps=False),
            ranks_seen(silent(0), ended(1, 1, reports_steps=False, step=None)),
            CoordinatorState.CLOSING,
            STOP,
            None,
            id="no steps",
        ),
    ],
)
def test_a_failed_group_saves_its_state(
    before: Group, seen: GroupObservation, stage: CoordinatorState, actions: Any, unsaved: str | None
) -> None:
    decision = decide_group(before, seen, NOW)
    after = decision.group
    assert (after.stage, decision.actions, after.result.outcome, after.result.reason) == (stage, actions, Outcome.FAILED, "UserError")
    assert after.result.unsaved is None if unsaved is None else (after.result.unsaved or "").startswith(unsaved)


def test_a_job_that_stops_on_nan_does_not_save_that_state() -> None:
    seen = ranks_seen(rank(0), rank(1, nonfinite=(("loss", 38),), nonfinite_since=38))
    tried = Rollback("non_finite", 1, 2, 20, 38, is_done=True)
    assert short(decide_group(replace(TRAINS, spec=spec(stop_on_nan=True)).with_protection(rollbacks=(tried,)), seen, NOW)) == (
        CoordinatorState.CLOSING,
        STOP,
        "NonFinite",
    )


def test_a_later_request_shortens_and_one_that_saves_nothing_stays() -> None:
    asked = KEEP.merge(60, save=True)
    assert asked == KEEP
    assert asked.merge(5, save=False) == EndRequest(KEEP.at, 5, save=False)
    assert asked.merge(5, save=False).merge(30, save=True) == EndRequest(KEEP.at, 5, save=False)
    cancelled = decide_group(group(CoordinatorState.SAVING, end_request=replace(KEEP, save=False)), idle(), NOW)
    assert (short(cancelled), cancelled.group.result.message) == ((CoordinatorState.CLOSING, STOP, "Stopped"), "ended on request")


CLOSES = group(CoordinatorState.CLOSING, outcome=Outcome.FAILED, reason="UserError", message="rank 1 raised")


@pytest.mark.parametrize(
    ("seen", "stage", "actions", "reason"),
    [
        (ranks_seen(rank(0), RAISED), CoordinatorState.CLOSING, STOP, "StoppingRanks"),
        (ranks_seen(ended(0, -9, signaled_by_us=True), RAISED), CoordinatorState.ENDED, (), "UserError"),
        (look(status(0), DIED), CoordinatorState.ENDED, (), "UserError"),
        (look(status(0), AgentObservation(1, None)), CoordinatorState.ENDED, (), "UserError"),
    ],
)
def test_closing(seen: GroupObservation, stage: CoordinatorState, actions: Any, reason: str) -> None:
    assert short(decide_group(CLOSES, seen, NOW)) == (stage, actions, reason)


def test_the_end_is_when_the_last_rank_ended() -> None:
    after = decide_group(CLOSES, ranks_seen(ended(0, -9, NOW - 50), ended(1, 1, NOW - 60)), NOW).group
    assert (after.result.ended_at, after.result.message, after.event_log.events) == (NOW - 50, "rank 1 raised", CLOSES.event_log.events)


@pytest.mark.parametrize("outcome", list(Outcome))
@pytest.mark.parametrize("seen", [ranks_seen(rank(0), KILLED), idle(end_request=END), idle(catalog=(found(3),)), look(DIED)])
@pytest.mark.parametrize("stage", [CoordinatorState.CLOSING, CoordinatorState.ENDED])
def test_an_outcome_never_changes(stage: CoordinatorState, seen: GroupObservation, outcome: Outcome) -> None:
    before = group(stage, outcome=outcome, reason="Why", message="so it is")
    after = decide_group(before, seen, NOW).group
    assert (after.result.outcome, after.result.reason, after.result.message, after.end_request) == (outcome, "Why", "so it is", None)


def test_nothing_follows_the_end() -> None:
    over = group(CoordinatorState.ENDED, outcome=Outcome.LOST, reason="NodeLost")
    decision = decide_group(over, ranks_seen(rank(0), KILLED, end_request=END), NOW)
    assert (*short(decision), decision.look_again_at) == (CoordinatorState.ENDED, (), "NodeLost", None)


MEMORY = RestoreOrder(Source.MEMORY, 40)
STAGED = RestoreOrder(Source.STORAGE, 30, found(30).url)


@pytest.mark.parametrize(
    ("before", "seen"),
    [
        (group(CoordinatorState.PLACING), look(status(0), AgentObservation(1, None))),
        (group(CoordinatorState.PLACING), idle()),
        (group(CoordinatorState.WARMING), idle(ready=False)),
        (group(CoordinatorState.LOCATING), idle()),
        (group(CoordinatorState.LOCATING), idle(catalog=(found(36, "torn"), found(30)))),
        (group(CoordinatorState.LOCATING), idle(catalog=())),
        (group(CoordinatorState.STAGING, restore=STAGED), idle()),
        (group(CoordinatorState.STAGING, restore=STAGED), idle(staged={found(30).url: None})),
        (group(CoordinatorState.LAUNCHING, generation=4, restore=MEMORY), idle()),
        (TRAINS, ranks_seen(rank(0), rank(1))),
        (TRAINS, ranks_seen(rank(0), KILLED)),
        (TRAINS, ranks_seen(VICTIM, rank(1))),
        (TRAINS, look(status(0, rank(0)), DIED)),
        (TRAINS, ranks_seen(rank(0), rank(1), end_request=END)),
        (TRAINS, ranks_seen(ended(0), ended(1))),
        (group(CoordinatorState.STOPPING, recovery=recovery()), look(status(0), STUCK)),
        (group(CoordinatorState.STOPPING, recovery=recovery()), idle(catalog=(found(30),))),
        (group(CoordinatorState.FINISHING), look(*LEFT_40)),
        (group(CoordinatorState.ENDING, end_request=END), ranks_seen(rank(0, signaled_by_us=True), rank(1, signaled_by_us=True))),
        (CLOSES, ranks_seen(rank(0), RAISED)),
        (CLOSES, idle()),
    ],
)
def test_a_coordinator_that_takes_over_decides_the_same(before: Group, seen: GroupObservation) -> None:
    """It has the state that was kept, before or after the decision, and sees the same: same orders, and nothing is counted twice."""
    first = decide_group(before, seen, NOW)
    assert decide_group(before, seen, NOW) == first
    again = decide_group(first.group, seen, NOW + 0.01)
    assert again.actions == first.actions
    assert again.group.generation.number == first.group.generation.number
    assert (again.group.history.failures, again.group.history.incidents) == (first.group.history.failures, first.group.history.incidents)
    assert again.group.event_log.events == first.group.event_log.events


def test_a_spent_budget_ends_the_group() -> None:
    before = replace(TRAINS, spec=spec(max_infrastructure=0))
    decision = decide_group(before, ranks_seen(rank(0), KILLED), NOW)
    assert short(decision) == (CoordinatorState.SAVING, STOP, "BudgetSpent")
    assert (decision.group.result.outcome, decision.group.history.incidents[-1].action) == (Outcome.LOST, "relaunch")


@pytest.mark.parametrize(("node_lost", "cause"), [(False, "agent_lost"), (True, "node_lost")])
def test_a_lost_agent_is_blamed_not_its_victim(node_lost: bool, cause: str) -> None:
    victim = ended(0, 1, NOW - 0.1, error=error("RuntimeError", PEER_GONE))
    died = AgentObservation(1, status(1, rank(1)), NOW - 0.05, died=True, node_lost=node_lost)
    incident = decide_group(
        group(CoordinatorState.TRAINING, has_progressed=True), look(status(0, victim), died), NOW
    ).group.history.incidents[-1]
    assert (incident.cause, incident.blamed_rank, incident.blamed_node) == (cause, None, "n1")


def test_stuck_processes_do_not_hide_the_outcome() -> None:
    stuck = look(status(0), status(1, rank(1, signaled_by_us=True), stuck_pids=(101,)))
    after = decide_group(group(CoordinatorState.STOPPING, NOW - AGENT_RETURN_S - 1, recovery=recovery()), stuck, NOW).group
    assert decide_group(after, stuck, NOW + AGENT_RETURN_S + 1).group.stage == CoordinatorState.ENDED


def test_grace_lasts_while_an_agent_is_not_heard() -> None:
    seen = look(status(0, ended(0, -15, signaled_by_us=True)), AgentObservation(1, None, NOW - 1))
    assert decide_group(group(CoordinatorState.ENDING, NOW - 1, end_request=END), seen, NOW).group.stage == CoordinatorState.ENDING


def test_repeats_without_a_step_gained_wait_longer_each_time() -> None:
    before, waits = TRAINS, []
    for _ in range(4):
        failed = decide_group(before, ranks_seen(rank(0), KILLED), NOW).group
        stopped = decide_group(failed, idle(), NOW)
        waits.append((stopped.look_again_at or 0) - NOW if stopped.reason == "BackingOff" else 0.0)
        assert stopped.reason in ("BackingOff", "ReadingCatalog")
        before = TRAINS.with_history(failures=failed.history.failures)
    assert waits == [0.0, 1.0, 2.0, 4.0]
    assert decide_group(failed, idle(), NOW + 4.1).reason == "ReadingCatalog"
    assert describe_phase(stopped.group)[0] == GroupPhase.RECOVERING


def test_a_group_does_not_end_while_a_launch_may_still_start_its_ranks() -> None:
    launching = group(CoordinatorState.LAUNCHING, restore=NOTHING)
    unlaunched = [status(index, generation=GENERATION - 1, fenced_generation=GENERATION - 1) for index in (0, 1)]
    closing = decide_group(launching, look(*unlaunched, end_request=replace(END, save=False)), NOW)
    assert short(closing) == (CoordinatorState.CLOSING, STOP, "StoppingRanks")
    fenced = (replace(node, fenced_generation=GENERATION) for node in unlaunched)
    assert decide_group(closing.group, look(*fenced), NOW).group.stage is CoordinatorState.ENDED
