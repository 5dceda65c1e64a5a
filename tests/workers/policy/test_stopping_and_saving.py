"""Each rule from stopping the ranks to the end of the group: observation -> next state, actions and reason."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import Source
from tests.workers.make import (
    BOTH_STOPPED_AT_40,
    DEAD_AGENT,
    END_REQUEST,
    GENERATION,
    KILLED,
    NO_RESTORE,
    NOW,
    OVERDUE_SINCE,
    RAISED,
    SAVE,
    STOP,
    STORAGE_30,
    STUCK,
    TERMINATE,
    TRAINS,
    VICTIM,
    catalog_entry,
    ended,
    event_reasons,
    group,
    idle,
    observe,
    observe_ranks,
    outcome_of,
    rank,
    recovery,
    silent,
    spec,
    state_actions_reason,
    status,
    stored_snapshot,
    summarize,
)
from workers.contract.agent_messages import RestoreOrder
from workers.contract.group_spec import EndOrder
from workers.contract.messages import CheckpointRecord, GroupPhase, Outcome, RankReport
from workers.contract.protection import Rollback
from workers.coordinator.decision_loop import CoordinatorCore
from workers.policy import machine
from workers.policy.endings import ON_REQUEST, SUCCESS
from workers.policy.final_checkpoint import SAVE_STALL_S
from workers.policy.final_checkpoint import STUCK as DID_NOT_STOP
from workers.policy.integrity.rollback import abandon_states
from workers.policy.machine import decide_group
from workers.policy.model.actions import CheckpointSaved, CheckpointVerified, LaunchGeneration, VerifyCheckpoint
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.group_phase import describe_phase
from workers.policy.model.group_state import EndRequest
from workers.policy.model.observation import AgentObservation, GroupObservation
from workers.policy.model.states import Ended, Ending, Gathering, Launching, Need, Restoring, Saving, State, Stopping, Terminating

LONG_DEAD_AGENT = replace(DEAD_AGENT, missing_since=OVERDUE_SINCE)
UNKILLABLE = replace(STUCK, stopped=True, fenced_generation=GENERATION)
SLOW = observe(status(0), status(1, stopped=False))
LAUNCH = (LaunchGeneration(GENERATION + 1, RestoreOrder(Source.MEMORY, 40), 41),)


@pytest.mark.parametrize(
    ("seen", "since", "state", "actions", "reason"),
    [
        pytest.param(observe_ranks(rank(0), ended(1, -9)), NOW - 1, Stopping, STOP, "StoppingRanks", id="one lives"),
        pytest.param(observe(status(0), DEAD_AGENT), NOW - 1, Stopping, STOP, "StoppingRanks", id="dead agent awaited"),
        pytest.param(observe(status(0), DEAD_AGENT), OVERDUE_SINCE, Stopping, STOP, "StoppingRanks", id="an agent dies late in the stop"),
        pytest.param(observe(status(0), LONG_DEAD_AGENT), OVERDUE_SINCE, Ended, (), "NodeLost", id="dead agent does not return"),
        pytest.param(observe(status(0), UNKILLABLE), NOW - 1, Gathering, STOP, "WaitingForProcesses", id="a process survives SIGKILL"),
        pytest.param(SLOW, OVERDUE_SINCE, Stopping, STOP, "StoppingRanks", id="a node is slow to confirm its stop"),
        pytest.param(idle(ready=False, catalog=()), NOW - 1, Gathering, (), "WaitingForLaunchers", id="launchers warm up"),
        pytest.param(observe(*BOTH_STOPPED_AT_40), NOW - 1, Launching, LAUNCH, "Launching", id="all stopped"),
    ],
)
def test_a_restart_waits_until_all_nodes_have_stopped(
    seen: GroupObservation, since: float, state: type[State], actions: Any, reason: str
) -> None:
    decision = decide_group(group(Stopping(since), recovery=recovery(stopped_at=None)), seen, NOW)
    assert state_actions_reason(decision) == (state, actions, reason)
    assert decision.look_again_at == (None if state is Ended else NOW + 1)


@pytest.mark.parametrize(
    ("seen", "since", "state", "actions", "reason", "events"),
    [
        pytest.param(observe_ranks(ended(0), ended(1)), NOW - 1, Saving, STOP, "WritingFinalCheckpoint", [], id="nodes are not fenced yet"),
        pytest.param(observe(*BOTH_STOPPED_AT_40), NOW - 1, Saving, SAVE, "WritingFinalCheckpoint", [], id="it saves"),
        pytest.param(idle(), NOW - 1, Ended, (), "Completed", [], id="nothing to save"),
        pytest.param(
            observe(*BOTH_STOPPED_AT_40), NOW - SAVE_STALL_S - 1, Ended, (), "Completed", ["CheckpointFailed"], id="the save stalls"
        ),
        pytest.param(
            observe(*BOTH_STOPPED_AT_40, end_request=END_REQUEST),
            NOW - 1,
            Saving,
            SAVE,
            "WritingFinalCheckpoint",
            [],
            id="a cancel changes nothing",
        ),
    ],
)
def test_a_success_stands_whatever_happens_to_its_save(
    seen: GroupObservation, since: float, state: type[State], actions: Any, reason: str, events: list[str]
) -> None:
    decision = decide_group(group(Saving(since, SUCCESS)), seen, NOW)
    assert state_actions_reason(decision) == (state, actions, reason)
    assert event_reasons(decision) == events
    assert outcome_of(decision.group) is Outcome.SUCCEEDED


@pytest.mark.parametrize(
    ("seen", "state", "actions", "reason"),
    [
        (observe_ranks(rank(0), rank(1), end_request=END_REQUEST), Terminating, TERMINATE, "GraceRunning"),
        (observe_ranks(ended(0), rank(1), end_request=END_REQUEST), Terminating, TERMINATE, "GraceRunning"),
        (observe_ranks(rank(0), RAISED, end_request=END_REQUEST), Terminating, TERMINATE, "GraceRunning"),
        (observe_ranks(ended(0), ended(1), end_request=END_REQUEST), Stopping, STOP, "Completed"),
    ],
)
def test_an_end_request_starts_the_grace_period_unless_all_ranks_have_finished(
    seen: GroupObservation, state: type[State], actions: Any, reason: str
) -> None:
    assert summarize(decide_group(TRAINS, seen, NOW)) == (state, actions, reason)


@pytest.mark.parametrize(
    ("seen", "since", "grace_s", "state", "actions", "reason", "look_again_at"),
    [
        pytest.param(
            observe_ranks(rank(0, signaled_by_us=True), rank(1, signaled_by_us=True)),
            NOW - 1,
            30,
            Terminating,
            TERMINATE,
            "GraceRunning",
            NOW + 1,
            id="ranks still run",
        ),
        pytest.param(
            observe_ranks(rank(0, signaled_by_us=True), rank(1, signaled_by_us=True)),
            NOW - 1,
            1.5,
            Terminating,
            TERMINATE,
            "GraceRunning",
            NOW + 0.5,
            id="the grace period ends soon",
        ),
        pytest.param(
            observe_ranks(ended(0, -15, signaled_by_us=True), rank(1, signaled_by_us=True)),
            NOW - 1,
            30,
            Terminating,
            TERMINATE,
            "GraceRunning",
            NOW + 1,
            id="one has exited",
        ),
        pytest.param(
            observe_ranks(rank(0, signaled_by_us=True), rank(1, signaled_by_us=True)),
            NOW - 31,
            30,
            Stopping,
            STOP,
            "StoppingRanks",
            NOW + 1,
            id="the grace period is over",
        ),
        pytest.param(
            observe_ranks(ended(0, -15, signaled_by_us=True), ended(1, 0, signaled_by_us=True)),
            NOW - 1,
            30,
            Stopping,
            STOP,
            "StoppingRanks",
            NOW + 1,
            id="all have exited",
        ),
    ],
)
def test_ranks_get_sigkill_only_after_the_grace_period(
    seen: GroupObservation, since: float, grace_s: float, state: type[State], actions: Any, reason: str, look_again_at: float
) -> None:
    decision = decide_group(group(Terminating(since), end_request=EndRequest(since, grace_s)), seen, NOW)
    assert (*state_actions_reason(decision), decision.look_again_at) == (state, actions, reason, look_again_at)
    assert outcome_of(decision.group) == (Outcome.STOPPED if state is Stopping else None)
    killed = [
        "sent SIGKILL" in e.message for e in decision.group.event_log.events if e.reason == "Stopping" and "grace period" in e.message
    ]
    by_themselves = all(r.ended_at is not None for a in seen.agents if a.status for r in a.status.ranks)
    assert killed == ([] if state is Terminating or by_themselves else [True])


@pytest.mark.parametrize(("code", "remark"), [(-9, "died of signal 9"), (3, "exited with code 3"), (-15, None), (0, None)])
def test_the_end_of_the_grace_names_a_rank_that_crashed(code: int, remark: str | None) -> None:
    decision = decide_group(group(Terminating(NOW - 30), end_request=EndRequest(NOW - 30, 30)), observe_ranks(rank(0), ended(1, code)), NOW)
    (message,) = (event.message for event in decision.group.event_log.events if "grace period" in event.message)
    assert message.endswith(f"rank 1, which had {remark}" if remark else "sent SIGKILL")


def test_zero_grace_kills_at_once() -> None:
    seen = observe_ranks(rank(0), rank(1), end_request=EndRequest(NOW, 0.0))
    first = decide_group(TRAINS, seen, NOW)
    assert (first.actions, first.look_again_at) == (TERMINATE, NOW)
    assert summarize(decide_group(first.group, seen, NOW)) == (Stopping, STOP, "Cancelled")


END_WITH_SAVE = EndRequest(NOW - 31, 30.0, save=True)
BOTH_ENDED = (ended(0, -15, signaled_by_us=True), ended(1, 0, signaled_by_us=True))

AT_40 = CheckpointRecord("job-x", 1, GENERATION, 40, "/c/40", 1, 1, 2, NOW, 0.1)


@pytest.mark.parametrize(
    ("before", "seen", "state", "actions", "reason"),
    [
        pytest.param(
            group(Terminating(NOW - 31)),
            observe_ranks(rank(0), rank(1)),
            Stopping,
            STOP,
            "StoppingRanks",
            id="the grace period is over",
        ),
        pytest.param(group(Terminating(NOW - 10)), observe_ranks(*BOTH_ENDED), Stopping, STOP, "StoppingRanks", id="all ended"),
        pytest.param(
            group(Stopping(NOW - 10), recovery=recovery()),
            observe(*BOTH_STOPPED_AT_40),
            Saving,
            SAVE,
            "WritingFinalCheckpoint",
            id="during a recovery",
        ),
        pytest.param(
            group(Gathering(NOW - 10, Need.LAUNCHERS)),
            observe(*BOTH_STOPPED_AT_40),
            Saving,
            SAVE,
            "WritingFinalCheckpoint",
            id="agents came back",
        ),
        pytest.param(
            abandon_states(group(Restoring(NOW - 10)), FailureCause.NON_FINITE, 29, 30),
            idle(),
            Ended,
            (),
            "Cancelled",
            id="a rollback has abandoned the state",
        ),
        pytest.param(
            group(Gathering(NOW - 10, Need.LAUNCHERS), generation=-1), idle(ready=False), Ended, (), "Cancelled", id="nothing ran yet"
        ),
        pytest.param(
            group(Saving(NOW - 10, SUCCESS)),
            observe(*BOTH_STOPPED_AT_40),
            Saving,
            SAVE,
            "WritingFinalCheckpoint",
            id="the job is already saving after its success",
        ),
        pytest.param(
            group(Saving(NOW - 10, ON_REQUEST)),
            observe(*BOTH_STOPPED_AT_40),
            Saving,
            SAVE,
            "WritingFinalCheckpoint",
            id="the save is under way",
        ),
        pytest.param(group(Saving(NOW - 10, ON_REQUEST)), idle(), Ended, (), "Cancelled", id="nothing to save"),
        pytest.param(
            group(Saving(NOW - 10, ON_REQUEST)),
            observe(status(0), DEAD_AGENT),
            Saving,
            STOP,
            "WritingFinalCheckpoint",
            id="an agent is awaited",
        ),
        pytest.param(
            group(Saving(OVERDUE_SINCE, ON_REQUEST)),
            observe(status(0), LONG_DEAD_AGENT),
            Ended,
            (),
            "Cancelled",
            id="a dead agent does not return",
        ),
        pytest.param(
            group(Saving(NOW - SAVE_STALL_S - 1, ON_REQUEST)), observe(*BOTH_STOPPED_AT_40), Ended, (), "Cancelled", id="the save stalls"
        ),
    ],
)
def test_an_end_request_that_saves_stops_the_ranks_and_saves_what_it_can(
    before: Group, seen: GroupObservation, state: type[State], actions: Any, reason: str
) -> None:
    decision = decide_group(replace(before, end_request=END_WITH_SAVE), seen, NOW)
    assert state_actions_reason(decision) == (state, actions, reason)
    assert outcome_of(decision.group) is (Outcome.SUCCEEDED if before.is_finishing else Outcome.STOPPED)
    assert decision.group.ending.save is (state is not Ended)


STOPPING_AFTER_ERROR = decide_group(TRAINS, observe_ranks(rank(0), RAISED), NOW).group
SAVING_AFTER_ERROR = decide_group(STOPPING_AFTER_ERROR, observe(*BOTH_STOPPED_AT_40), NOW).group


@pytest.mark.parametrize(
    ("before", "seen", "state", "actions", "unsaved"),
    [
        pytest.param(STOPPING_AFTER_ERROR, observe_ranks(rank(0), RAISED), Stopping, STOP, None, id="ranks end first"),
        pytest.param(STOPPING_AFTER_ERROR, observe(*BOTH_STOPPED_AT_40), Saving, SAVE, None, id="it saves once the ranks have ended"),
        pytest.param(
            STOPPING_AFTER_ERROR, observe(*BOTH_STOPPED_AT_40, end_request=END_WITH_SAVE), Saving, SAVE, None, id="a cancel changes nothing"
        ),
        pytest.param(
            STOPPING_AFTER_ERROR,
            observe(*BOTH_STOPPED_AT_40, end_request=END_REQUEST),
            Ended,
            (),
            None,
            id="a forced cancel skips the save",
        ),
        pytest.param(SAVING_AFTER_ERROR.with_state(problem="full"), observe(*BOTH_STOPPED_AT_40), Ended, (), "full", id="storage fails"),
        pytest.param(
            SAVING_AFTER_ERROR.with_state(since=NOW - SAVE_STALL_S - 1),
            observe(*BOTH_STOPPED_AT_40),
            Ended,
            (),
            "it made no progress",
            id="storage hangs",
        ),
        pytest.param(
            STOPPING_AFTER_ERROR,
            observe(BOTH_STOPPED_AT_40[0], replace(UNKILLABLE, own_snapshots=(stored_snapshot(1, 40),))),
            Saving,
            SAVE,
            None,
            id="a rank cannot be killed",
        ),
        pytest.param(
            SAVING_AFTER_ERROR.with_state(since=OVERDUE_SINCE),
            observe(status(0), STUCK),
            Ended,
            (),
            DID_NOT_STOP,
            id="a node does not stop",
        ),
        pytest.param(
            TRAINS.with_progress(reports_steps=False),
            observe_ranks(silent(0), ended(1, 1, reports_steps=False, step=None)),
            Stopping,
            STOP,
            None,
            id="no steps",
        ),
    ],
)
def test_a_failed_group_saves_its_state(
    before: Group, seen: GroupObservation, state: type[State], actions: Any, unsaved: str | None
) -> None:
    decision = decide_group(before, seen, NOW)
    after = decision.group
    assert (type(after.state), decision.actions, after.ending.outcome, after.ending.reason) == (state, actions, Outcome.FAILED, "UserError")
    assert after.ending.unsaved is None if unsaved is None else (after.ending.unsaved or "").startswith(unsaved)


def test_a_job_that_stops_on_nan_does_not_save_that_state() -> None:
    seen = observe_ranks(rank(0), rank(1, nonfinite=(("loss", 38),), nonfinite_since=38))
    tried = Rollback("non_finite", 1, 2, 20, 38, is_done=True)
    failed = decide_group(replace(TRAINS, spec=spec(stop_on_nan=True)).with_protection(rollbacks=(tried,)), seen, NOW)
    assert summarize(failed) == (Stopping, STOP, "NonFinite")
    assert state_actions_reason(decide_group(failed.group, observe(*BOTH_STOPPED_AT_40), NOW)) == (Ended, (), "NonFinite")


def test_a_later_end_request_can_only_shorten_the_grace_period_or_drop_the_save() -> None:
    asked = END_WITH_SAVE.merge(EndOrder(60, save=True))
    assert asked == END_WITH_SAVE
    assert asked.merge(EndOrder(5, save=False)) == EndRequest(END_WITH_SAVE.at, 5, save=False)
    assert asked.merge(EndOrder(5, save=False)).merge(EndOrder(30, save=True)) == EndRequest(END_WITH_SAVE.at, 5, save=False)
    cancelled = decide_group(group(Saving(NOW - 10, ON_REQUEST), end_request=replace(END_WITH_SAVE, save=False)), idle(), NOW)
    assert (state_actions_reason(cancelled), cancelled.group.ending.message) == ((Ended, (), "Cancelled"), "ended on request")


def fenced(*ranks: RankReport) -> GroupObservation:
    return observe(*(status(report.node_index, report, fenced_generation=GENERATION) for report in ranks))


STOPPING_WITHOUT_SAVE = group(Stopping(NOW - 10, Ending(Outcome.FAILED, Reason.USER_ERROR, "rank 1 raised", save=False)))


@pytest.mark.parametrize(
    ("seen", "state", "actions", "reason"),
    [
        pytest.param(observe_ranks(rank(0), RAISED), Stopping, STOP, "StoppingRanks", id="a rank still runs"),
        pytest.param(fenced(ended(0, -9, signaled_by_us=True), RAISED), Ended, (), "UserError", id="all are fenced"),
        pytest.param(observe(status(0), DEAD_AGENT), Ended, (), "UserError", id="an agent has died"),
        pytest.param(observe(status(0), AgentObservation(1, None)), Ended, (), "UserError", id="an agent has never answered"),
    ],
)
def test_an_ending_waits_only_for_nodes_that_respond(seen: GroupObservation, state: type[State], actions: Any, reason: str) -> None:
    assert state_actions_reason(decide_group(STOPPING_WITHOUT_SAVE, seen, NOW)) == (state, actions, reason)


def test_the_end_is_when_the_last_rank_ended() -> None:
    after = decide_group(STOPPING_WITHOUT_SAVE, fenced(ended(0, -9, NOW - 50), ended(1, 1, NOW - 60)), NOW).group
    assert (after.ending.ended_at, after.ending.message, after.event_log.events) == (
        NOW - 50,
        "rank 1 raised",
        STOPPING_WITHOUT_SAVE.event_log.events,
    )


@pytest.mark.parametrize("outcome", list(Outcome))
@pytest.mark.parametrize(
    "seen", [observe_ranks(rank(0), KILLED), idle(end_request=END_REQUEST), idle(catalog=(catalog_entry(3),)), observe(DEAD_AGENT)]
)
@pytest.mark.parametrize("state", [Stopping, Saving, Ended])
def test_an_outcome_never_changes(state: type[State], seen: GroupObservation, outcome: Outcome) -> None:
    before = group(state(NOW - 10, Ending(outcome, Reason.BUDGET_SPENT, "so it is", save=False)))
    after = decide_group(before, seen, NOW).group
    assert (after.ending.outcome, after.ending.reason, after.ending.message) == (outcome, "BudgetSpent", "so it is")


def test_nothing_follows_the_end() -> None:
    over = group(Ended(NOW - 10, Ending(Outcome.LOST, Reason.NODE_LOST, "", save=False)))
    decision = decide_group(over, observe_ranks(rank(0), KILLED, end_request=END_REQUEST), NOW)
    assert (*state_actions_reason(decision), decision.look_again_at) == (Ended, (), "NodeLost", None)
    assert decision.group.end_request is None


MEMORY = RestoreOrder(Source.MEMORY, 40)


@pytest.mark.parametrize(
    ("before", "seen"),
    [
        (group(Gathering(NOW - 10)), observe(status(0), AgentObservation(1, None))),
        (group(Gathering(NOW - 10)), idle()),
        (group(Gathering(NOW - 10, Need.LAUNCHERS)), idle(ready=False)),
        (group(Restoring(NOW - 10)), idle()),
        (group(Restoring(NOW - 10)), idle(catalog=(catalog_entry(36, "torn"), catalog_entry(30)))),
        (group(Restoring(NOW - 10)), idle(catalog=())),
        (group(Restoring(NOW - 10, STORAGE_30)), idle()),
        (group(Restoring(NOW - 10, STORAGE_30)), idle(staged={catalog_entry(30).url: None})),
        (group(Launching(NOW - 10), generation=4, restore=MEMORY), idle()),
        (TRAINS, observe_ranks(rank(0), rank(1))),
        (TRAINS, observe_ranks(rank(0), KILLED)),
        (TRAINS, observe_ranks(VICTIM, rank(1))),
        (TRAINS, observe(status(0, rank(0)), DEAD_AGENT)),
        (TRAINS, observe_ranks(rank(0), rank(1), end_request=END_REQUEST)),
        (TRAINS, observe_ranks(ended(0), ended(1))),
        (group(Stopping(NOW - 10), recovery=recovery()), observe(status(0), STUCK)),
        (group(Stopping(NOW - 10), recovery=recovery()), idle(catalog=(catalog_entry(30),))),
        (group(Saving(NOW - 10, SUCCESS)), observe(*BOTH_STOPPED_AT_40)),
        (group(Terminating(NOW - 10), end_request=END_REQUEST), observe_ranks(rank(0, signaled_by_us=True), rank(1, signaled_by_us=True))),
        (STOPPING_WITHOUT_SAVE, observe_ranks(rank(0), RAISED)),
        (STOPPING_WITHOUT_SAVE, idle()),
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


def test_grace_lasts_while_an_agent_is_not_heard() -> None:
    seen = observe(status(0, ended(0, -15, signaled_by_us=True)), AgentObservation(1, None, NOW - 1))
    assert type(decide_group(group(Terminating(NOW - 1), end_request=END_REQUEST), seen, NOW).group.state) is Terminating


def test_a_rank_that_is_not_heard_has_not_exited_within_the_grace_period() -> None:
    seen = observe(status(0, ended(0, -15, signaled_by_us=True)), AgentObservation(1, None, NOW - 1))
    after = decide_group(group(Terminating(NOW - 31), end_request=END_REQUEST), seen, NOW).group
    assert after.event_log.events[0].message.endswith("sent SIGKILL")


def test_repeats_without_a_step_gained_wait_longer_each_time() -> None:
    before, waits = TRAINS, []
    for _ in range(4):
        failed = decide_group(before, observe_ranks(rank(0), KILLED), NOW).group
        stopped = decide_group(failed, idle(), NOW)
        waits.append((stopped.look_again_at or 0) - NOW if stopped.reason == "WaitingForBackoff" else 0.0)
        assert stopped.reason in ("WaitingForBackoff", "ReadingCatalog")
        before = TRAINS.with_history(failures=failed.history.failures)
    assert waits == [0.0, 1.0, 2.0, 4.0]
    assert decide_group(failed, idle(), NOW + 4.1).reason == "ReadingCatalog"
    assert describe_phase(stopped.group)[0] == GroupPhase.RECOVERING


def test_a_group_does_not_end_while_a_launch_may_still_start_its_ranks() -> None:
    launching = group(Launching(NOW - 10), restore=NO_RESTORE)
    unlaunched = [status(index, generation=GENERATION - 1, fenced_generation=GENERATION - 1) for index in (0, 1)]
    closing = decide_group(launching, observe(*unlaunched, end_request=replace(END_REQUEST, save=False)), NOW)
    assert state_actions_reason(closing) == (Stopping, STOP, "StoppingRanks")
    confirmed = (replace(node, fenced_generation=GENERATION) for node in unlaunched)
    assert type(decide_group(closing.group, observe(*confirmed), NOW).group.state) is Ended


def test_only_the_machine_changes_the_state() -> None:
    workers = Path(machine.__file__).parents[1]
    callers = [path.name for path in workers.rglob("*.py") if ".enter(" in path.read_text()]
    assert callers == ["machine.py"]


def test_an_ending_stops_the_ranks_then_saves_then_ends() -> None:
    stopping = decide_group(TRAINS, observe_ranks(rank(0), RAISED), NOW)
    assert state_actions_reason(stopping) == (Stopping, STOP, "StoppingRanks")
    saving = decide_group(stopping.group, observe(*BOTH_STOPPED_AT_40), NOW)
    assert state_actions_reason(saving) == (Saving, SAVE, "WritingFinalCheckpoint")
    results = (CheckpointSaved(AT_40), CheckpointVerified(VerifyCheckpoint(AT_40.url), None, 0.1))
    assert state_actions_reason(decide_group(saving.group, observe(*BOTH_STOPPED_AT_40, task_results=results), NOW)) == (
        Ended,
        (),
        "UserError",
    )


@pytest.mark.parametrize(("state", "reported"), [(Stopping, (None, "")), (Saving, (None, "")), (Ended, (Outcome.STOPPED, "Cancelled"))])
def test_the_server_hears_of_an_outcome_only_at_the_end(state: type[Stopping | Saving | Ended], reported: tuple[Any, ...]) -> None:
    core = CoordinatorCore(spec(), 1, NOW)
    core.group = group(state(NOW, ON_REQUEST))
    report = core.report(idle(), NOW)
    assert (report.outcome, report.reason) == reported
