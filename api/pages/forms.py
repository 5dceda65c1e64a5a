"""Reads posted forms and checks their CSRF value."""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from typing import IO, Annotated

from fastapi import Depends, Request
from pydantic import ValidationError

from api.http import body
from api.http.errors import HttpError
from api.security import credentials
from orchestrator.jobs.spec.errors import InvalidSpecError, list_field_errors

UPLOADED_FILE_KEY = "keepstep.file"  # key in the scope of a request


async def read_form_fields(request: Request, max_files: int) -> dict[str, str]:
    """Return the text fields of a form, and keep its file for ``get_uploaded_file``.

    Raises like ``body.read_form``.
    """
    parts = await body.read_form(request, max_files)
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
    fields = await read_form_fields(request, max_files=1)
    sent_csrf = fields.pop("csrf", "").encode(errors="replace")
    if not hmac.compare_digest(sent_csrf, credentials.get_csrf_value(request.scope).encode()):
        raise HttpError(
            403,
            "form_expired",
            "this form is out of date, so nothing was changed. Reload its page and try again",
        )
    return fields


CheckedForm = Annotated[dict[str, str], Depends(read_checked_form)]
