"""Turns exceptions into problem+json responses (RFC 9457) with a stable ``code``.

Invariants: ``status`` and ``code`` are enough for a program to decide; 422 has one entry for each
bad field; 503 says when to retry; unexpected errors reveal no details to the client.
"""

import json
import logging
from collections.abc import Mapping, Sequence
from typing import Any, get_args

from fastapi import Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from keepstep.schemas import FieldProblem, Problem
from orchestrator.errors import (
    BadCursorError,
    ForbiddenError,
    KeyReusedError,
    NotFoundError,
    RefusedError,
    Unavailable,
    UnreadableRecordError,
    VersionConflictError,
)
from orchestrator.jobs.spec.errors import (
    MAX_PROBLEMS,
    InvalidSpecError,
    describe_errors,
    describe_field_error,
)
from orchestrator.storage.bundles import BadBundleError, BundleTooLargeError

log = logging.getLogger(__name__)
MEDIA_TYPE = "application/problem+json"
RETRY_AFTER_S = 2
MAX_NAMED_FIELDS = 20  # bad fields in a sentence
TITLES = {
    400: "Bad request",
    401: "Not authenticated",
    403: "Forbidden",
    404: "Not found",
    405: "Method not allowed",
    409: "Conflict",
    413: "Content too large",
    416: "Range not satisfiable",
    422: "Invalid input",
    429: "Too many requests",
    500: "Internal error",
    503: "Not available now",
}
REFUSAL_CODE_KEY = "keepstep.refusal"  # in the scope of a refused request, for the audit log
CODES = {401: "not_authenticated", 404: "no_such_route", 405: "method_not_allowed"}


class HttpError(Exception):
    """An error response that the HTTP layer itself decides on."""

    def __init__(
        self, status: int, code: str, detail: str, errors: Sequence[FieldProblem] = ()
    ) -> None:
        super().__init__(detail)
        self.status = status
        self.code = code
        self.detail = detail
        self.errors = list(errors)


def validation_error(errors: Sequence[FieldProblem]) -> HttpError:
    """Return a 422 error that lists the first MAX_PROBLEMS bad fields."""
    names = ", ".join(error["field"] or "the body" for error in errors[:MAX_NAMED_FIELDS])
    detail = f"not accepted: {names}"
    unnamed_count = min(len(errors), MAX_PROBLEMS) - MAX_NAMED_FIELDS
    if unnamed_count > 0:
        qualifier = "more than " if len(errors) > MAX_PROBLEMS else ""
        detail += f" and {qualifier}{unnamed_count} others"
    return HttpError(422, "invalid_input", detail, errors[:MAX_PROBLEMS])


def problem_response(
    status: int,
    code: str,
    detail: str,
    errors: Sequence[FieldProblem] = (),
    headers: Mapping[str, str] | None = None,
) -> JSONResponse:
    problem = Problem(
        type="about:blank",
        title=TITLES.get(status, "Error"),
        status=status,
        code=code,
        detail=detail,
        errors=list(errors),
    )
    return JSONResponse(problem, status, media_type=MEDIA_TYPE, headers=dict(headers or {}))


def error_responses(*statuses: int) -> dict[int | str, dict[str, object]]:
    """Return the ``responses`` of a route for OpenAPI.

    Adds 400, 401, 403, 429, 500 and 503, which any route may return.
    """
    all_statuses = {400, 401, 403, 429, 500, 503, *statuses}
    return {
        status: {
            "description": TITLES[status],
            "content": {MEDIA_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}},
        }
        for status in sorted(all_statuses)
    }


# One case of ``_build_response`` answers each of these. Every other exception is a bug.
ExpectedError = (
    HttpError
    | HTTPException
    | RequestValidationError
    | ClientDisconnect
    | InvalidSpecError
    | BadCursorError
    | BadBundleError
    | NotFoundError
    | ForbiddenError
    | RefusedError
    | KeyReusedError
    | VersionConflictError
    | Unavailable
    | UnreadableRecordError
)


async def _handle_expected(request: Request, error: ExpectedError) -> JSONResponse:
    """Answer with a problem response, and leave its code in the scope for the audit log."""
    response = _build_response(request, error)
    request.scope[REFUSAL_CODE_KEY] = json.loads(bytes(response.body))["code"]
    return response


def _build_response(request: Request, error: ExpectedError) -> JSONResponse:
    """Map an expected error to its HTTP status, code and message."""
    match error:
        case HttpError():
            return problem_response(error.status, error.code, error.detail, error.errors)
        case HTTPException(__cause__=cause) if isinstance(cause, ExpectedError):
            return _build_response(request, cause)  # FastAPI wraps the errors of reading a body
        case HTTPException():
            return problem_response(
                error.status_code,
                CODES.get(error.status_code, "refused"),
                str(error.detail),
                headers=error.headers,
            )
        case RequestValidationError():
            problems = _list_body_problems(request, error) + _list_parameter_problems(
                request, error
            )
            return _build_response(request, validation_error(problems))
        case ClientDisconnect():  # the client is gone, and the server did not fail
            return problem_response(
                400, "refused", "the client disconnected before it had sent the whole body"
            )
        case InvalidSpecError():
            problems = [
                FieldProblem(field=problem.field, message=problem.message)
                for problem in error.problems
            ]
            return _build_response(request, validation_error(problems))
        case BadCursorError():
            return _build_response(
                request, validation_error([FieldProblem(field="cursor", message=str(error))])
            )
        case BundleTooLargeError():
            return problem_response(413, "bundle_too_large", str(error))
        case BadBundleError():
            return problem_response(
                422, "bad_bundle", str(error), [FieldProblem(field="bundle", message=str(error))]
            )
        case NotFoundError():
            return problem_response(404, error.code, str(error))
        case ForbiddenError():
            return problem_response(403, "forbidden", str(error))
        case RefusedError(field=str(field)):
            return problem_response(
                422, error.code, str(error), [FieldProblem(field=field, message=error.message)]
            )
        case RefusedError():
            return problem_response(409, error.code, str(error))
        case KeyReusedError():
            return problem_response(409, "idempotency_key_reused", str(error))
        case VersionConflictError():
            return problem_response(
                409,
                "changed_meanwhile",
                "the job changed while this was being saved; send the request again",
            )
        case Unavailable():
            return problem_response(
                503,
                "unavailable",
                f"{error}; try again",
                headers={"Retry-After": str(RETRY_AFTER_S)},
            )
        case UnreadableRecordError():
            log.error("%s", error, exc_info=error, extra={"job": error.job_id})
            return problem_response(
                500,
                "record_unreadable",
                f"{error}; see the server's log for the reason. Other jobs are not affected",
            )


def _list_body_problems(request: Request, error: RequestValidationError) -> list[FieldProblem]:
    items = [item | {"loc": item["loc"][1:]} for item in error.errors() if item["loc"][0] == "body"]
    if not items:
        return []
    if items[0]["type"] == "json_invalid":
        return [FieldProblem(field="", message=f"not valid JSON: {items[0]['ctx']['error']}")]
    model = request.scope["route"].body_field.field_info.annotation
    return [
        FieldProblem(field=problem.field, message=problem.message)
        for problem in describe_errors(items, model)
    ]


def _list_parameter_problems(request: Request, error: RequestValidationError) -> list[FieldProblem]:
    """Return the first problem of each bad path, query or header parameter.

    The message uses the parameter's description in the route, which says what is allowed.
    """
    route_inputs = request.scope["route"].dependant
    descriptions = {
        field.alias: field.field_info.description
        for field in (
            *route_inputs.path_params,
            *route_inputs.query_params,
            *route_inputs.header_params,
        )
    }
    messages_by_field: dict[str, str] = {}
    for item in error.errors():
        if item["loc"][0] == "body":
            continue
        field = str(item["loc"][1])  # "loc" is like ("query", "limit")
        messages_by_field.setdefault(field, describe_field_error(item, descriptions.get(field)))
    return [
        FieldProblem(field=field, message=message) for field, message in messages_by_field.items()
    ]


async def _handle_unexpected(request: Request, error: Exception) -> JSONResponse:
    log.error("%s %s failed", request.method, request.url.path, exc_info=error)
    return problem_response(
        500,
        "internal_error",
        "the server could not answer because of an internal error; its log has the cause",
    )


HANDLERS: dict[type[Exception], Any] = {
    **dict.fromkeys(get_args(ExpectedError), _handle_expected),
    Exception: _handle_unexpected,
}
