"""An outage of the storage that outlasts every deadline of the server and the coordinator."""

import pytest

from orchestrator.jobs.model.states import JobState
from tests.simulation.driver import CANCEL_S, Run
from tests.simulation.scenarios import (
    incidents,
    start_training,
    wait_until,
)
from tests.simulation.scenarios import run as run  # a fixture

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("meanwhile", "then"), [("kill", "RUNNING"), ("bug", "RUNNING"), ("suspend", "SUSPENDED"), ("bug", "CANCELLED")])
def test_a_job_keeps_its_state_through_a_long_outage(run: Run, meanwhile: str, then: str) -> None:
    group, job_id = start_training(run, nodes=2), run.jobs[0]
    run.cluster.storage.away_until = run.clock.now() + 1300
    if meanwhile == "suspend":
        run.service.suspend(job_id)
    else:
        group.rank_fails(meanwhile, run.clock.now())
    wait_until(run, lambda: run.job(job_id).reason == "StorageUnavailable")
    step, events = run.job(job_id).best_step, group.report.events
    run.wait(1200)
    assert "waiting for storage: " in run.job(job_id).message
    assert group.report.events == events
    if then == "CANCELLED":
        run.service.cancel(job_id, None)
    wait_until(run, lambda: run.job(job_id).state is JobState(then))
    job = run.job(job_id)
    assert (job.attempt, len(job.failures)) == (1, meanwhile == "kill")
    if then == "CANCELLED":
        assert "so a retry repeats" in job.message
    elif then == "SUSPENDED":
        assert job.checkpoint_step == step
    else:
        assert [incident.lost_steps for incident in incidents(run)] in ([0], [1])


def test_a_saved_job_frees_its_nodes_and_pays_nothing(run: Run) -> None:
    start_training(run, nodes=2)
    job_id = run.jobs[0]
    run.service.suspend(job_id)
    wait_until(run, lambda: run.job(job_id).state is JobState.SUSPENDED)
    run.cluster.storage.away_until = run.clock.now() + 3600
    run.service.resume(job_id)
    wait_until(run, lambda: run.job(job_id).attempt == 4, 3600)
    assert (run.job(job_id).failures, [i.cause for i in run.job(job_id).open_incidents]) == ((), ["storage_unavailable"])
    run.cluster.storage.away_until = 0.0
    wait_until(run, lambda: run.job(job_id).state is JobState.RUNNING)


@pytest.mark.parametrize(("outage_s", "is_saved"), [(50, True), (1000, False)])
def test_a_cancel_during_a_change_of_nodes_waits_only_for_a_short_outage(run: Run, outage_s: float, is_saved: bool) -> None:
    group, job_id = start_training(run, nodes=2, spare_nodes=1), run.jobs[0]
    begun, step = run.clock.now(), group.ranks[0].step
    run.cluster.storage.away_until = begun + outage_s
    run.cluster.down.add(group.agents[1].node_id)
    wait_until(run, lambda: run.job(job_id).reason == "StorageUnavailable")
    run.service.cancel(job_id, None)
    wait_until(run, lambda: run.job(job_id).state is JobState.CANCELLED)
    job = run.job(job_id)
    assert run.clock.now() - begun < CANCEL_S
    assert (job.checkpoint_step >= step, "so a retry repeats" in job.message) == (is_saved, not is_saved)
