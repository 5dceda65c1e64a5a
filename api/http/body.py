"""Reads request bodies with size and time limits, and validates JSON strictly, with one error for
each bad field.

Invariants: a client must keep sending; the cost of a body depends on its size, not on its errors;
large bodies are parsed in a thread, so that they do not block other requests.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Any, TypeVar

from fastapi import Depends, Request
from pydantic import BaseModel, ConfigDict, ValidationError
from python_multipart.multipart import parse_options_header
from starlette.datastructures import FormData
from starlette.formparsers import MultiPartException, MultiPartParser

from api.http import threads
from api.http.errors import HttpError, validation_error
from api.http.request_limits import reserve_memory
from keepstep.client.submission.job_file import load_json
from keepstep.common.validation.duplicate_keys import TWICE, KeyValuePairs, find_duplicate_keys
from keepstep.common.validation.json_limits import has_more_entries
from keepstep.common.validation.limits import MAX_PACKED
from keepstep.schemas import FieldProblem
from orchestrator.core.spec import errors
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.core.spec.value_types import SUBMITTED

MAX_JSON_BYTES = 1024 * 1024  # bytes
# In all lists and mappings of a body together; the largest valid job spec has half as many.
MAX_ENTRIES = 5000
LARGE_BODY_BYTES = 16 * 1024  # larger bodies are parsed in a thread
# A client that sends fewer bytes in this time has stalled.
STALLED_S = 30.0
STALLED_BYTES = 16 * 1024
MULTIPART = "multipart/form-data"
MAX_PARTS = 10  # text fields of a multipart form
# Starlette would use any codec, and punycode takes quadratic time.
CHARSETS = (b"utf-8", b"utf8", b"us-ascii", b"iso-8859-1")
Model = TypeVar("Model", bound=BaseModel)


def json_body(model: type[Model], required: bool = True) -> Callable[[Request], Awaitable[Model]]:
    """Return a dependency that reads ``model`` from the body.

    Unless ``required``, an empty body means all defaults.
    """

    async def read(request: Request) -> Model:
        body = await read_body(request)
        if not body and not required:
            return await parse_json(model, b"{}")
        return await parse_json(model, body)

    return read


async def parse_json(model: type[Model], body: bytes | bytearray) -> Model:
    """Validate a body without blocking other requests. Raises HttpError 422."""
    if len(body) < LARGE_BODY_BYTES:
        return validate_body(model, body)
    return await threads.BODIES.run_with_timeout(validate_body, model, body)


def validate_body(model: type[Model], body: bytes | bytearray) -> Model:
    """Parse a JSON body into ``model``. Raises HttpError 422, also for a duplicate key."""
    if has_more_entries(body, MAX_ENTRIES):  # before validation, which is slowest for invalid input
        message = (
            f"has too many entries; a body may have {MAX_ENTRIES} in all its lists and mappings "
            "together"
        )
        raise validation_error([FieldProblem(field="", message=message)])
    try:
        # ``SUBMITTED`` makes a job spec require the values of its secrets.
        parsed = model.model_validate_json(body, context=SUBMITTED)
        if model is JobSpec:
            # Numbers in `command` and `env` become text, and pydantic would turn 3.10 into "3.1".
            # ``load_json`` keeps them as written, so validate its result if that differs.
            as_written = load_json(body)
            if as_written != json.loads(body):
                parsed = model.model_validate_json(json.dumps(as_written), context=SUBMITTED)
    except ValidationError as error:
        raise validation_error(_list_problems(error, model)) from error
    # pydantic silently keeps only one value of a repeated key, so look for such keys separately.
    duplicate_keys = list(find_duplicate_keys(json.loads(body, object_pairs_hook=KeyValuePairs)))
    if duplicate_keys:
        raise validation_error([FieldProblem(field=name, message=TWICE) for name in duplicate_keys])
    return parsed


class NoFields(BaseModel):
    """The body of a request that takes no fields."""

    model_config = ConfigDict(extra="forbid")


no_fields = Depends(json_body(NoFields, required=False))


def request_body(model: type[BaseModel], required: bool = True) -> dict[str, Any]:
    """Return the description of the request body for ``openapi_extra``."""
    schema = {"$ref": f"#/components/schemas/{model.__name__}"}
    return {
        "requestBody": {"required": required, "content": {"application/json": {"schema": schema}}}
    }


async def stream_body(request: Request) -> AsyncIterator[bytes]:
    """Yield the body as it arrives. Raises HttpError 408 if the client stalls.

    A client stalls if we have waited ``STALLED_S`` for it in all, and got less than
    ``STALLED_BYTES`` meanwhile. The time in which our caller handles a chunk does not count.
    """
    chunks = aiter(request.stream())
    waited_s = 0.0
    received_bytes = 0
    while True:
        began = time.monotonic()
        try:
            async with asyncio.timeout(STALLED_S - waited_s):
                chunk = await anext(chunks, None)
        except TimeoutError as error:
            detail = (
                f"less than {STALLED_BYTES} bytes of the body came within {STALLED_S:g} s; "
                "send the request again"
            )
            raise HttpError(408, "upload_stalled", detail) from error
        if chunk is None:
            return
        waited_s = waited_s + time.monotonic() - began
        received_bytes = received_bytes + len(chunk)
        if received_bytes >= STALLED_BYTES:  # enough progress, so the time limit starts over
            waited_s = 0.0
            received_bytes = 0
        yield chunk


async def read_body(request: Request) -> bytearray:
    """Return the whole body. Raises HttpError if it is too large or stalls."""
    body = bytearray()
    async for chunk in stream_body(request):
        # Count the chunk against the memory that this user's open requests may take.
        reserve_memory(request, len(chunk))
        body += chunk
        if len(body) > MAX_JSON_BYTES:
            raise HttpError(
                413,
                "body_too_large",
                f"a body may have {MAX_JSON_BYTES} bytes; put long text into a file of the bundle",
            )
    return body


def media_type(request: Request) -> str:
    """Return the Content-Type without its parameters."""
    return request.headers.get("content-type", "").partition(";")[0].strip().lower()


class _WholeFormParser(MultiPartParser):
    """A multipart parser that records whether the form was complete.

    Starlette silently drops the last part of a form that ends too early.
    """

    has_ended = False

    def on_end(self) -> None:
        self.has_ended = True

    def close_files(self) -> None:
        for file in self._files_to_close_on_error:
            file.close()


async def read_form(request: Request, max_files: int) -> FormData:
    """Read a multipart form.

    Large files go to disk, without a name. Raises HttpError if it is too large, malformed or
    stalls.
    """
    _, options = parse_options_header(request.headers["content-type"])
    if options.get(b"charset", b"utf-8").lower() not in CHARSETS:
        raise HttpError(400, "refused", "a form must be encoded in UTF-8")
    parser = _WholeFormParser(
        request.headers,
        _form_chunks(request),
        max_files=max_files,
        max_fields=MAX_PARTS,
        max_part_size=MAX_JSON_BYTES,
    )
    try:
        form = await parser.parse()
    except MultiPartException as error:
        detail = (
            f"a form may have one archive of code, and {MAX_PARTS} fields of {MAX_JSON_BYTES} "
            f"bytes each. {error.message}"
        )
        raise HttpError(400, "refused", detail) from error
    if not parser.has_ended:
        parser.close_files()
        raise HttpError(
            400, "refused", "the form ends before its closing boundary; send the request again"
        )
    return form


async def _form_chunks(request: Request) -> AsyncGenerator[bytes]:
    """Yield a form's body as it arrives. Raises HttpError if it is too large or stalls."""
    received_bytes = 0
    async for chunk in stream_body(request):
        # Only text fields stay in memory, and they cannot be larger than this. Files go to disk.
        if received_bytes < MAX_PARTS * MAX_JSON_BYTES:
            reserve_memory(request, len(chunk))
        received_bytes += len(chunk)
        # A form has room for the largest archive of code, plus the job spec.
        if received_bytes > MAX_PACKED + MAX_JSON_BYTES:
            detail = (
                f"the code is larger than {MAX_PACKED // 1024**2} MiB; "
                "leave data out and read it from shared storage"
            )
            raise HttpError(413, "bundle_too_large", detail)
        yield chunk


def _list_problems(error: ValidationError, model: type[BaseModel]) -> list[FieldProblem]:
    if error.error_count() == 1:
        [only] = error.errors()
        if only["type"] == "json_invalid":
            return [FieldProblem(field="", message=f"not valid JSON in UTF-8: {only['msg']}")]
    return [
        FieldProblem(field=problem.field, message=problem.message)
        for problem in errors.list_field_errors(error, model)
    ]
