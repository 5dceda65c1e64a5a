"""The page with all files of a job."""

from __future__ import annotations

from fastapi import APIRouter, Request, Response

from api.http.pagination import paginate
from api.pages.routes.job import render_job_list
from api.rest.dependencies import CursorParam, InjectedUseCases, JobRefParam
from api.rest.routes.files import STORAGE

PAGE = 200
router = APIRouter()


@router.get("/jobs/{ref}/files")
async def files_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    def render() -> Response:
        job = use_cases.jobs.job(ref)
        rows, next_cursor = paginate(use_cases.files_of(job).list_files_below(), PAGE, cursor)
        return render_job_list(request, use_cases, job, "files", rows, next_cursor)

    return await STORAGE.run_with_timeout(render)
