"""The log of a job.

The job's page loads its lines from here too, so that slow storage does not delay it.
"""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query, Request, Response
from fastapi.concurrency import run_in_threadpool
from pydantic import BeforeValidator, NonNegativeInt

from api.http.errors import HttpError
from api.pages.rendering import render_page
from api.pages.views.log import build_log_rows
from api.rest.dependencies import InjectedUseCases, JobRefParam
from api.rest.routes.logs import find_lines
from orchestrator.adapters.storage.log_search import MAX_LINES, MAX_S, LogSearchResult
from orchestrator.errors import Unavailable

# On storage that is only slow, a search stops after MAX_S and returns what it has.
WAIT_S = MAX_S + 2
router = APIRouter()
OptionalNumberParam = Annotated[
    NonNegativeInt | None,
    BeforeValidator(lambda text: text or None),
    Query(description="0 or more; empty means all."),
]
LogSearchParam = Annotated[str, Query(max_length=200, description="At most 200 characters.")]


@router.get("/jobs/{ref}/logs")
async def log(
    use_cases: InjectedUseCases,
    request: Request,
    ref: JobRefParam,
    search: LogSearchParam = "",
    rank: OptionalNumberParam = None,
    generation: OptionalNumberParam = None,
) -> Response:
    job = await run_in_threadpool(use_cases.jobs.job, ref)
    # If the search fails, the page still appears, without lines and with the problem.
    matches = LogSearchResult([], complete=True)
    status = 200
    problem = ""
    try:
        matches = await find_lines(use_cases, job, search, rank, generation, MAX_LINES, WAIT_S)
    except HttpError as error:
        status = error.status
        problem = error.detail
    except Unavailable as error:
        status = 503
        problem = f"{error}; try again"

    def render() -> Response:
        # This drops the lines that do not fit on a page.
        lines = build_log_rows(matches, search)
        result = {
            "lines": lines,
            "complete": matches.complete and len(lines) == len(matches.lines),
            "problem": problem,
        }
        filters = {"search": search, "rank": rank, "generation": generation}
        return render_page(
            request, "job/log_page.html", status, job=job, log_wanted=filters, log_result=result
        )

    return await run_in_threadpool(render)
