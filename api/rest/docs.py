"""Serves the API description: /openapi.json for programs, /docs for browsers.

Both work without a token, because they reveal nothing secret. API calls from the page need the
token or a session. The page loads nothing from other hosts.
"""

from __future__ import annotations

import base64
import hashlib
import json
from functools import cache
from importlib.resources import files
from typing import Any

from fastapi import APIRouter, FastAPI, Response
from fastapi.openapi.utils import get_openapi
from fastapi.responses import HTMLResponse
from fastapi.staticfiles import StaticFiles
from pydantic import TypeAdapter

from api.http.path_prefix import PATH_PREFIX
from api.rest import examples
from api.rest.openapi import describe_defaults, describe_fields, name_enums
from keepstep.schemas import Problem
from orchestrator.jobs.spec.job_spec import JobSpec

SCRIPT = (
    'SwaggerUIBundle({url: "openapi.json", dom_id: "#page", '
    "deepLinking: true, validatorUrl: null});"
)
POLICY = {
    "default-src": "'none'",
    "script-src": (
        f"'self' 'sha256-{base64.b64encode(hashlib.sha256(SCRIPT.encode()).digest()).decode()}'"
    ),
    "style-src": "'self'",
    "img-src": "'self' data:",
    "connect-src": "'self'",
    "base-uri": "'none'",
    "form-action": "'none'",
    "frame-ancestors": "'none'",
}
HEADERS = {
    "Content-Security-Policy": "; ".join(f"{kind} {allowed}" for kind, allowed in POLICY.items())
}
PAGE = f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>KeepStep API</title>
<link rel="icon" href="data:,">
<link rel="stylesheet" href="docs/swagger-ui.css">
<div id="page"></div>
<script src="docs/swagger-ui-bundle.js"></script>
<script>{SCRIPT}</script>
</html>
"""


def install_docs(app: FastAPI) -> None:
    """Add the description to ``app``.

    It covers all routes that exist at the first request for it.
    """
    router = APIRouter(include_in_schema=False)

    @cache
    def document() -> dict[str, Any]:
        return build_openapi(app)

    @router.get("/openapi.json")
    def openapi() -> Response:
        prefix = PATH_PREFIX.get()
        servers = {"servers": [{"url": prefix}]} if prefix else {}
        return Response(json.dumps(document() | servers), media_type="application/json")

    @router.get("/docs")
    async def page() -> HTMLResponse:
        return HTMLResponse(PAGE, headers=HEADERS)

    app.include_router(router)
    # The package fastapi_offline ships the files of Swagger UI.
    app.mount("/docs", StaticFiles(directory=str(files("fastapi_offline") / "static")))


def build_openapi(app: FastAPI) -> dict[str, Any]:
    """Return the OpenAPI document of ``app``.

    This adds what FastAPI cannot see: the token, the errors, and the job spec, which its routes
    read themselves.
    """
    schema = name_enums(
        get_openapi(
            title=app.title, version=app.version, description=app.description, routes=app.routes
        )
    )
    components = schema["components"]
    _, definitions = TypeAdapter.json_schemas(
        [(model, "validation", TypeAdapter(model)) for model in (JobSpec, Problem)],
        ref_template="#/components/schemas/{model}",
    )
    components["schemas"].update(definitions["$defs"])
    for name, example in examples.BODIES.items():
        components["schemas"][name]["examples"] = [example]
    # These models accept fields that the schema hides, so it must not forbid extra ones.
    for name in ("JobSpec", "Success"):
        del components["schemas"][name]["additionalProperties"]
    # Generators name this type after its model and its title, and "JobSpec" is taken.
    components["schemas"]["Job"]["properties"]["spec"]["title"] = "Accepted Spec"
    describe_fields(components["schemas"])
    describe_defaults(components["schemas"])
    components["securitySchemes"] = {"token": {"type": "http", "scheme": "bearer"}}
    schema["security"] = [{"token": []}]
    for path in ("/healthz", "/readyz"):
        schema["paths"][path]["get"]["security"] = []
    return schema
