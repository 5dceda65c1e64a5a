"""Each rule while a group trains: rank and agent reports -> next state, actions and reason."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from tests.workers.make import (
    DEAD_AGENT,
    END_REQUEST,
    GENERATION,
    KILLED,
    LOST_AGENT,
    NOW,
    RAISED,
    STARTS,
    STOP,
    TRAINS,
    VICTIM,
    change_group,
    ended,
    event_reasons,
    observe,
    observe_ranks,
    rank,
    recovery,
    silent,
    spec,
    status,
    summarize,
)
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import FailureClass, GroupPhase, RankReport
from workers.policy.machine import decide_group
from workers.policy.model.actions import TakeStacks, UnstageCheckpoints
from workers.policy.model.group import Group, new_group
from workers.policy.model.group_phase import describe_phase
from workers.policy.model.observation import AGENT_LOST_S, AGENT_PAUSED_S, AgentObservation, GroupObservation
from workers.policy.model.states import State, Stopping, Training
from workers.policy.recovery.rank_watch import REAL_CAUSE_S


def observe_silent_agent(seconds: float, **changes: Any) -> GroupObservation:
    return observe(status(0, rank(0)), AgentObservation(1, status(1, rank(1)), NOW - seconds, **changes))


@pytest.mark.parametrize(
    ("seen", "state", "actions", "reason"),
    [
        pytest.param(observe_ranks(rank(0), rank(1)), Training, (), "Training", id="all run"),
        pytest.param(observe_ranks(ended(0), rank(1)), Training, (), "Training", id="one ended with 0, the other runs"),
        pytest.param(observe_ranks(ended(0), ended(1)), Stopping, STOP, "Completed", id="all ended with 0"),
        pytest.param(observe_ranks(rank(0), KILLED), Stopping, STOP, "signal", id="a signal"),
        pytest.param(observe_ranks(ended(0), KILLED), Stopping, STOP, "signal", id="0 and a signal is not a success"),
        pytest.param(observe_ranks(rank(0), RAISED), Stopping, STOP, "UserError", id="an exception of the user's code"),
        pytest.param(observe_ranks(VICTIM, rank(1)), Training, (), "WaitingForCulprit", id="only a consequence yet"),
        pytest.param(observe_ranks(VICTIM, KILLED), Stopping, STOP, "signal", id="consequence and cause"),
        pytest.param(observe(status(0, rank(0)), DEAD_AGENT), Stopping, STOP, "agent_lost", id="an agent died"),
        pytest.param(observe(status(0, rank(0)), status(1, incarnation="new")), Stopping, STOP, "agent_lost", id="an agent was replaced"),
        pytest.param(observe_silent_agent(AGENT_LOST_S - 0.1), Training, (), "Training", id="an agent missed some beats"),
        pytest.param(
            observe_silent_agent(AGENT_LOST_S), Stopping, STOP, "agent_lost", id="an agent missed too many beats, Ray does not know why"
        ),
        pytest.param(observe_silent_agent(6, alive=True), Training, (), "Training", id="an agent that Ray reports alive may pause longer"),
        pytest.param(
            observe_silent_agent(AGENT_PAUSED_S, alive=True),
            Stopping,
            STOP,
            "agent_lost",
            id="an agent that Ray reports alive is silent for too long",
        ),
        pytest.param(observe_silent_agent(0.1, node_lost=True), Stopping, STOP, "node_lost", id="its node has ended, says Ray"),
        pytest.param(
            observe_ranks(rank(0, step_at=NOW - 11), rank(1, step_at=NOW - 11)),
            Training,
            (TakeStacks(NOW),),
            "Examining",
            id="no step for long: evidence first",
        ),
        pytest.param(
            observe(AgentObservation(0, None), AgentObservation(1, None)),
            Training,
            (),
            "Training",
            id="a new coordinator has heard nothing yet",
        ),
        pytest.param(
            observe_ranks(rank(0, signaled_by_us=True, exit_code=1), rank(1)),
            Training,
            (),
            "Training",
            id="ended by our signal",
        ),
    ],
)
def test_training_stops_only_for_success_or_a_failure_with_a_known_cause(
    seen: GroupObservation, state: type[State], actions: Any, reason: str
) -> None:
    assert summarize(decide_group(TRAINS, seen, NOW)) == (state, actions, reason)


@pytest.mark.parametrize(
    ("before", "seen", "look_again_at"),
    [
        (TRAINS, observe_ranks(rank(0), rank(1, step_at=NOW - 1)), NOW - 0.1 + 8.05),
        (TRAINS, observe_ranks(rank(0, step_seconds=4.0), rank(1)), NOW - 0.1 + 12.05),
        (TRAINS.with_progress(reports_steps=False), observe_ranks(silent(0), silent(1)), None),
        (TRAINS, observe_ranks(silent(0, started_at=NOW), silent(1)), NOW + 8.05),
        (TRAINS, observe_ranks(VICTIM, rank(1)), NOW - 0.1 + REAL_CAUSE_S),
        (TRAINS, observe_ranks(rank(0), KILLED), NOW + 1),
        (TRAINS, observe_ranks(rank(0), rank(1), end_request=END_REQUEST), NOW + 30),
        (STARTS, observe_ranks(rank(0, new_step_at=None), rank(1)), NOW - 0.1 + 8.05),
        (STARTS.with_progress(reports_steps=False), observe_ranks(silent(0, started_at=NOW - 0.4), silent(1)), NOW + 0.6),
        (STARTS.with_progress(reports_steps=False), observe_ranks(silent(0)), NOW + 60),
    ],
)
def test_the_next_decision_is_scheduled_for_the_nearest_deadline(
    before: Group, seen: GroupObservation, look_again_at: float | None
) -> None:
    """Stacks are due after a silence of 8 s or three steps, whichever is longer, plus a margin of 0.05 s."""
    assert decide_group(before, seen, NOW).look_again_at == (None if look_again_at is None else pytest.approx(look_again_at, abs=1e-3))


@pytest.mark.parametrize(
    ("seen", "cause", "kind", "blamed_rank", "blamed_node", "action"),
    [
        (observe_ranks(rank(0), KILLED), "signal", FailureClass.INFRASTRUCTURE, 1, "n1", "restart_in_place"),
        (observe_ranks(VICTIM, KILLED), "signal", FailureClass.INFRASTRUCTURE, 1, "n1", "restart_in_place"),
        (observe_ranks(rank(0), RAISED), "exception", FailureClass.USER, 1, "n1", "stop"),
        (observe(status(0, rank(0)), LOST_AGENT), "node_lost", FailureClass.INFRASTRUCTURE, None, "n1", "replace_node"),
        (observe(status(0, rank(0)), DEAD_AGENT), "agent_lost", FailureClass.INFRASTRUCTURE, None, "n1", "restart_in_place"),
    ],
)
def test_an_incident_names_cause_rank_node_and_action(
    seen: GroupObservation, cause: str, kind: FailureClass, blamed_rank: int | None, blamed_node: str, action: str
) -> None:
    after = decide_group(TRAINS, seen, NOW).group
    incident = after.history.incidents[-1]
    assert (incident.cause, incident.kind, incident.blamed_rank, incident.blamed_node) == (cause, kind, blamed_rank, blamed_node)
    assert incident.blamed_node_name == blamed_node
    assert (incident.action, incident.generation, incident.last_step) == (action, GENERATION, 40)
    assert [f.cause for f in after.history.failures] == [cause]


def test_repeated_steps_are_shown_and_may_be_saved() -> None:
    again = change_group(STARTS, restore=RestoreOrder(Source.STORAGE, 20, "/c/20"), best_step=40, recovery=recovery(), started_at=NOW - 99)
    starting = decide_group(again, observe_ranks(rank(0, step=25, new_step_at=None), rank(1, **NOT_RESTORED)), NOW).group
    assert (starting.is_stepping, describe_phase(starting)[1]) == (False, "waiting for the first new step")
    stepping = decide_group(again, observe_ranks(*(rank(n, step=25, new_step_at=None) for n in (0, 1))), NOW).group
    assert (type(stepping.state), stepping.generation.has_progressed, stepping.is_stepping) == (Training, False, True)
    assert describe_phase(stepping) == (GroupPhase.RECOVERING, "repeating steps 21 to 40")
    assert not stepping.with_generation(number=GENERATION + 1).is_stepping


STAGED = {"/c/30": None}
NOT_RESTORED = {"restored_at": None, "step": None, "step_at": None, "new_step_at": None}


@pytest.mark.parametrize(
    ("ranks", "freed"),
    [
        pytest.param((rank(0), rank(1, **NOT_RESTORED)), False, id="one has not restored"),
        pytest.param((rank(0, **NOT_RESTORED), rank(1, **NOT_RESTORED)), False, id="none has restored"),
        pytest.param((rank(0),), False, id="one is not heard of"),
        pytest.param((rank(0), rank(1, **NOT_RESTORED | {"restored_at": NOW - 1})), True, id="all have restored, one without a new step"),
        pytest.param((rank(0), rank(1, **NOT_RESTORED | {"first_step_at": NOW - 1})), True, id="one trains without restoring"),
        pytest.param((rank(0), ended(1, **NOT_RESTORED)), True, id="one has ended"),
    ],
)
def test_a_staged_checkpoint_stays_until_all_ranks_have_restored(ranks: tuple[RankReport, ...], freed: bool) -> None:
    seen = observe(*(status(r.node_index, r, staged=STAGED) for r in ranks))
    for before in (TRAINS, STARTS):
        assert (UnstageCheckpoints() in decide_group(before, seen, NOW).actions) is freed


def test_a_later_attempt_expects_steps_where_an_earlier_one_reported_them() -> None:
    """A script that needs long before keepstep.start() has not trained yet, and one that hangs there is found."""
    launched = observe_ranks(silent(0), silent(1))
    for prior, training in ((40, False), (None, True)):
        before = change_group(
            new_group(spec(prior_best_step=prior), NOW),
            state=Training(NOW),
            generation=GENERATION,
            incarnations=STARTS.incarnations,
        )
        decision = decide_group(before, launched, NOW)
        assert decision.group.generation.has_progressed is training
        assert (decision.look_again_at is not None) is (not training)


def test_a_consequence_is_not_judged_before_the_other_node_has_answered() -> None:
    """If a node loses power, its neighbors fail first. Ray reports the node only then."""
    failed_at = NOW - 0.1
    quiet = AgentObservation(1, status(1, rank(1)), heard_at=failed_at - 0.2)
    seen = observe(status(0, VICTIM), quiet)
    waits = decide_group(TRAINS, seen, failed_at + REAL_CAUSE_S + 0.2)
    assert (waits.reason, waits.look_again_at) == ("WaitingForCulprit", pytest.approx(failed_at + AGENT_LOST_S))
    answered = observe(status(0, VICTIM), replace(quiet, heard_at=failed_at + 0.1))
    assert decide_group(TRAINS, answered, failed_at + REAL_CAUSE_S + 0.2).group.history.incidents[-1].cause == "exception"
    lost = observe(status(0, VICTIM), replace(quiet, node_lost=True))
    assert decide_group(TRAINS, lost, failed_at + REAL_CAUSE_S + 0.2).group.history.incidents[-1].cause == "node_lost"
    assert decide_group(TRAINS, seen, failed_at + AGENT_LOST_S).group.history.incidents[-1].cause == "exception"


def test_first_new_step_ends_the_recovery() -> None:
    ranks = [rank(n, started_at=NOW - 0.7, restored_at=NOW - 0.6, new_step_at=NOW - 0.5) for n in (0, 1)]
    open_one = recovery(restored_from=Source.MEMORY, lost_steps=0)
    older = replace(open_one.incident, generation=GENERATION - 2)
    before = change_group(STARTS, started_at=NOW - 99, recovery=open_one, incidents=(older, open_one.incident))
    decision = decide_group(before, observe_ranks(*ranks), NOW)
    assert [i.generation for i in decision.group.history.incidents] == [GENERATION - 2, GENERATION - 1]
    assert (decision.reason, decision.group.recovery, event_reasons(decision)) == ("Training", None, ["Recovered"])
    assert decision.group.history.incidents[-1].recovery_seconds == pytest.approx(0.5)
    assert decision.group.event_log.events[-1].message.endswith("after 500 ms. Repeated 0 steps.")
    warned = decide_group(before.with_event(NOW - 9, EventReason.STATE_NOT_SAVED, "an average"), observe_ranks(*ranks), NOW)
    assert warned.group.event_log.events[-1].message.endswith("The resume may be wrong: see StateNotSaved.")


def test_a_finished_job_that_reported_no_step_has_still_run() -> None:
    before = STARTS.with_progress(reports_steps=False, best_step=None)
    ranks = [replace(silent(n), exit_code=0, ended_at=NOW) for n in (0, 1)]
    decision = decide_group(before, observe_ranks(*ranks), NOW)
    assert summarize(decision) == (Stopping, STOP, "Completed")
    assert decision.group.started_at == NOW
