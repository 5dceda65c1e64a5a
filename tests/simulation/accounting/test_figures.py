"""Incidents and warnings say what really happened."""

import pytest

from orchestrator.jobs.model.states import JobState
from tests.simulation.driver import Run
from tests.simulation.group import SimGroup
from tests.simulation.scenarios import (
    incidents,
    job,
    lost_steps,
    rank_starts,
    start_training,
    wait_for_recovery,
    wait_until,
)
from tests.simulation.scenarios import run as run  # a fixture

pytestmark = pytest.mark.slow


def wipe(group: SimGroup) -> None:
    for agent in group.agents:
        agent.loses_memory()


def test_steps_that_the_server_never_saw_make_the_loss_a_lower_bound(run: Run) -> None:
    group = start_training(run, nodes=2)
    run.cluster.storage.full.add(run.jobs[0])
    run.cluster.silent_until = run.clock.at + 45
    run.wait(15)
    run.cluster.vanish(group.key)
    wait_for_recovery(run)
    (incident,) = incidents(run)
    assert incident.at_least
    assert 0 < incident.lost_steps <= lost_steps(run)


def test_the_loss_is_a_lower_bound_if_coordinator_and_agents_die_together(run: Run) -> None:
    group, stopped_at = start_training(run, nodes=2), run.clock.at
    wipe(group)
    group.coordinator.dies(stopped_at, 100)
    for agent in group.agents:
        agent.dies(stopped_at, 100)
    wait_until(run, lambda: incidents(run) and incidents(run)[0].recovered_at)
    (incident,) = incidents(run)
    assert incident.at_least
    assert incident.lost_steps <= lost_steps(run)


def test_lost_steps_count_once_if_a_rank_fails_while_steps_are_repeated(run: Run) -> None:
    group, stopped_at = start_training(run, nodes=2), run.clock.at
    wipe(group)
    group.rank_fails("kill", stopped_at)
    wait_until(run, lambda: len(rank_starts(run)) == 2 and rank_starts(run)[1].last)
    group.rank_fails("kill", run.clock.at)
    wait_until(run, lambda: len(incidents(run)) == 2 and all(each.recovered_at for each in incidents(run)))
    first = incidents(run)[0]
    assert sum(each.lost_steps for each in incidents(run)) == lost_steps(run) > 0
    assert first.recovery_seconds == pytest.approx(first.recovered_at - stopped_at, abs=1)
    assert [each.at_least for each in incidents(run)] == [False, False]


def test_nodes_lost_during_a_suspend_give_an_incident_but_cost_no_budget(run: Run) -> None:
    group = start_training(run, "sharded", nodes=3)
    run.service.suspend(run.jobs[0])
    wait_until(run, lambda: group.report.phase == "ENDING")
    run.cluster.down |= {agent.node_id for agent in group.agents[1:]}
    wait_until(run, lambda: job(run).state is JobState.SUSPENDED)
    run.cluster.down.clear()
    run.service.resume(run.jobs[0])
    wait_until(run, lambda: job(run).state is JobState.RUNNING)
    (incident,) = incidents(run)
    assert (incident.cause, incident.lost_steps) == ("node_lost", lost_steps(run))
    assert not job(run).failures


@pytest.mark.exhaustive
def test_a_full_storage_is_one_episode_also_across_a_restart(run: Run) -> None:
    group = start_training(run, nodes=2)
    run.cluster.storage.full.add(run.jobs[0])
    wait_until(run, lambda: job(run).save_lag.overdue_since, 1200)
    group.rank_fails("kill", run.clock.at)
    run.wait(20)
    run.cluster.storage.full.clear()
    wait_until(run, lambda: not job(run).save_lag.overdue_since)
    events = run.store.events(run.jobs[0], 1000, None)[0]
    (overdue,) = (event for event in events if event.reason == "SavingOverdue")
    (resumed,) = (event for event in events if "saves its state again" in event.message)
    assert overdue.source == "attempt-1"
    assert resumed.at > overdue.at
    assert "Last error: " in overdue.message
