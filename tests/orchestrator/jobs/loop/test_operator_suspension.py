"""An owner cannot undo an operator's suspension."""

from __future__ import annotations

import pytest

from orchestrator.accounts.model.permissions import UserRole
from orchestrator.accounts.principal import Principal
from orchestrator.errors import ForbiddenError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from tests.orchestrator.jobs.loop.conftest import Lab
from tests.orchestrator.make import spec

OWNER = Principal("sam", "sam", UserRole.SUBMITTER, frozenset({"default"}))
OPERATOR = Principal("olga", "olga", UserRole.OPERATOR, frozenset({"default"}))


def is_suspended(job: Job) -> bool:
    return job.state is JobState.SUSPENDED


@pytest.mark.parametrize("order", [(OPERATOR,), (OWNER, OPERATOR), (OPERATOR, OWNER)], ids=["operator", "owner first", "owner again"])
def test_only_an_operator_resumes(lab: Lab, order: tuple[Principal, ...]) -> None:
    owner = lab.service.acting_for(OWNER)
    job, _ = lab.submission.acting_for(OWNER).submit(spec(), None, "")
    for principal in order:
        lab.service.acting_for(principal).suspend(job.id)
        lab.look()
    owner.change(job.id, {"max_cost": 1e6, "preemptible": True})
    with pytest.raises(ForbiddenError, match=r"suspension by olga .* ask an operator"):
        owner.resume(job.id)
    lab.look(2)
    assert is_suspended(lab.get(job))
    lab.service.acting_for(OPERATOR).resume(job.id)
    owner.suspend(job.id)
    assert owner.resume(job.id).stop is None


def test_a_retry_is_no_way_around(lab: Lab) -> None:
    job, _ = lab.submission.acting_for(OWNER).submit(spec(), None, "")
    lab.service.acting_for(OPERATOR).suspend(job.id)
    lab.service.acting_for(OWNER).cancel(job.id)
    lab.until(job)
    with pytest.raises(ForbiddenError, match="to retry it"):
        lab.submission.acting_for(OWNER).retry(job.id)
    assert lab.submission.acting_for(OPERATOR).retry(job.id)[1]
