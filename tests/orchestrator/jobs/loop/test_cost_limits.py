"""``max_cost`` of jobs and projects. A core costs 1 per second, and a simulated group needs up to 10 s to pause and save."""

import pytest

from orchestrator.accounts.model import Project
from orchestrator.costs.model import CostLimit
from orchestrator.errors import RefusedError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from tests.orchestrator.jobs.loop.conftest import PricedPlane
from workers.policy.final_checkpoint import SAVE_STALL_S

ENDLESS_JOB = {"command": ["train", "100000"]}


def is_suspended_for_cost(job: Job) -> bool:
    return (job.state, job.reason) == (JobState.SUSPENDED, "CostLimitReached")


@pytest.mark.slow
def test_a_job_is_warned_and_suspended_and_resumes_with_a_higher_limit(priced_plane: PricedPlane) -> None:
    job = priced_plane.until(priced_plane.submit(max_cost=60.0, **ENDLESS_JOB), is_suspended_for_cost)
    priced_plane.restart()
    priced_plane.run_passes(5)
    assert (priced_plane.get(job).attempt, job.checkpoint_step, priced_plane.spent(job)) == (1, job.best_step, pytest.approx(64, abs=4))
    assert priced_plane.notifications() == [("CostWarning", job.id), ("CostLimitReached", job.id)]
    assert f"its last step; raise the limit with `keepstep job set {job.id} --max-cost AMOUNT`" in job.message
    with pytest.raises(RefusedError, match="has reached its max_cost of 60"):
        priced_plane.service.resume(job.id)
    with pytest.raises(RefusedError, match="give more than both"):
        priced_plane.service.change(job.id, {"max_cost": 60.0})
    priced_plane.service.change(job.id, {"max_cost": 120.0})
    priced_plane.until(job, lambda now: now.attempt == 2 and is_suspended_for_cost(now))
    assert (priced_plane.spent(job), priced_plane.store.brief_incidents(job.id)) == (pytest.approx(124, abs=4), [])


@pytest.mark.exhaustive
def test_a_job_that_cannot_save_stops_anyway_and_says_what_it_repeats(priced_plane: PricedPlane) -> None:
    job = priced_plane.submit(max_cost=40.0, **ENDLESS_JOB)
    priced_plane.cluster.storage.full.add(job.id)
    priced_plane.run_passes(int(SAVE_STALL_S) // 5 + 40, 5)  # for so long, it tries the save again
    assert is_suspended_for_cost(priced_plane.get(job))
    assert "will repeat" in priced_plane.get(job).message


@pytest.mark.slow
def test_a_retry_keeps_a_limit_that_was_set_later(priced_plane: PricedPlane) -> None:
    job = priced_plane.service.change(priced_plane.submit().id, {"max_cost": 500.0})
    assert priced_plane.submission.retry(priced_plane.until(job).id)[0].cost_limit == CostLimit(500)


@pytest.mark.exhaustive
def test_a_higher_limit_does_not_resume_what_its_user_has_suspended(priced_plane: PricedPlane) -> None:
    job = priced_plane.until(priced_plane.submit(max_cost=20.0, **ENDLESS_JOB), is_suspended_for_cost)
    priced_plane.service.suspend(job.id)
    priced_plane.service.change(job.id, {"max_cost": None})
    priced_plane.run_passes(3)
    assert (priced_plane.get(job).state, priced_plane.get(job).reason) == (JobState.SUSPENDED, "Suspended")


@pytest.mark.exhaustive
def test_a_project_stops_until_its_next_month(priced_plane: PricedPlane) -> None:
    priced_plane.store.projects.save(Project("vision", cost_limit=CostLimit(80)), ())
    jobs, other = [priced_plane.submit(project="vision", **ENDLESS_JOB) for _ in range(2)], priced_plane.submit(**ENDLESS_JOB)
    for job in jobs:
        priced_plane.until(job, is_suspended_for_cost)
    late = priced_plane.until(priced_plane.submit(project="vision"), is_suspended_for_cost)
    assert (sum(map(priced_plane.spent, jobs)), late.attempt, priced_plane.get(other).state) == (
        pytest.approx(82, abs=8),
        0,
        JobState.RUNNING,
    )
    assert priced_plane.notifications() == [("CostWarning", None), ("CostLimitReached", None)]
    priced_plane.service.cancel(other.id)
    priced_plane.until(other)
    priced_plane.run_passes(1, 32 * 86400)
    assert priced_plane.until(late).state is JobState.SUCCEEDED


def test_a_limit_for_nodes_without_a_price_is_not_silent(priced_plane: PricedPlane) -> None:
    priced_plane.cluster.labels["node0"] = {"gpu_type": "H100"}
    job = priced_plane.until(priced_plane.submit(max_cost=1000.0, resources={"gpus_per_node": 1}))
    assert [warning.reason for warning in priced_plane.store.warnings([job.id])[job.id]] == ["Misconfigured"]
