"""An owner cannot undo an operator's suspension."""

import pytest

from orchestrator.accounts.model import UserRole
from orchestrator.accounts.principal import Principal
from orchestrator.errors import ForbiddenError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from tests.orchestrator.jobs.loop.conftest import PricedPlane
from tests.orchestrator.make import spec

OWNER = Principal("sam", "sam", UserRole.SUBMITTER, frozenset({"default"}))
OPERATOR = Principal("olga", "olga", UserRole.OPERATOR, frozenset({"default"}))


def is_suspended(job: Job) -> bool:
    return job.state is JobState.SUSPENDED


@pytest.mark.parametrize("order", [(OPERATOR,), (OWNER, OPERATOR), (OPERATOR, OWNER)], ids=["operator", "owner first", "owner again"])
def test_only_an_operator_resumes(priced_plane: PricedPlane, order: tuple[Principal, ...]) -> None:
    owner = priced_plane.service.acting_for(OWNER)
    job, _ = priced_plane.submission.acting_for(OWNER).submit(spec(), None, "")
    for principal in order:
        priced_plane.service.acting_for(principal).suspend(job.id)
        priced_plane.run_passes()
    owner.change(job.id, {"max_cost": 1e6, "preemptible": True})
    with pytest.raises(ForbiddenError, match=r"suspension by olga .* ask an operator"):
        owner.resume(job.id)
    priced_plane.run_passes(2)
    assert is_suspended(priced_plane.get(job))
    priced_plane.service.acting_for(OPERATOR).resume(job.id)
    owner.suspend(job.id)
    assert owner.resume(job.id).stop is None


def test_an_owner_cannot_evade_the_suspension_by_cancel_and_retry(priced_plane: PricedPlane) -> None:
    job, _ = priced_plane.submission.acting_for(OWNER).submit(spec(), None, "")
    priced_plane.service.acting_for(OPERATOR).suspend(job.id)
    priced_plane.service.acting_for(OWNER).cancel(job.id)
    priced_plane.until(job)
    with pytest.raises(ForbiddenError, match="to retry it"):
        priced_plane.submission.acting_for(OWNER).retry(job.id)
    assert priced_plane.submission.acting_for(OPERATOR).retry(job.id)[1]
