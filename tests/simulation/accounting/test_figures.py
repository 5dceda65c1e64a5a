"""Incidents and warnings say what really happened."""

from __future__ import annotations

import pytest

from orchestrator.core.model.states import JobState
from tests.simulation.driver import Run
from tests.simulation.group import SimGroup
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import training, until
from workers.contract.messages import Incident

pytestmark = pytest.mark.slow


def incidents(run: Run) -> list[Incident]:
    return run.store.incidents(run.jobs[0], 100, None)[0]


def wait(run: Run, seconds: float) -> None:
    end = run.clock.at + seconds
    until(run, lambda: run.clock.at >= end)


def wipe(group: SimGroup) -> None:
    for agent in group.agents:
        agent.loses_memory()


def assert_figures(run: Run, count: int, stopped_at: float) -> None:
    until(run, lambda: len(incidents(run)) == count and all(each.recovered_at for each in incidents(run)))
    first = incidents(run)[0]
    assert sum(each.lost_steps for each in incidents(run)) == run.cluster.storage.logs.lost_steps(run.jobs[0]) > 0
    assert first.recovery_seconds == pytest.approx(first.recovered_at - stopped_at, abs=1)


@pytest.mark.parametrize("attempts", [1, 2])
def test_ranks_train_unseen_before_their_attempt_is_lost(run: Run, attempts: int) -> None:
    group = training(run, nodes=2)
    run.cluster.storage.full.add(run.jobs[0])
    run.cluster.silent_until = run.clock.at + 45
    wait(run, 15)
    stopped_at = run.clock.at
    wipe(group)
    run.cluster.vanish(group.key, keep_snapshots=False)
    if attempts == 2:
        until(run, lambda: (second := run.cluster.groups.get((run.jobs[0], 2))) and any(rank.step_at for rank in second.ranks))
        wipe(run.cluster.groups[run.jobs[0], 2])
        run.cluster.vanish((run.jobs[0], 2))
    assert_figures(run, attempts, stopped_at)
    assert incidents(run)[0].at_least


def test_coordinator_and_agents_are_away_together(run: Run) -> None:
    group, stopped_at = training(run, nodes=2), run.clock.at
    wipe(group)
    group.coordinator_dies(stopped_at, 100)
    for agent in group.agents:
        agent.dies(stopped_at, 100)
    assert_figures(run, 1, stopped_at)
    assert any("recovered in at least 10" in event.message for event in group.group.event_log.events)


def test_a_rank_fails_while_steps_are_repeated(run: Run) -> None:
    group, stopped_at = training(run, nodes=2), run.clock.at
    wipe(group)
    group.rank_fails("kill", stopped_at)
    until(run, lambda: group.group.generation.number == 1 and any(rank.step_at for rank in group.ranks))
    group.rank_fails("kill", run.clock.at)
    assert_figures(run, 2, stopped_at)
    assert [each.at_least for each in incidents(run)] == [False, False]


def test_nodes_are_lost_during_a_suspend(run: Run) -> None:
    group = training(run, "sharded", nodes=3)
    run.service.suspend(run.jobs[0])
    until(run, lambda: group.group.end_request)
    run.cluster.down |= {agent.node_id for agent in group.agents[1:]}
    until(run, lambda: run.job(run.jobs[0]).state is JobState.SUSPENDED)
    run.cluster.down.clear()
    run.service.resume(run.jobs[0])
    until(run, lambda: run.job(run.jobs[0]).state is JobState.RUNNING)
    (incident,) = incidents(run)
    assert (incident.cause, incident.lost_steps) == ("node_lost", run.cluster.storage.logs.lost_steps(run.jobs[0]))
    assert not run.job(run.jobs[0]).failures


def test_a_full_storage_is_one_episode_also_across_a_restart(run: Run) -> None:
    group = training(run, nodes=2)
    run.cluster.storage.full.add(run.jobs[0])
    until(run, lambda: run.job(run.jobs[0]).backlog.overdue_since)
    group.rank_fails("kill", run.clock.at)
    wait(run, 20)
    run.cluster.storage.full.clear()
    until(run, lambda: not run.job(run.jobs[0]).backlog.overdue_since)
    overdue, resumed = (event for event in run.store.events(run.jobs[0], 1000, None)[0] if event.reason.startswith("Saving"))
    assert (overdue.reason, overdue.source, resumed.reason) == ("SavingOverdue", "attempt-1", "SavingResumed")
    assert "Last error: " in overdue.message
