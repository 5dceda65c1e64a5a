"""Reads posted forms and checks their CSRF value."""

from __future__ import annotations

import hmac
import re
from collections.abc import Mapping
from typing import IO, Annotated

from fastapi import Depends, Request
from pydantic import ValidationError

from api.http import body, threads
from api.http.errors import ApiProblem
from api.security import sessions
from orchestrator.core.spec.errors import InvalidSpec, problems

MAX_FIELDS = 200
_ESCAPES = re.compile(rb"(?:%[0-9A-Fa-f]{2})++")
FILE = "keepstep.file"  # key in the scope of a request


async def fields_of(request: Request) -> dict[str, str]:
    """Return the fields of a URL-encoded form. Raises ApiProblem if it is too large, malformed or stalls."""
    data = await body.bounded(request)
    try:
        return _parse_form(data) if len(data) < body.LARGE else await threads.BODIES.ask(_parse_form, data)
    except ValueError as error:
        raise ApiProblem(400, "refused", f"a form must be URL-encoded and have at most {MAX_FIELDS} fields") from error


def _parse_form(data: bytearray) -> dict[str, str]:
    if data.count(b"&") >= MAX_FIELDS:
        raise ValueError("too many fields")
    pairs = (field.partition("=") for field in data.decode().split("&") if field)
    return {_unquote(name): _unquote(value) for name, _, value in pairs}


def _unquote(text: str) -> str:
    """Like ``unquote_plus``, which needs 160 bytes for each percent sign in Python 3.11."""
    quoted = text.replace("+", " ").encode()
    plain = bytearray()
    end = 0
    for found in _ESCAPES.finditer(quoted):
        plain += quoted[end : found.start()]
        plain += bytes.fromhex(found[0].replace(b"%", b"").decode())
        end = found.end()
    return (plain + quoted[end:]).decode(errors="replace")


async def _parts_of(request: Request) -> dict[str, str]:
    """Return the text fields of a multipart form, and keep its file for ``file_of``. Raises like ``fields_of``."""
    parts = await body.read_form(request, max_files=1)
    request.scope[FILE] = next((part.file for part in parts.values() if not isinstance(part, str) and part.filename), None)
    return {name: part for name, part in parts.items() if isinstance(part, str)}


def file_of(request: Request) -> IO[bytes] | None:
    """Return the file that came with a checked form. It has no name on disk, so it disappears with the request."""
    return request.scope.get(FILE)


def validated(model: type[body.Model], fields: Mapping[str, str]) -> body.Model:
    """Convert the text of a form to ``model``. Empty fields get their defaults. Raises InvalidSpec."""
    try:
        return model.model_validate({name: text for name, text in fields.items() if text}, strict=False)
    except ValidationError as error:
        raise InvalidSpec(*problems(error, model)) from error


async def checked(request: Request) -> dict[str, str]:
    """Return the fields of the form without ``csrf``. Raises ApiProblem 403 if that value belongs to another session."""
    if request.method == "GET":
        return {}
    multipart = body.media_type(request) == body.MULTIPART
    fields = await (_parts_of if multipart else fields_of)(request)
    if not hmac.compare_digest(fields.pop("csrf", "").encode(errors="replace"), sessions.csrf_of(request.scope).encode()):
        raise ApiProblem(403, "form_expired", "this form is out of date, so nothing was changed. Reload its page and try again")
    return fields


Form = Annotated[dict[str, str], Depends(checked)]
