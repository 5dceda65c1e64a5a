"""``max_cost`` of jobs and projects. A core costs 1 per second, and a simulated group needs up to 10 s to pause and save."""

from __future__ import annotations

import pytest

from orchestrator.accounts.model.projects import Project
from orchestrator.costs.model.cost_limits import CostLimit
from orchestrator.errors import RefusedError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from tests.orchestrator.jobs.loop.conftest import Lab

LONG = {"command": ["train", "100000"]}


def is_stopped(job: Job) -> bool:
    return (job.state, job.reason) == (JobState.SUSPENDED, "CostLimitReached")


@pytest.mark.slow
def test_a_job_is_warned_and_suspended_and_resumes_with_a_higher_limit(lab: Lab) -> None:
    job = lab.until(lab.submit(max_cost=60.0, **LONG), is_stopped)
    lab.restart()
    lab.look(5)
    assert (lab.get(job).attempt, job.checkpoint_step, lab.spent(job)) == (1, job.best_step, pytest.approx(64, abs=4))
    assert lab.notifications() == [("CostWarning", job.id), ("CostLimitReached", job.id)]
    assert f"its last step; raise the limit with `keepstep job set {job.id} --max-cost AMOUNT`" in job.message
    with pytest.raises(RefusedError, match="has reached its max_cost of 60"):
        lab.service.resume(job.id)
    with pytest.raises(RefusedError, match="give more than both"):
        lab.service.change(job.id, {"max_cost": 60.0})
    lab.service.change(job.id, {"max_cost": 120.0})
    lab.until(job, lambda now: now.attempt == 2 and is_stopped(now))
    assert (lab.spent(job), lab.store.brief_incidents(job.id)) == (pytest.approx(124, abs=4), [])


@pytest.mark.exhaustive
def test_a_job_that_cannot_save_stops_anyway_and_says_what_it_repeats(lab: Lab) -> None:
    job = lab.submit(max_cost=40.0, **LONG)
    lab.cluster.storage.full.add(job.id)
    lab.look(30, 5)
    assert is_stopped(lab.get(job))
    assert "will repeat" in lab.get(job).message


@pytest.mark.slow
def test_a_retry_keeps_a_limit_that_was_set_later(lab: Lab) -> None:
    job = lab.service.change(lab.submit().id, {"max_cost": 500.0})
    assert lab.submission.retry(lab.until(job).id)[0].cost_limit == CostLimit(500)


@pytest.mark.exhaustive
def test_a_higher_limit_does_not_resume_what_its_user_has_suspended(lab: Lab) -> None:
    job = lab.until(lab.submit(max_cost=20.0, **LONG), is_stopped)
    lab.service.suspend(job.id)
    lab.service.change(job.id, {"max_cost": None})
    lab.look(3)
    assert (lab.get(job).state, lab.get(job).reason) == (JobState.SUSPENDED, "Suspended")


@pytest.mark.exhaustive
def test_a_project_stops_until_its_next_month(lab: Lab) -> None:
    lab.store.projects.save(Project("vision", cost_limit=CostLimit(80)), ())
    jobs, other = [lab.submit(project="vision", **LONG) for _ in range(2)], lab.submit(**LONG)
    for job in jobs:
        lab.until(job, is_stopped)
    late = lab.until(lab.submit(project="vision"), is_stopped)
    assert (sum(map(lab.spent, jobs)), late.attempt, lab.get(other).state) == (pytest.approx(82, abs=8), 0, JobState.RUNNING)
    assert lab.notifications() == [("CostWarning", None), ("CostLimitReached", None)]
    lab.service.cancel(other.id)
    lab.until(other)
    lab.look(1, 32 * 86400)
    assert lab.until(late).state is JobState.SUCCEEDED


def test_a_limit_for_nodes_without_a_price_is_not_silent(lab: Lab) -> None:
    lab.cluster.labels["node0"] = {"gpu_type": "H100"}
    job = lab.until(lab.submit(max_cost=1000.0, resources={"gpus_per_node": 1}))
    assert [warning.reason for warning in lab.store.warnings([job.id])[job.id]] == ["Misconfigured"]
