"""Failures that repeat, through coordinator and server: when a job trains on, waits, or ends."""

import pytest

from tests.simulation.driver import Run
from tests.simulation.scenarios import (
    best_step,
    job,
    recovers,
    start_training,
    wait_for_recovery,
    wait_until,
)
from tests.simulation.scenarios import run as run  # a fixture

pytestmark = pytest.mark.slow


def test_a_job_that_gains_steps_outlasts_its_budgets(run: Run) -> None:
    group = start_training(run)
    for how in ["kill"] * 25 + ["bug"] * 3:
        group.rank_fails(how, run.clock.now())
        wait_for_recovery(run)
    assert job(run).attempt == 1


def test_a_new_budget_outlives_the_coordinator(run: Run) -> None:
    group = start_training(run)
    run.service.change(run.jobs[0], {"restart.max_user_errors": 0})
    run.wait(3)
    group.coordinator.dies(run.clock.now(), back_in=1)
    run.wait(3)
    group.rank_fails("bug", run.clock.now())
    wait_until(run, lambda: job(run).state.final)
    assert job(run).reason == "UserError"


def test_a_broken_evaluation_ends_the_job(run: Run) -> None:
    group = start_training(run, nodes=2)
    group.broken_step = best_step(run) + 10
    wait_until(run, lambda: job(run).state.final)
    assert job(run).reason == "UserError"


@pytest.mark.exhaustive
def test_a_long_job_outlasts_a_minute_without_its_data(run: Run) -> None:
    start_training(run)
    run.wait(3600)
    run.cluster.flaws[0] = "no data"
    run.wait(60)
    run.cluster.flaws.clear()
    assert recovers(run)
