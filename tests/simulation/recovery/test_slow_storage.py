"""Storage that needs 1,000 s for a checkpoint is slow, not broken."""

from __future__ import annotations

import pytest

from orchestrator.core.model.states import JobState
from tests.simulation.driver import Run
from tests.simulation.scenarios import (
    best_step,
    job,
    lost_steps,
    missing,
    recovers,
    starts,
    stored_step,
    suspend,
    training,
    until,
)
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.storage import SLOWEST_S

pytestmark = pytest.mark.slow


def test_training_goes_on_during_a_slow_write(run: Run) -> None:
    training(run, nodes=2)
    run.cluster.storage.write_s, before = SLOWEST_S, stored_step(run)
    until(run, lambda: job(run).checkpoint_step > before, 1.2 * SLOWEST_S)
    assert best_step(run) > SLOWEST_S
    assert len(starts(run)) == 1


@pytest.mark.parametrize("lost", ["rank", "node"])
def test_one_fault_needs_no_storage(run: Run, lost: str) -> None:
    group = training(run, "sharded", nodes=3)
    run.cluster.storage.write_s = run.cluster.storage.read_s = SLOWEST_S
    until(run, lambda: job(run).saving)
    if lost == "rank":
        group.rank_fails("kill", run.clock.now())
    else:
        run.cluster.down.add("node1")
    assert recovers(run, within_s=60)
    assert lost_steps(run) <= 1


def test_a_finished_job_waits_for_its_final_checkpoint(run: Run) -> None:
    run.cluster.storage.write_s = SLOWEST_S
    run.submit({"name": "short", "framework": "plain", "command": ["train", "15"]})
    until(run, lambda: job(run).state is JobState.SUCCEEDED, 2 * SLOWEST_S)
    assert stored_step(run) == 15


@pytest.mark.parametrize("read_s", [400, pytest.param(SLOWEST_S, marks=missing("a read that makes progress is given up after 600 s"))])
def test_a_resume_waits_for_a_slow_read(run: Run, read_s: float) -> None:
    training(run, nodes=2)
    suspend(run)
    run.cluster.storage.read_s = read_s
    run.service.resume(run.jobs[0])
    assert recovers(run, within_s=read_s + 300)


@pytest.mark.parametrize("write_s", [400, pytest.param(SLOWEST_S, marks=missing("a suspend gives up a write that makes progress"))])
def test_a_suspend_waits_for_a_slow_write(run: Run, write_s: float) -> None:
    training(run, nodes=2)
    run.cluster.storage.write_s = write_s
    suspend(run, within_s=4 * write_s)
    assert stored_step(run) == best_step(run)
