"""What `keepstep job set` may change in an active job, and who may do it."""

from typing import Any

import pytest

from orchestrator.accounts.model import UserRole
from orchestrator.accounts.principal import Principal
from orchestrator.errors import ForbiddenError, RefusedError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.spec.errors import InvalidSpecError
from tests.orchestrator.jobs.loop.conftest import PricedPlane
from tests.orchestrator.make import spec

SECRETS = {"TOKEN": "old-value", "OTHER": "kept-value"}


@pytest.mark.parametrize(
    "changes",
    [
        {"priority": 101},
        {"priority": None},
        {"max_cost": 0},
        {"preemptible": False},
        {"restart.max_user_errors": -1},
        {"resources.nodes": 2},
        {"restart": {"stop_on_nan": True}},
        {"secrets.TOKEN": None},
        {"secrets.TOKEN": ["hush"]},
        {"secrets.hush": "hush"},
    ],
)
def test_refusals_quote_no_secret(priced_plane: PricedPlane, changes: dict[str, Any]) -> None:
    job, _ = priced_plane.submission.submit(spec(secrets=SECRETS), None, "")
    with pytest.raises(InvalidSpecError) as refusal:
        priced_plane.service.change(job.id, changes)
    assert "hush" not in str(refusal.value)


def test_a_colleague_changes_the_priority_but_no_secret(priced_plane: PricedPlane) -> None:
    job, _ = priced_plane.submission.submit(spec(secrets=SECRETS), None, "")
    audited: dict[str, str] = {}
    colleague = priced_plane.service.acting_for(Principal("sam", "sam", UserRole.SUBMITTER, frozenset({"default"}), facts=audited))
    assert colleague.change(job.id, {"priority": 70}).spec.priority == 70
    assert audited["detail"].endswith("set priority to 70")
    with pytest.raises(ForbiddenError, match="or an admin"):
        colleague.change(job.id, {"secrets.TOKEN": "new-value"})


def test_a_job_starts_with_its_changed_secret(priced_plane: PricedPlane) -> None:
    job, _ = priced_plane.submission.submit(spec(command=["train", "40"], secrets=SECRETS), None, "")
    priced_plane.service.change(job.id, {"secrets.TOKEN": "new-value"})
    priced_plane.until(job, lambda now: now.step)
    assert list(priced_plane.cluster.secrets.values()) == [SECRETS | {"TOKEN": "new-value"}]


@pytest.fixture
def time_limited_job(priced_plane: PricedPlane) -> Job:
    """A job that has just begun to train, with a time limit of 36 s."""
    job, _ = priced_plane.submission.submit(spec(command=["train", "100000"], timeouts={"run_hours": 0.01}), None, "")
    return priced_plane.until(job, lambda now: now.step)


@pytest.mark.parametrize(("hours", "state"), [(0.012, JobState.FAILED), (1, JobState.RUNNING), (None, JobState.RUNNING)])
def test_a_new_time_limit_counts_without_a_restart(
    priced_plane: PricedPlane, time_limited_job: Job, hours: float | None, state: JobState
) -> None:
    priced_plane.service.change(time_limited_job.id, {"timeouts.run_hours": hours})
    priced_plane.run_passes(38)
    assert priced_plane.get(time_limited_job).stop is None
    priced_plane.run_passes(30)
    after = priced_plane.get(time_limited_job)
    assert (after.state, after.attempt, after.generation) == (state, 1, 0)


def test_a_time_limit_must_exceed_the_used_time_without_suspensions(priced_plane: PricedPlane, time_limited_job: Job) -> None:
    priced_plane.run_passes(10)
    priced_plane.service.suspend(time_limited_job.id)
    priced_plane.until(time_limited_job, lambda now: now.state is JobState.SUSPENDED)
    priced_plane.run_passes(seconds=7200)
    with pytest.raises(RefusedError) as refusal:
        priced_plane.service.change(time_limited_job.id, {"timeouts.run_hours": 0.001})
    assert refusal.value.code == "limit_already_spent"
    assert priced_plane.service.change(time_limited_job.id, {"timeouts.run_hours": 1}).spec.timeouts.run_hours == 1


def test_more_time_comes_too_late_once_the_job_is_ending(priced_plane: PricedPlane, time_limited_job: Job) -> None:
    assert not priced_plane.until(time_limited_job, lambda now: now.stop).state.final
    with pytest.raises(RefusedError, match="keepstep retry"):
        priced_plane.service.change(time_limited_job.id, {"timeouts.run_hours": 1})
