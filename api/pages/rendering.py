"""Renders templates, serves their static files, and reads the forms that they post.

Every value is escaped, and an undefined name is an error. The URL of a static file changes with its
content, so browsers can cache it for good.
"""

import gzip
import hashlib
import hmac
from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from pathlib import PurePath
from typing import IO, Annotated, Any

from fastapi import APIRouter, Depends, Request, Response
from fastapi.responses import HTMLResponse, RedirectResponse
from jinja2 import Environment, PackageLoader, StrictUndefined
from pydantic import BaseModel, ValidationError

from api.http import body
from api.http.errors import HttpError
from api.http.headers import PATH_PREFIX
from api.pages import formats
from api.security import auth, credentials
from keepstep.common.formatting import format_amount, format_duration, format_speed
from orchestrator.accounts.model import Permission
from orchestrator.jobs.model.states import FINAL
from orchestrator.jobs.spec.errors import InvalidSpecError, list_field_errors

router = APIRouter()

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


def validate_form[Model: BaseModel](model: type[Model], fields: Mapping[str, str]) -> Model:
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


TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
FILES = {
    file.name: file
    for file in (
        *(files("api.pages") / "static").iterdir(),
        files("plotly") / "package_data" / "plotly.min.js",
    )
    if PurePath(file.name).suffix in TYPES
}


def asset_url(name: str) -> str:
    """Return the URL of one of ``FILES``."""
    return f"/static/{name}?version={_hash_asset(name)}"


@cache
def _hash_asset(name: str) -> str:
    return hashlib.sha256(FILES[name].read_bytes()).hexdigest()[:16]


@cache
def _compress_asset(name: str) -> bytes:
    return gzip.compress(FILES[name].read_bytes(), compresslevel=6)


@router.get("/static/{name}")
async def asset(request: Request, name: str, version: str = "") -> Response:
    if name not in FILES:
        raise HttpError(404, "no_such_route", "there is no such file")
    # A tab may be open since before an upgrade.
    caching = "public, max-age=31536000, immutable" if version == _hash_asset(name) else "no-store"
    headers = {"Cache-Control": caching, "Vary": "Accept-Encoding"}
    media_type = TYPES[PurePath(name).suffix]
    if "gzip" not in request.headers.get("accept-encoding", ""):
        return Response(FILES[name].read_bytes(), 200, headers, media_type)
    return Response(_compress_asset(name), 200, headers | {"Content-Encoding": "gzip"}, media_type)


POLL = "KeepStep-Poll"  # request header of the script's polls
FILTERS = (
    formats.count,
    formats.plural,
    formats.number,
    formats.percent,
    formats.money,
    formats.when,
    formats.ago,
    formats.zone,
    formats.unix,
)
TEMPLATES = Environment(
    loader=PackageLoader("api.pages"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)
TEMPLATES.filters.update({each.__name__: each for each in FILTERS})
TEMPLATES.policies["json.dumps_kwargs"] = {"separators": (",", ":")}
TEMPLATES.filters["amount"] = format_amount
TEMPLATES.filters["duration"] = format_duration
TEMPLATES.filters["speed"] = format_speed
TEMPLATES.tests["ended"] = lambda job: job["state"] in FINAL
TEMPLATES.globals["static"] = asset_url
TEMPLATES.globals["root"] = PATH_PREFIX.get


def compile_templates() -> None:
    """Compile all templates, so that the first visitor does not wait for that."""
    for name in TEMPLATES.list_templates(["html"]):
        TEMPLATES.get_template(name)


def is_poll(request: Request) -> bool:
    """Return whether the request is a poll by the page's script.

    The script uses only the title and the elements with ``data-live``.
    """
    return POLL in request.headers


def render_page(
    request: Request, template: str, /, status: int = 200, **values: Any
) -> HTMLResponse:
    """Render ``template``.

    Besides ``values`` it sees ``request``, ``now``, ``polled``, ``read_only``, ``csrf``, ``user``
    and ``may``.
    """
    common = {
        "request": request,
        "now": request.app.state.control.clock.now(),
        "polled": is_poll(request),
        "read_only": request.app.state.control.services.is_read_only,
        "csrf": credentials.get_csrf_value(request.scope),
    }
    principal = request.scope.get(auth.PRINCIPAL)
    # The server's own token has no ``token`` record, and pages show no user name for it.
    common["user"] = principal.user if principal and principal.token else ""
    common["may"] = lambda permission, project=None: (
        principal is not None
        and principal.may(Permission[permission], project)
        and (permission == "VIEW" or not common["read_only"])
    )
    html = TEMPLATES.get_template(template).render(common | values)
    # A lone surrogate in a value cannot be encoded as UTF-8, and must not fail the page.
    return HTMLResponse(html.encode(errors="replace"), status)


def redirect(path: str) -> RedirectResponse:
    """Send the browser to ``path`` with a GET, so that a reload does not repeat an action."""
    return RedirectResponse(path, 303)
