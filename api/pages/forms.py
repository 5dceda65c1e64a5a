"""Reads posted forms and checks their CSRF value."""

from __future__ import annotations

import hmac
from typing import Annotated
from urllib.parse import parse_qsl

from fastapi import Depends, Request

from api.server import body, sessions
from api.server.errors import ApiProblem

MAX_FIELDS = 200


async def fields_of(request: Request) -> dict[str, str]:
    """Return the fields of a URL-encoded form. Raises ApiProblem if it is too large, malformed or stalls."""
    try:
        return dict(parse_qsl((await body.bounded(request)).decode(), keep_blank_values=True, max_num_fields=MAX_FIELDS))
    except ValueError as error:
        raise ApiProblem(400, "refused", f"a form must be URL-encoded and have at most {MAX_FIELDS} fields") from error


async def checked(request: Request) -> dict[str, str]:
    """Return the fields of the form without ``csrf``. Raises ApiProblem 403 if that value belongs to another session."""
    if request.method == "GET":
        return {}
    fields = await fields_of(request)
    if not hmac.compare_digest(fields.pop("csrf", "").encode(), sessions.csrf_of(request.scope).encode()):
        raise ApiProblem(403, "form_expired", "this form is out of date, so nothing was changed. Reload its page and try again")
    return fields


Form = Annotated[dict[str, str], Depends(checked)]
