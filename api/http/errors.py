"""Turns exceptions into problem+json responses (RFC 9457) with a stable ``code``.

Invariants: ``status`` and ``code`` are enough for a program to decide; 422 has one entry for each bad field; 503 says when to retry;
unexpected errors reveal no details to the client.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from typing import Any, get_args

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from keepstep.schemas import FieldProblem, Problem
from orchestrator.adapters.storage.bundles import BundleTooLarge
from orchestrator.adapters.storage.zip_check import BadBundle
from orchestrator.core.spec.errors import MAX_PROBLEMS, InvalidSpec, sentence
from orchestrator.errors import BadCursor, Conflict, Forbidden, KeyReused, NotFound, Refused, Unavailable, Unreadable

log = logging.getLogger(__name__)
MEDIA_TYPE = "application/problem+json"
RETRY_AFTER_S = 2
NAMED = 20  # bad fields in a sentence
TITLES = {
    400: "Bad request", 401: "Not authenticated", 403: "Forbidden", 404: "Not found", 405: "Method not allowed", 408: "Request timeout",
    409: "Conflict", 413: "Content too large", 416: "Range not satisfiable", 422: "Invalid input",
    429: "Too many requests", 500: "Internal error", 503: "Not available now",
}  # fmt: skip
CODE = "keepstep.refusal"  # in the scope of a refused request, for the audit log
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
    """Return the ``responses`` of a route for OpenAPI. Adds 401, 403, 429, 500 and 503, and 408 for routes with a large body (413)."""
    return {
        status: {"description": TITLES[status], "content": {MEDIA_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}}}
        for status in sorted({401, 403, 429, 500, 503, *statuses, *([408] if 413 in statuses else [])})
    }


# One case of ``_answer_to`` answers each of these. Every other exception is a bug.
Expected = (
    ApiProblem | HTTPException | RequestValidationError | ClientDisconnect | InvalidSpec | BadCursor | BadBundle
    | NotFound | Forbidden | Refused | KeyReused | Conflict | Unavailable | Unreadable
)  # fmt: skip


async def _expected(request: Request, error: Expected) -> JSONResponse:
    response = _answer_to(request, error)
    request.scope[CODE] = json.loads(bytes(response.body))["code"]
    return response


def _answer_to(request: Request, error: Expected) -> JSONResponse:
    match error:
        case ApiProblem():
            return answer(error.status, error.code, error.detail, error.errors)
        case HTTPException():
            return answer(error.status_code, CODES.get(error.status_code, "refused"), str(error.detail), headers=error.headers)
        case RequestValidationError():
            return _answer_to(request, invalid(_bad_parameters(request, error)))
        case ClientDisconnect():  # the client is gone, and the server did not fail
            return answer(400, "refused", "the client disconnected before it had sent the whole body")
        case InvalidSpec():
            return _answer_to(request, invalid([FieldProblem(field=each.field, message=each.message) for each in error.problems]))
        case BadCursor():
            return _answer_to(request, invalid([FieldProblem(field="cursor", message=str(error))]))
        case BundleTooLarge():
            return answer(413, "bundle_too_large", str(error))
        case BadBundle():
            return answer(422, "bad_bundle", str(error), [FieldProblem(field="bundle", message=str(error))])
        case NotFound():
            return answer(404, error.code, str(error))
        case Forbidden():
            return answer(403, "forbidden", str(error))
        case Refused(field=str(field)):
            return answer(422, error.code, str(error), [FieldProblem(field=field, message=error.message)])
        case Refused():
            return answer(409, error.code, str(error))
        case KeyReused():
            return answer(409, "idempotency_key_reused", str(error))
        case Conflict():
            return answer(409, "changed_meanwhile", "the job changed while this was being saved; send the request again")
        case Unavailable():
            return answer(503, "unavailable", f"{error}; try again", headers={"Retry-After": str(RETRY_AFTER_S)})
        case Unreadable():
            log.error("%s", error, exc_info=error, extra={"job": error.job_id})
            return answer(500, "record_unreadable", f"{error}; see the server's log for the reason. Other jobs are not affected")


def _bad_parameters(request: Request, error: RequestValidationError) -> list[FieldProblem]:
    """Return the first problem of each parameter. Its description in the route says what is allowed."""
    taken = request.scope["route"].dependant
    allowed = {field.alias: field.field_info.description for field in (*taken.path_params, *taken.query_params, *taken.header_params)}
    found: dict[str, str] = {}
    for item in error.errors():
        field = str(item["loc"][1])
        found.setdefault(field, sentence(item, allowed.get(field)))
    return [FieldProblem(field=field, message=message) for field, message in found.items()]


async def _unexpected(request: Request, error: Exception) -> JSONResponse:
    log.error("%s %s failed", request.method, request.url.path, exc_info=error)
    return answer(500, "internal_error", "the server could not answer because of an internal error; its log has the cause")


HANDLERS: dict[type[Exception], Any] = {**dict.fromkeys(get_args(Expected), _expected), Exception: _unexpected}


def install(app: FastAPI) -> None:
    """Register a handler for every exception."""
    for kind, handler in HANDLERS.items():
        app.add_exception_handler(kind, handler)
