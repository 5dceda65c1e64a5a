"""Adds the web pages to the HTTP application.

A browser sees the REST API's errors as pages, with the same status and message.
"""

import json
from collections.abc import Awaitable, Callable
from functools import partial

from fastapi import APIRouter, Depends, FastAPI, Request, Response

from api.http import errors, headers
from api.pages import formats, rendering
from api.pages.rendering import render_page
from api.pages.routes import job, job_list, login, nodes, submit, teams
from api.security import auth
from keepstep.schemas import Problem

ROUTERS: tuple[APIRouter, ...] = (
    job.router,
    login.router,
    job_list.router,
    nodes.router,
    submit.router,
    teams.router,
)


def install_pages(app: FastAPI) -> None:
    """Add all pages. No route of ROUTERS can skip the CSRF check."""
    install_error_pages(app)
    app.add_middleware(formats.TimeZoneMiddleware)
    for router in (rendering.router, login.public):
        app.include_router(router, include_in_schema=False)
    for router in ROUTERS:
        app.include_router(
            router, include_in_schema=False, dependencies=[Depends(rendering.read_checked_form)]
        )


DETAILS = {
    "no_such_route": "there is no page at this address",
    "method_not_allowed": "you can't open this address directly",
}
RELOAD_S = 5


def install_error_pages(app: FastAPI) -> None:
    """Register the error handlers of the REST API, wrapped so that a browser gets a page."""
    for kind, handler in errors.HANDLERS.items():
        app.add_exception_handler(kind, partial(_render_error, handler))


async def _render_error(
    handler: Callable[[Request, Exception], Awaitable[Response]], request: Request, error: Exception
) -> Response:
    """Let the REST API's ``handler`` answer, and turn its answer into a page for a browser."""
    json_response = await handler(request, error)
    if not auth.wants_page(request):
        return json_response
    problem: Problem = json.loads(bytes(json_response.body))
    # An outage may pass, so the page reloads itself, unless that would repeat a change.
    reload_s = RELOAD_S if problem["status"] == 503 and request.method == "GET" else None
    detail = DETAILS.get(problem["code"], problem["detail"])
    page = render_page(
        request, "error.html", problem["status"], problem=problem, detail=detail, reload_s=reload_s
    )
    # Keep headers such as Retry-After, but not those that describe the JSON body.
    page.headers.update(
        {
            name: value
            for name, value in json_response.headers.items()
            if not name.startswith("content-")
        }
    )
    # Middleware usually adds these headers, but the answer to an unexpected error bypasses it.
    page.headers.update(headers.HEADERS)
    return page
