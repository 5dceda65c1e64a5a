"""The page with all files of a job."""

from __future__ import annotations

from fastapi import APIRouter, Request, Response

from api.http import threads
from api.http.pagination import page_of
from api.pages import rendering
from api.rest.dependencies import Cursor, Ref, ServerContext
from api.rest.routes.files import STORAGE

PAGE = 200
router = APIRouter(route_class=threads.Route)


@router.get("/jobs/{ref}/files")
async def files_page(request: Request, here: ServerContext, ref: Ref, cursor: Cursor = None) -> Response:
    def render() -> Response:
        job = here.service.job(ref)
        rows, following = page_of(here.files_of(job).below(), PAGE, cursor)
        return rendering.page(request, "job/list.html", job=job, kind="files", rows=rows, following=following)

    return await STORAGE.ask(render)
