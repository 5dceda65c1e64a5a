"""Limits the size of request bodies, and reads forms. FastAPI parses the JSON bodies."""

from typing import Any, NamedTuple

from fastapi import Request
from pydantic import BaseModel, ConfigDict, model_validator
from pydantic_core import PydanticSerializationError, to_json
from python_multipart.multipart import parse_options_header
from starlette.datastructures import FormData, MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from api.http.errors import HttpError
from keepstep.common.validation import MAX_PACKED
from orchestrator.jobs.spec.value_types import make_spec_error

MAX_JSON_BYTES = 1024 * 1024
MULTIPART = "multipart/form-data"
MAX_FIELDS = 200  # of a form
# Starlette would use any codec, and some make text that is not valid Unicode.
CHARSETS = (b"utf-8", b"utf8", b"us-ascii", b"iso-8859-1")
# What curl and others send by default.
GENERIC_TYPES = ("", "application/x-www-form-urlencoded", "application/octet-stream", "text/plain")


class BodyLimit(NamedTuple):
    """The most bytes of a body, and the ``code`` and ``detail`` of the answer 413 above that."""

    size: int
    code: str
    detail: str


DEFAULT_LIMIT = BodyLimit(
    MAX_JSON_BYTES,
    "body_too_large",
    f"a body may have {MAX_JSON_BYTES} bytes; put long text into a file of the code",
)
CODE_LIMIT = BodyLimit(
    MAX_PACKED + MAX_JSON_BYTES,  # the largest archive, and a job spec
    "bundle_too_large",
    f"the code is larger than {MAX_PACKED // 1024**2} MiB; "
    "leave data out and read it from shared storage",
)
_LIMIT_KEY = "keepstep.body_limit"  # in the scope of a request


def set_limit(request: Request, limit: BodyLimit) -> None:
    """Replace ``DEFAULT_LIMIT`` for this request. Call this before you read the body."""
    request.scope[_LIMIT_KEY] = limit


class BodyMiddleware:
    """Raises HttpError 413 in whoever reads more of a body than its limit allows."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        received_bytes = 0

        async def receive_within_limit() -> Message:
            nonlocal received_bytes
            message = await receive()
            received_bytes += len(message.get("body", b""))
            limit = scope.get(_LIMIT_KEY, DEFAULT_LIMIT)
            if received_bytes > limit.size:
                raise HttpError(413, limit.code, limit.detail)
            return message

        is_rest_call = scope.get("path", "").startswith("/api/")
        if is_rest_call and media_type(Request(scope)) in GENERIC_TYPES:
            # FastAPI parses only what is labeled as JSON, and `curl -d` should work too.
            MutableHeaders(scope=scope)["content-type"] = "application/json"
        await self._app(scope, receive_within_limit, send)


class RequestBody(BaseModel):
    """The base of JSON bodies: no unknown fields, and no conversions between types."""

    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _require_unicode(cls, fields: Any) -> Any:
        try:
            to_json(fields)
        except PydanticSerializationError:
            raise make_spec_error("must be valid Unicode without lone surrogates") from None
        return fields


def media_type(request: Request) -> str:
    """Return the Content-Type without its parameters."""
    return request.headers.get("content-type", "").partition(";")[0].strip().lower()


async def read_form(request: Request, max_files: int) -> FormData:
    """Read a URL-encoded or multipart form. Its files go to disk, without a name.

    Raises HttpError or HTTPException if it is too large or malformed.
    """
    _, options = parse_options_header(request.headers.get("content-type"))
    if options.get(b"charset", b"utf-8").lower() not in CHARSETS:
        raise HttpError(400, "refused", "a form must be encoded in UTF-8")
    if max_files and media_type(request) == MULTIPART:
        set_limit(request, CODE_LIMIT)
    return await request.form(
        max_files=max_files, max_fields=MAX_FIELDS, max_part_size=MAX_JSON_BYTES
    )
