"""The page of a job's log. Its script loads the lines from the REST API."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query, Request, Response
from pydantic import BeforeValidator, NonNegativeInt

from api.pages.routes.job import render_job_page
from api.rest.dependencies import InjectedUseCases, JobRefParam

router = APIRouter()
OptionalNumberParam = Annotated[
    NonNegativeInt | None,
    BeforeValidator(lambda text: text or None),
    Query(description="0 or more; empty means all."),
]


@router.get("/jobs/{ref}/logs")
def log(
    use_cases: InjectedUseCases,
    request: Request,
    ref: JobRefParam,
    rank: OptionalNumberParam = None,
    generation: OptionalNumberParam = None,
) -> Response:
    filters = {"rank": rank, "generation": generation}
    job = use_cases.jobs.job(ref)
    return render_job_page(request, use_cases, job, "job/log_page.html", log_wanted=filters)
