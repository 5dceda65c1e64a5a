"""Serves the stylesheets, scripts and icon. Their URLs change with their content, so browsers can cache them for good."""

from __future__ import annotations

import hashlib
from importlib.resources import files
from pathlib import PurePath

from fastapi import APIRouter, Response

from api.server.errors import ApiProblem

TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
CONTENT = {file.name: file.read_bytes() for file in (files("api.pages") / "static").iterdir() if PurePath(file.name).suffix in TYPES}
VERSIONS = {name: hashlib.sha256(content).hexdigest()[:12] for name, content in CONTENT.items()}
router = APIRouter()


def url(name: str) -> str:
    """Return the URL of a file in the folder ``static``."""
    return f"/static/{name}?version={VERSIONS[name]}"


@router.get("/static/{name}")
async def asset(name: str, version: str = "") -> Response:
    if name not in CONTENT:
        raise ApiProblem(404, "no_such_route", "there is no such file")
    current = version == VERSIONS[name]  # during an upgrade, the page may come from a replica with other files
    caching = "public, max-age=31536000, immutable" if current else "no-store"
    return Response(CONTENT[name], media_type=TYPES[PurePath(name).suffix], headers={"Cache-Control": caching})
