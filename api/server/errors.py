"""Turns exceptions into problem+json responses (RFC 9457) with a stable ``code``.

Invariants: ``status`` and ``code`` are enough for a program to decide; 422 has one entry for each bad field; 503 says when to retry;
unexpected errors reveal no details to the client.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from keepstep.client.answers import FieldProblem, Problem
from orchestrator.adapters.storage.bundles import BundleTooLarge
from orchestrator.adapters.storage.zip_check import BadBundle
from orchestrator.core.spec_errors import MAX_PROBLEMS, InvalidSpec, sentence
from orchestrator.errors import BadCursor, Conflict, KeyReused, NotFound, Refused, Unavailable, Unreadable

log = logging.getLogger(__name__)
MEDIA_TYPE = "application/problem+json"
RETRY_AFTER_S = 2
NAMED = 20  # bad fields in a sentence
TITLES = {
    400: "Bad request", 401: "Not authenticated", 403: "Forbidden", 404: "Not found", 405: "Method not allowed", 408: "Request timeout",
    409: "Conflict", 413: "Content too large", 422: "Invalid input", 500: "Internal error", 503: "Not available now",
}  # fmt: skip
CODES = {401: "not_authenticated", 404: "no_such_route", 405: "method_not_allowed"}


class ApiProblem(Exception):
    """An error response that the HTTP layer itself decides on."""

    def __init__(self, status: int, code: str, detail: str, errors: Sequence[FieldProblem] = ()) -> None:
        super().__init__(detail)
        self.status, self.code, self.detail, self.errors = status, code, detail, list(errors)


def invalid(errors: Sequence[FieldProblem]) -> ApiProblem:
    """Return a 422 error that lists the first MAX_PROBLEMS bad fields."""
    names = ", ".join(error["field"] or "the body" for error in errors[:NAMED])
    too_many, others = len(errors) > MAX_PROBLEMS, min(len(errors), MAX_PROBLEMS) - NAMED
    more = f" and {'more than ' * too_many}{others} others" if others > 0 else ""
    return ApiProblem(422, "invalid_input", f"not accepted: {names}{more}", errors[:MAX_PROBLEMS])


def answer(
    status: int, code: str, detail: str, errors: Sequence[FieldProblem] = (), headers: Mapping[str, str] | None = None
) -> JSONResponse:
    problem = Problem(type="about:blank", title=TITLES.get(status, "Error"), status=status, code=code, detail=detail, errors=list(errors))
    return JSONResponse(problem, status, media_type=MEDIA_TYPE, headers=dict(headers or {}))


def documented(*statuses: int) -> dict[int | str, dict[str, object]]:
    """Return the ``responses`` of a route for OpenAPI. Adds 401, 500 and 503, and 408 for routes with a large body (413)."""
    return {
        status: {"description": TITLES[status], "content": {MEDIA_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}}}
        for status in sorted({401, 500, 503, *statuses, *([408] if 413 in statuses else [])})
    }


def _descriptions(request: Request) -> dict[str, str | None]:
    """Return the descriptions of the route's parameters by name."""
    taken = request.scope["route"].dependant
    return {field.alias: field.field_info.description for field in (*taken.path_params, *taken.query_params, *taken.header_params)}


async def _api(_: Request, error: ApiProblem) -> JSONResponse:
    return answer(error.status, error.code, error.detail, error.errors)


async def _not_found(_: Request, error: NotFound) -> JSONResponse:
    return answer(404, error.code, str(error))


async def _refused(_: Request, error: Refused) -> JSONResponse:
    if error.field is None:
        return answer(409, error.code, str(error))
    return answer(422, error.code, str(error), [FieldProblem(field=error.field, message=error.message)])


async def _spec(_: Request, error: InvalidSpec) -> JSONResponse:
    return await _api(_, invalid([FieldProblem(field=problem.field, message=problem.message) for problem in error.problems]))


async def _reused(_: Request, error: KeyReused) -> JSONResponse:
    return answer(409, "idempotency_key_reused", str(error))


async def _conflict(_: Request, __: Conflict) -> JSONResponse:
    return answer(409, "changed_meanwhile", "the job changed while this was being saved; send the request again")


async def _cursor(_: Request, error: BadCursor) -> JSONResponse:
    return await _api(_, invalid([FieldProblem(field="cursor", message=str(error))]))


async def _unavailable(_: Request, error: Unavailable) -> JSONResponse:
    return answer(503, "unavailable", f"{error}; try again", headers={"Retry-After": str(RETRY_AFTER_S)})


async def _unreadable(_: Request, error: Unreadable) -> JSONResponse:
    log.error("%s", error, exc_info=error, extra={"job": error.job_id})
    return answer(500, "record_unreadable", f"{error}; see the server's log for the reason. Other jobs are not affected")


async def _bundle(_: Request, error: BadBundle) -> JSONResponse:
    if isinstance(error, BundleTooLarge):
        return answer(413, "bundle_too_large", str(error))
    return answer(422, "bad_bundle", str(error), [FieldProblem(field="bundle", message=str(error))])


async def _parameters(request: Request, error: RequestValidationError) -> JSONResponse:
    allowed = _descriptions(request)
    found: dict[str, str] = {}
    for item in error.errors():
        field = str(item["loc"][1])
        found.setdefault(field, sentence(item, allowed.get(field)))
    return await _api(request, invalid([FieldProblem(field=field, message=message) for field, message in found.items()]))


async def _http(_: Request, error: HTTPException) -> JSONResponse:
    return answer(error.status_code, CODES.get(error.status_code, "refused"), str(error.detail), headers=error.headers)


async def _broken_off(_: Request, __: ClientDisconnect) -> JSONResponse:
    return answer(
        400, "refused", "the client disconnected before it had sent the whole body"
    )  # the client is gone, and the server did not fail


async def _unexpected(request: Request, error: Exception) -> JSONResponse:
    log.error("%s %s failed", request.method, request.url.path, exc_info=error)
    return answer(500, "internal_error", "the server could not answer because of an internal error; its log has the cause")


HANDLERS: dict[type[Exception], Any] = {
    ApiProblem: _api,
    NotFound: _not_found,
    Refused: _refused,
    InvalidSpec: _spec,
    KeyReused: _reused,
    Conflict: _conflict,
    BadCursor: _cursor,
    Unavailable: _unavailable,
    Unreadable: _unreadable,
    BadBundle: _bundle,
    RequestValidationError: _parameters,
    HTTPException: _http,
    ClientDisconnect: _broken_off,
    Exception: _unexpected,
}


def install(app: FastAPI) -> None:
    """Register a handler for every exception."""
    for kind, handler in HANDLERS.items():
        app.add_exception_handler(kind, handler)
