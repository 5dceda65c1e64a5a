"""Each rule on the way to a launch: agent reports -> next state, actions and reason."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import Source
from tests.workers.make import (
    END_REQUEST,
    GENERATION,
    MEMORY_40,
    NEXT,
    NO_RESTORE,
    NOW,
    STOP,
    STORAGE_30,
    catalog_entry,
    event_reasons,
    group,
    idle,
    launch,
    observe,
    rank,
    recovery,
    spec,
    state_actions_reason,
    status,
    stored_snapshot,
)
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import Outcome
from workers.policy.machine import decide_group
from workers.policy.model.actions import LaunchGeneration, ReadCatalog, StopRanks
from workers.policy.model.group import Group, new_group
from workers.policy.model.observation import AGENT_LOST_S, AGENT_RETURN_S, AgentObservation, GroupObservation
from workers.policy.model.states import Ended, Gathering, Launching, Need, Restoring, State, Stopping, Training
from workers.policy.recovery.on_failure import LAUNCH_S
from workers.policy.recovery.readiness import PLACING_S

SILENT = AgentObservation(1, None, NOW - 10)
DIED = AgentObservation(1, status(1), NOW - 0.1, died=True)
LEFT = AgentObservation(1, status(1), NOW - 0.1, died=True, node_lost=True)


PLACING, WARMING, LOCATING = Gathering(NOW - 10), Gathering(NOW - 10, Need.LAUNCHERS), Restoring(NOW - 10)
STAGING, STOPPING = Restoring(NOW - 10, STORAGE_30), Stopping(NOW - 10)


def warming(since: float = NOW - 10, **changes: Any) -> Group:
    return group(Gathering(since, Need.LAUNCHERS), **changes)


@pytest.mark.parametrize(
    ("before", "seen", "state", "actions", "reason", "look_again_at"),
    [
        pytest.param(
            group(Gathering(NOW - 10)),
            observe(status(0), SILENT),
            Gathering,
            (),
            "WaitingForAgents",
            NOW + 1,
            id="one silent",
        ),
        pytest.param(
            group(Gathering(NOW - PLACING_S - 1), generation=-1),
            observe(status(0), SILENT),
            Ended,
            (),
            "CannotStart",
            None,
            id="too long silent",
        ),
        pytest.param(group(Gathering(NOW - 10)), idle(ready=False), Gathering, (), "WaitingForLaunchers", NOW + 1, id="both answer"),
        pytest.param(
            group(Gathering(NOW - 10)),
            idle(),
            Restoring,
            (ReadCatalog(NOW),),
            "ReadingCatalog",
            NOW + 1,
            id="both answer and are warm",
        ),
        pytest.param(
            warming(), observe(status(0), status(1, ready=False)), Gathering, (), "WaitingForLaunchers", NOW + 1, id="one is not warm"
        ),
        pytest.param(warming(), observe(status(0), DIED), Gathering, (), "WaitingForLaunchers", NOW + 1, id="a dead agent is awaited"),
        pytest.param(
            warming(NOW - AGENT_RETURN_S - 1),
            observe(status(0), replace(DIED, missing_since=NOW - AGENT_RETURN_S - 1)),
            Ended,
            (),
            "NodeLost",
            None,
            id="a dead agent does not return",
        ),
        pytest.param(
            warming(NOW - 601),
            observe(status(0), status(1, ready=False)),
            Ended,
            (),
            "CannotStart",
            None,
            id="a launcher never gets ready",
        ),
        pytest.param(warming(), observe(status(0), SILENT), Gathering, (), "WaitingForAgents", NOW + 1, id="an agent has not answered yet"),
        pytest.param(
            group(Restoring(NOW - 10)),
            observe(status(0), status(1, stopped=False)),
            Restoring,
            STOP,
            "StoppingRanks",
            NOW + 1,
            id="one still runs",
        ),
    ],
)
def test_a_start_waits_for_agents_and_launchers(
    before: Group, seen: GroupObservation, state: type[State], actions: Any, reason: str, look_again_at: float
) -> None:
    decision = decide_group(before, seen, NOW)
    assert (*state_actions_reason(decision), decision.look_again_at) == (state, actions, reason, look_again_at)


@pytest.mark.parametrize(
    "seen",
    [
        pytest.param(idle(catalog=(), past_generation=7), id="storage has a later generation"),
        pytest.param(
            observe(status(0, own_snapshots=(replace(stored_snapshot(0, 40), generation=7),)), status(1), catalog=()),
            id="a snapshot has a later generation",
        ),
    ],
)
def test_generation_numbers_never_start_over(seen: GroupObservation) -> None:
    """The group's saved state is gone, but new checkpoints must still sort as the newest."""
    assert decide_group(group(Restoring(NOW - 10), generation=-1, best_step=None), seen, NOW).group.generation.number == 8


def test_a_later_attempt_continues_the_generation_numbers() -> None:
    fresh = new_group(spec(first_generation=7, prior_best_step=40), NOW - 1)
    decision = decide_group(fresh, observe(status(0, generation=6), status(1, generation=6), catalog=()), NOW)
    assert decision.actions == (LaunchGeneration(7, NO_RESTORE, 41),)


@pytest.mark.parametrize(
    ("seen", "since", "state", "actions", "reason", "cause"),
    [
        pytest.param(
            observe(status(0), status(1, rank(1, generation=NEXT), generation=NEXT)),
            NOW - 1,
            Launching,
            launch(MEMORY_40),
            "Launching",
            None,
            id="one node has not launched",
        ),
        pytest.param(observe(status(0), DIED), NOW - 1, Stopping, (StopRanks(NEXT),), "StoppingRanks", "agent_lost", id="an agent dies"),
        pytest.param(
            observe(status(0), status(1, incarnation="other")),
            NOW - 1,
            Stopping,
            (StopRanks(NEXT),),
            "StoppingRanks",
            "agent_lost",
            id="an agent has restarted",
        ),
        pytest.param(
            observe(status(0), status(1, problem="gone")),
            NOW - 1,
            Stopping,
            (StopRanks(NEXT),),
            "StoppingRanks",
            "cannot_start",
            id="a node cannot launch",
        ),
        pytest.param(
            observe(status(0), status(1)),
            NOW - LAUNCH_S - 1,
            Stopping,
            (StopRanks(NEXT),),
            "StoppingRanks",
            "launch_timeout",
            id="no launch in time",
        ),
        pytest.param(
            observe(status(0), AgentObservation(1, status(1), NOW - 2)),
            NOW - 3,
            Launching,
            launch(MEMORY_40),
            "Launching",
            None,
            id="an agent is briefly silent",
        ),
        pytest.param(
            observe(status(0), AgentObservation(1, status(1), NOW - AGENT_LOST_S)),
            NOW - 4,
            Stopping,
            (StopRanks(NEXT),),
            "StoppingRanks",
            "agent_lost",
            id="an agent is silent for too long",
        ),
    ],
)
def test_a_launch_is_repeated_until_a_node_fails_or_time_is_up(
    seen: GroupObservation, since: float, state: type[State], actions: Any, reason: str, cause: str | None
) -> None:
    decision = decide_group(group(Launching(since), generation=NEXT, restore=MEMORY_40), seen, NOW)
    assert state_actions_reason(decision) == (state, actions, reason)
    assert decision.look_again_at == NOW + 1
    assert [i.cause for i in decision.group.history.incidents] == ([cause] if cause else [])


def test_a_group_enters_training_once_all_nodes_have_launched() -> None:
    ranks = [rank(n, generation=NEXT, new_step_at=None, step=None, step_at=None, started_at=NOW) for n in (0, 1)]
    seen = observe(*(status(r.node_index, r, generation=NEXT) for r in ranks))
    decision = decide_group(group(Launching(NOW - 10), generation=NEXT, restore=MEMORY_40), seen, NOW)
    assert state_actions_reason(decision) == (Training, (), "WaitingForFirstStep")


@pytest.mark.parametrize("state", [WARMING, LOCATING, STOPPING])
@pytest.mark.parametrize(
    "agent", [status(1, stopped=False), status(1, rank(1)), DIED, AgentObservation(1, None), AgentObservation(1, status(1), NOW - 9)]
)
def test_nothing_is_launched_while_a_node_is_not_stopped(state: State, agent: Any) -> None:
    seen = observe(status(0, own_snapshots=(stored_snapshot(0, 40),)), agent, catalog=())
    decision = decide_group(group(state, recovery=recovery(), restore=MEMORY_40), seen, NOW)
    assert not [a for a in decision.actions if isinstance(a, LaunchGeneration)]
    assert type(decision.group.state) is not Launching


@pytest.mark.parametrize(
    ("state", "meanwhile"),
    [
        (LOCATING, "looking for the newest valid state"),
        (STAGING, "reading and verifying a checkpoint"),
    ],
)
@pytest.mark.parametrize("agent", [DIED, status(1, incarnation="other")])
def test_an_agent_that_ends_before_its_ranks_are_launched_is_a_failure(state: State, meanwhile: str, agent: Any) -> None:
    """With a generation and an incident of its own, beside that of the failure before."""
    before = group(state, restore=STORAGE_30, recovery=recovery(), incidents=(recovery().incident,))
    decision = decide_group(before, observe(status(0), agent), NOW)
    assert state_actions_reason(decision) == (Stopping, (StopRanks(NEXT),), "StoppingRanks")
    assert [(i.generation, i.cause) for i in decision.group.history.incidents] == [(GENERATION - 1, "signal"), (NEXT, "agent_lost")]
    assert meanwhile in decision.group.history.incidents[-1].message
    assert [f.signature for f in decision.group.history.failures] == ["agent_lost 1"]


@pytest.mark.parametrize("state", [LOCATING, STAGING])
def test_a_recovery_that_ends_an_agent_each_time_is_given_up(state: State) -> None:
    """Reading a checkpoint may take the memory that the kernel then ends the agent for."""
    now, before, turns = NOW, group(state, restore=STORAGE_30, recovery=recovery()), 0
    while before.ending is None:
        died = decide_group(before, observe(status(0), replace(DIED, missing_since=now)), now)
        now, turns = (died.group.history.not_before or now) + 1, turns + 1
        fenced = {"fenced_generation": died.group.generation.number}
        back = observe(status(0, **fenced), status(1, incarnation=f"after turn {turns}", **fenced), catalog=(catalog_entry(30),))
        before = decide_group(died.group, back, now).group
        assert turns < 20
    assert (turns, before.ending.outcome, before.ending.reason) == (6, Outcome.LOST, "BudgetSpent")
    assert now - NOW > 1 + 2 + 4 + 8, "each turn waits longer"


@pytest.mark.parametrize(
    "state",
    [PLACING, WARMING, LOCATING, STAGING, Launching(NOW - 10), STOPPING],
)
def test_an_end_before_the_ranks_run_is_immediate(state: State) -> None:
    decision = decide_group(group(state, restore=STORAGE_30), observe(status(0), status(1, rank(1)), end_request=END_REQUEST), NOW)
    assert state_actions_reason(decision) == (Stopping, STOP, "StoppingRanks")
    assert (decision.group.ending.outcome, decision.group.ending.reason, event_reasons(decision)) == (Outcome.STOPPED, "Cancelled", [])


@pytest.mark.parametrize(
    "state",
    [PLACING, WARMING, LOCATING, STAGING, STOPPING],
)
def test_a_node_that_left_the_cluster_is_not_awaited(state: State) -> None:
    decision = decide_group(group(state, restore=STORAGE_30, recovery=recovery()), observe(status(0), LEFT, catalog=()), NOW)
    assert state_actions_reason(decision) == (Ended, (), "NodeLost")
    assert (decision.group.ending.outcome, decision.group.history.incidents[-1].action) == (Outcome.LOST, "relaunch")
    assert decision.group.ending.message == "node n1 left the cluster"


def test_an_end_that_was_asked_for_comes_before_the_loss_of_a_node() -> None:
    assert (
        decide_group(group(Stopping(NOW - 10)), observe(status(0), LEFT, end_request=END_REQUEST), NOW).group.ending.outcome
        == Outcome.STOPPED
    )


def test_staging_launches_only_when_all_are_stopped() -> None:
    url = "/c/30"
    seen = observe(status(0, staged={url: None}), status(1, stopped=False, staged={url: None}))
    decision = decide_group(group(Restoring(NOW - 10, RestoreOrder(Source.STORAGE, 30, url))), seen, NOW)
    assert not [a for a in decision.actions if isinstance(a, LaunchGeneration)]
