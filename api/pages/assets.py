"""Serves the stylesheet, scripts and icon.

Their URLs change with their content, so browsers can cache them for good.
"""

from __future__ import annotations

import gzip
import hashlib
from functools import cache
from importlib.resources import files
from pathlib import PurePath

from fastapi import APIRouter, Request, Response

from api.http.errors import HttpError

TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
FILES = {
    file.name: file
    for file in (
        *(files("api.pages") / "static").iterdir(),
        files("plotly") / "package_data" / "plotly.min.js",
    )
    if PurePath(file.name).suffix in TYPES
}
router = APIRouter()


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
