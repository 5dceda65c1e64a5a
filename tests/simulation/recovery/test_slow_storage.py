"""Storage that needs 1,000 s for a checkpoint is slow, not broken."""

import math

import pytest

from orchestrator.jobs.model.states import JobState
from tests.simulation.driver import Run
from tests.simulation.scenarios import (
    best_step,
    event_messages,
    job,
    lost_steps,
    rank_starts,
    recovers,
    start_training,
    stored_step,
    submit,
    suspend,
    wait_until,
    with_nodes,
)
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.storage import SLOWEST_S

pytestmark = pytest.mark.slow


def test_training_goes_on_during_a_slow_write(run: Run) -> None:
    start_training(run, nodes=2)
    run.cluster.storage.write_s, before = SLOWEST_S, stored_step(run)
    wait_until(run, lambda: job(run).checkpoint_step > before, 1.2 * SLOWEST_S)
    assert best_step(run) > SLOWEST_S
    assert len(rank_starts(run)) == 1


@pytest.mark.parametrize("lost", ["rank", "node"])
def test_one_fault_needs_no_storage(run: Run, lost: str) -> None:
    group = start_training(run, "sharded", nodes=3)
    run.cluster.storage.write_s = run.cluster.storage.read_s = SLOWEST_S
    wait_until(run, lambda: job(run).saving)
    if lost == "rank":
        group.rank_fails("kill", run.clock.now())
    else:
        run.cluster.down.add("node1")
    assert recovers(run, within_s=60)
    assert lost_steps(run) <= 1


def test_a_finished_job_waits_for_its_final_checkpoint(run: Run) -> None:
    run.cluster.storage.write_s = SLOWEST_S
    run.submit({"name": "short", "framework": "plain", "command": ["train", "15"]})
    wait_until(run, lambda: job(run).state is JobState.SUCCEEDED, 2 * SLOWEST_S)
    assert stored_step(run) == 15


def test_a_resume_waits_for_a_slow_read(run: Run) -> None:
    start_training(run, nodes=2)
    suspend(run)
    run.cluster.storage.read_s = SLOWEST_S
    run.service.resume(run.jobs[0])
    assert recovers(run, within_s=SLOWEST_S + 300)
    assert job(run).attempt == 2


def test_a_read_that_stops_is_noticed(run: Run) -> None:
    start_training(run, nodes=2)
    suspend(run)
    run.cluster.storage.read_s = 2 * SLOWEST_S
    run.service.resume(run.jobs[0])
    run.wait(SLOWEST_S)
    run.cluster.storage.read_s = math.inf
    assert run.wait(job(run).spec.timeouts.start_s + 30, lambda: "delivered no data" in job(run).message)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("verb", "state"), [("suspend", JobState.SUSPENDED), ("cancel", JobState.CANCELLED)])
def test_a_request_to_end_waits_for_slow_storage(run: Run, verb: str, state: JobState) -> None:
    start_training(run, nodes=2)
    run.cluster.storage.write_s = run.cluster.storage.read_s = SLOWEST_S
    getattr(run.service, verb)(run.jobs[0])
    wait_until(run, lambda: job(run).state is state, 4 * SLOWEST_S)
    assert stored_step(run) == best_step(run)


def test_a_suspend_gives_up_a_write_that_stops(run: Run) -> None:
    start_training(run, nodes=2)
    run.cluster.storage.write_s = 2 * SLOWEST_S
    run.service.suspend(run.jobs[0])
    run.wait(SLOWEST_S)
    run.cluster.storage.write_s = math.inf
    wait_until(run, lambda: job(run).state is JobState.SUSPENDED, SLOWEST_S)
    assert "no progress" in event_messages(run, 0, "CheckpointFailed")[-1]


@pytest.mark.exhaustive
@with_nodes(2)
def test_a_preemption_waits_for_slow_storage(run: Run) -> None:
    start_training(run, nodes=2)
    run.wait(run.rules.min_run_s + 5, stride_s=30)
    run.cluster.storage.write_s = run.cluster.storage.read_s = 1.5 * SLOWEST_S
    submit(run, nodes=1, priority=90)
    wait_until(run, lambda: job(run, 1).state is JobState.RUNNING, 5 * SLOWEST_S)
    assert stored_step(run) == best_step(run)
    assert len(rank_starts(run)) == 1
