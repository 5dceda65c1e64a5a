"""Serves the stylesheets, scripts and icon.

Their URLs change with their content, so browsers can cache them for good.
"""

from __future__ import annotations

from importlib.resources import files
from pathlib import PurePath

from fastapi import APIRouter, Request, Response

from api.http.errors import HttpError
from api.pages.compression import CompressedContent

TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
FILES = {
    file.name: CompressedContent(file.read_bytes(), TYPES[suffix])
    for file in (files("api.pages") / "static").iterdir()
    if (suffix := PurePath(file.name).suffix) in TYPES
}
router = APIRouter()


def asset_url(name: str) -> str:
    """Return the URL of a file in the folder ``static``."""
    return f"/static/{name}?version={FILES[name].version}"


@router.get("/static/{name}")
async def asset(request: Request, name: str, version: str = "") -> Response:
    if name not in FILES:
        raise HttpError(404, "no_such_route", "there is no such file")
    # A tab may be open since before an upgrade.
    is_current_version = version == FILES[name].version
    caching = "public, max-age=31536000, immutable" if is_current_version else "no-store"
    return FILES[name].response(request, {"Cache-Control": caching})
