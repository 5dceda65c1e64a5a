"""The reports of sweeps and studies."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query

from api.http import threads
from api.http.errors import error_responses
from api.rest.dependencies import InjectedUseCases, JobRefParam
from keepstep import schemas
from orchestrator.core.spec.experiments import MAX_MEMBERS

router = APIRouter(
    prefix="/jobs/{ref}/report",
    tags=["jobs"],
    responses=error_responses(404, 409, 422),
)
MemberLimitParam = Annotated[
    int,
    Query(
        ge=1,
        le=MAX_MEMBERS,
        description=f"The most members of a sweep, the best first; 1 to {MAX_MEMBERS}.",
    ),
]


@router.get("", summary="Get the report of a sweep or a study")
@threads.in_own_lane
def report(
    use_cases: InjectedUseCases, ref: JobRefParam, limit: MemberLimitParam = 100
) -> schemas.Report:
    """A sweep shows its results so far.

    A study has findings once it has ended. Returns 409 for other jobs.
    """
    return use_cases.reports.report(use_cases.jobs.job(ref), limit)
