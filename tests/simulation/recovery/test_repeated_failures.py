"""Failures that repeat, through coordinator and server: when a job trains on, waits, or ends."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orchestrator.core.lifecycle.pauses import is_long_pause
from orchestrator.core.model.states import JobState
from tests.simulation.driver import Run
from tests.simulation.scenarios import run, training, trains_again, until
from workers.policy import restart
from workers.policy.model.causes import FailureCause
from workers.policy.recovery.on_failure import launch_timeout_verdict

__all__ = ["run"]
pytestmark = pytest.mark.slow


def test_a_job_that_gains_steps_outlasts_its_budgets(run: Run) -> None:
    group = training(run)
    for how in ["kill"] * 25 + ["bug"] * 3:
        group.rank_fails(how, run.clock.now())
        trains_again(run, group)
    assert run.job(run.jobs[0]).attempt == 1


def test_a_long_outage_frees_the_nodes_and_loses_no_step(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    group, (job_id,) = training(run), run.jobs
    with monkeypatch.context() as outage:
        outage.setattr(
            restart, "find_node_failure", lambda group, seen, now: replace(launch_timeout_verdict(now), cause=FailureCause.NETWORK)
        )
        pauses = []
        for attempt in range(1, 11):
            run.clock.at = run.job(job_id).turn.retry_at or run.clock.at
            until(run, lambda number=attempt: run.job(job_id).attempt == number and run.job(job_id).turn.retry_at)
            job = run.job(job_id)
            assert (job.state, job.checkpoint_step, run.cluster.groups) == (JobState.PENDING, group.group.progress.best_step, {})
            pauses.append(round(job.turn.retry_at - run.clock.now()))
    assert pauses == [5, 10, 20, 40, 80, 160, 320, 640, 900, 900]
    assert sum(map(is_long_pause, run.store.events_after(job_id, 0, 1000))) == 1
    run.service.resume(job_id)
    until(run, lambda: run.job(job_id).state is JobState.RUNNING)


def test_a_new_budget_reaches_each_coordinator(run: Run) -> None:
    group, (job_id,) = training(run), run.jobs
    run.service.change(job_id, {"restart.max_infrastructure": 0})
    until(run, lambda: group.report.revision == 1)
    first = group.shell
    group.coordinator_dies(run.clock.now(), back_in=1, forgets=False)
    until(run, lambda: group.shell is not first and group.shell.revision == 1)
    assert not group.shell.revise(0, group.group.spec.restart, run.clock.now())
    group.rank_fails("kill", run.clock.now())
    until(run, lambda: run.job(job_id).turn.retry_at)
    assert run.service.change(job_id, {"restart.max_infrastructure": 5}).turn.retry_at is None


@pytest.mark.parametrize("has_older_state", [True, False])
def test_a_broken_evaluation_ends_the_job_or_warns(run: Run, has_older_state: bool) -> None:
    group = training(run, nodes=2)
    group.rank_fails("kill", run.clock.now())
    trains_again(run, group)
    group.broken_step = step = group.ranks[0].step + 10
    if not has_older_state:
        group.watch = lambda group, acted: group.agents[0].older.clear()
    until(run, lambda: group.group.result.outcome or group.group.progress.best_step > step)
    assert group.group.result.reason == ("UserError" if has_older_state else "")


def test_an_evaluation_that_crashes_runs_twice_and_warns(run: Run) -> None:
    group = training(run, nodes=2)
    group.rate = 1  # each step gets a snapshot
    group.rank_fails("kill", run.clock.now())
    trains_again(run, group)
    group.broken_step = step = group.ranks[0].step + 10
    group.broken_signal = 11
    until(run, lambda: group.group.progress.best_step > step)
    assert [incident.last_step for incident in group.group.history.incidents[1:]] == [step, step]


def test_a_long_job_outlasts_a_minute_without_its_data(run: Run) -> None:
    group = training(run)
    group.shell.group = replace(group.group, started_at=run.clock.now() - 86_400)
    group.data_away_until = run.clock.now() + 60
    until(run, lambda: "waits 180 s" in run.job(run.jobs[0]).message)
    until(run, lambda: run.clock.now() > group.data_away_until + 90)
    group.agent_dies(run.clock.now(), back_in=5)
    trains_again(run, group)
