"""Reads posted forms and checks their CSRF value."""

from __future__ import annotations

import hmac
import re
from collections.abc import Mapping
from typing import IO, Annotated

from fastapi import Depends, Request
from pydantic import ValidationError

from api.http import body, threads
from api.http.errors import HttpError
from api.security import sessions
from orchestrator.core.spec.errors import InvalidSpecError, list_field_errors

MAX_FIELDS = 200
_ESCAPES = re.compile(rb"(?:%[0-9A-Fa-f]{2})++")
UPLOADED_FILE_KEY = "keepstep.file"  # key in the scope of a request


async def read_form_fields(request: Request) -> dict[str, str]:
    """Return the fields of a URL-encoded form.

    Raises HttpError if it is too large, malformed or stalls.
    """
    data = await body.read_body(request)
    try:
        if len(data) < body.LARGE_BODY_BYTES:
            return _parse_form(data)
        # Parse a large form in a thread, so that it does not block other requests.
        return await threads.BODIES.run_with_timeout(_parse_form, data)
    except ValueError as error:
        raise HttpError(
            400, "refused", f"a form must be URL-encoded and have at most {MAX_FIELDS} fields"
        ) from error


def _parse_form(data: bytearray) -> dict[str, str]:
    if data.count(b"&") >= MAX_FIELDS:
        raise ValueError("too many fields")
    pairs = (field.partition("=") for field in data.decode().split("&") if field)
    return {_unquote(name): _unquote(value) for name, _, value in pairs}


def _unquote(text: str) -> str:
    """Decode URL-encoded text.

    This replaces ``unquote_plus``, which in Python 3.11 needs 160 bytes for each percent sign.
    """
    quoted = text.replace("+", " ").encode()
    plain = bytearray()
    copied_up_to = 0
    for escapes in _ESCAPES.finditer(quoted):
        plain += quoted[copied_up_to : escapes.start()]
        plain += bytes.fromhex(escapes[0].replace(b"%", b"").decode())
        copied_up_to = escapes.end()
    return (plain + quoted[copied_up_to:]).decode(errors="replace")


async def _read_multipart_fields(request: Request) -> dict[str, str]:
    """Return the text fields of a multipart form, and keep its file for ``get_uploaded_file``.

    Raises like ``read_form_fields``.
    """
    parts = await body.read_form(request, max_files=1)
    files = [part.file for part in parts.values() if not isinstance(part, str) and part.filename]
    request.scope[UPLOADED_FILE_KEY] = files[0] if files else None
    return {name: part for name, part in parts.items() if isinstance(part, str)}


def get_uploaded_file(request: Request) -> IO[bytes] | None:
    """Return the file that came with a checked form.

    It has no name on disk, so it disappears with the request.
    """
    return request.scope.get(UPLOADED_FILE_KEY)


def validate_form(model: type[body.Model], fields: Mapping[str, str]) -> body.Model:
    """Convert the text of a form to ``model``.

    Empty fields get their defaults. Raises InvalidSpecError.
    """
    try:
        return model.model_validate(
            {name: text for name, text in fields.items() if text}, strict=False
        )
    except ValidationError as error:
        raise InvalidSpecError(*list_field_errors(error, model)) from error


async def read_checked_form(request: Request) -> dict[str, str]:
    """Return the fields of the form without ``csrf``.

    Raises HttpError 403 if that value belongs to another session.
    """
    if request.method == "GET":
        return {}
    if body.media_type(request) == body.MULTIPART:
        fields = await _read_multipart_fields(request)
    else:
        fields = await read_form_fields(request)
    sent_csrf = fields.pop("csrf", "").encode(errors="replace")
    if not hmac.compare_digest(sent_csrf, sessions.get_csrf_value(request.scope).encode()):
        raise HttpError(
            403,
            "form_expired",
            "this form is out of date, so nothing was changed. Reload its page and try again",
        )
    return fields


CheckedForm = Annotated[dict[str, str], Depends(read_checked_form)]
