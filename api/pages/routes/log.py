"""The log of a job. The job's page loads its lines from here too, so that slow storage does not delay it."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query, Request, Response
from pydantic import BeforeValidator, NonNegativeInt

from api.http import threads
from api.http.errors import ApiProblem
from api.pages.rendering import page
from api.pages.views.log import rows
from api.rest.dependencies import Ref, ServerContext
from api.rest.routes.logs import find_lines
from orchestrator.adapters.storage.log_search import MAX_LINES, MAX_S, Found
from orchestrator.errors import Unavailable

WAIT_S = MAX_S + 2  # on storage that is only slow, a search stops after MAX_S and returns what it has
router = APIRouter()
Number = Annotated[NonNegativeInt | None, BeforeValidator(lambda text: text or None), Query(description="0 or more; empty means all.")]
Search = Annotated[str, Query(max_length=200, description="At most 200 characters.")]


@router.get("/jobs/{ref}/logs")
async def log(
    here: ServerContext, request: Request, ref: Ref, search: Search = "", rank: Number = None, generation: Number = None
) -> Response:
    job = await threads.STREAMS.run(here.service.job, ref)
    found, status, problem = Found([], complete=True), 200, ""
    try:
        found = await find_lines(here, job, search, rank, generation, MAX_LINES, WAIT_S)
    except ApiProblem as error:
        status, problem = error.status, error.detail
    except Unavailable as error:
        status, problem = 503, f"{error}; try again"

    def render() -> Response:
        lines = rows(found, search)
        result = {"lines": lines, "complete": found.complete and len(lines) == len(found.lines), "problem": problem}
        wanted = {"search": search, "rank": rank, "generation": generation}
        return page(request, "job/log_page.html", status, job=job, log_wanted=wanted, log_result=result)

    return await threads.STREAMS.run(render)
