"""Describes the API: /openapi.json for programs, /docs for browsers.

It adds examples, descriptions of fields, and enums to what FastAPI says. Tests run all examples.

Both paths work without a token, because they reveal nothing secret. API calls from the page need
the token or a session. The page loads nothing from other hosts.
"""

import ast
import base64
import hashlib
import inspect
import json
from collections.abc import Iterator
from functools import cache
from importlib.resources import files
from itertools import pairwise
from pathlib import Path
from typing import Any, is_typeddict

from fastapi import APIRouter, FastAPI, Response
from fastapi.openapi.utils import get_openapi
from fastapi.responses import HTMLResponse
from fastapi.staticfiles import StaticFiles
from pydantic import TypeAdapter

from api.http.headers import PATH_PREFIX
from keepstep import schemas
from keepstep.protocol.report import ProtectionLevel, RankPhase, Source
from keepstep.protocol.verification import Verification
from keepstep.schemas import Problem
from orchestrator.accounts.model import UserRole
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.nodes.model.node import DesiredNodeState, NodeState
from orchestrator.nodes.model.records import RepairState
from orchestrator.nodes.rules.advice import NodeStatus
from workers.contract.health import CheckLevel, CheckStatus, ConditionStatus, HealthAction, Severity
from workers.contract.messages import FailureClass, Outcome, RankState

SETUP = """\
API=http://127.0.0.1:8765/api/v1
AUTH="Authorization: Bearer $(cat ~/.local/state/keepstep/token)"
cd examples/char_lm && zip -r code.zip ."""

THREE_CALLS = """\
curl -H "$AUTH" -F spec=@job.yaml -F code=@code.zip "$API/jobs"
curl -H "$AUTH" -N "$API/jobs/char-lm/logs?follow=true"
curl -H "$AUTH" -fOJ "$API/jobs/char-lm/files/download?path=outputs/model"
"""

# By the name of the body's model. /docs would otherwise make up a value for every field.
BODIES: dict[str, dict[str, Any]] = {
    "JobSpec": {
        "name": "hello",
        "framework": "plain",
        "command": ["python", "-c", "print('hello')"],
    },
    "ChangeRequest": {"set": {"priority": 70}},
    "CancelRequest": {"grace_s": 30},
    "RetryRequest": {"step": "latest", "set": {"env.LR": "1e-4"}},
    "InvitationRequest": {"expires_in_s": 3600},
    "DrillRequest": {"fault": "kill", "rank": 0},
    "ExecRequest": {"rank": 0, "command": ["cat"]},
    "InputRequest": {"data": "aGVsbG8K", "close": True},
    "NodeRequest": {"reason": "maintenance"},
    "DrainRequest": {"reason": "driver update", "deadline_s": 600},
    "UncordonRequest": {"reason": "repaired"},
    "CheckRequest": {"reason": "repaired", "clear": True},
    "ProjectRequest": {"quota": 8, "limit": 16},
    "TargetRequest": {
        "name": "on-call",
        "project": "default",
        "url": "https://hooks.example/keepstep",
    },
    "UserRequest": {"name": "ann", "role": "submitter"},
    "UserChange": {"role": "operator"},
    "TokenRequest": {"name": "laptop", "user": "ann", "days": 90},
}


ENUMS = (
    AttemptState,
    CheckLevel,
    CheckStatus,
    ConditionStatus,
    FailureClass,
    HealthAction,
    JobState,
    NodeState,
    NodeStatus,
    RepairState,
    Outcome,
    ProtectionLevel,
    RankPhase,
    RankState,
    Severity,
    Source,
    UserRole,
    Verification,
    DesiredNodeState,
)
# The contents of bodies that are not JSON. Generated clients read a body only if it has a schema.
TEXT_CONTENT = {"schema": {"type": "string"}}
BINARY_CONTENT = {"schema": {"type": "string", "format": "binary"}}
_ENUM_NAMES = {frozenset(enum): enum.__name__ for enum in ENUMS}
_ANSWER_TYPES = {name: kind for name, kind in vars(schemas).items() if is_typeddict(kind)}


def name_enums(document: dict[str, Any]) -> dict[str, Any]:
    """Return FastAPI's OpenAPI document with references to enums in place of their literals."""
    named = _link_enums(document["components"]["schemas"])
    # Add the schemas of the enums, which those references point to.
    named |= {enum.__name__: TypeAdapter(enum).json_schema() for enum in ENUMS}
    return document | {
        "paths": _link_enums(document["paths"]),
        "components": {"schemas": dict(sorted(named.items()))},
    }


def describe_fields(schemas: dict[str, Any]) -> None:
    """Add the docstrings of the answers' fields to ``schemas``, as their descriptions.

    pydantic could do that, but it skips inherited fields, and would parse at every start.
    """
    for name, answer_type in _ANSWER_TYPES.items():
        schema = schemas.get(name)
        if schema is None:  # this type is only a base of others
            continue
        for field, text in _list_field_docstrings(answer_type):
            schema["properties"][field]["description"] = text


def describe_defaults(schemas: dict[str, Any]) -> None:
    """Move the default of each field in ``schemas`` into its description.

    Generated clients send a default as if the user had given it, and some garble it.
    """
    for schema in schemas.values():
        for field in schema.get("properties", {}).values():
            default = field.pop("default", None)
            if default not in (None, []):
                text = f"{field.get('description', '')} Default: {json.dumps(default)}."
                field["description"] = text.lstrip()


def _link_enums(part: Any) -> Any:
    """Copy a part of the OpenAPI document, so that it refers to enums."""
    if isinstance(part, list):
        return [_link_enums(each) for each in part]
    if not isinstance(part, dict):
        return part
    enum_name = _ENUM_NAMES.get(frozenset(part.get("enum", ())))
    if enum_name:  # these literals are exactly the values of that enum
        other_keywords = {key: part[key] for key in part.keys() - {"enum", "type", "title"}}
        return other_keywords | {"$ref": f"#/components/schemas/{enum_name}"}
    return {key: _link_enums(value) for key, value in part.items()}


def _list_field_docstrings(typed_dict: Any) -> Iterator[tuple[str, str]]:
    """Yield (field, docstring in one line) for the fields of a TypedDict, also inherited ones.

    A field's docstring is the string that follows its annotation in the source.
    """
    for base in filter(is_typeddict, typed_dict.__orig_bases__):
        yield from _list_field_docstrings(base)
    class_body = _parse_class_bodies(inspect.getfile(typed_dict)).get(typed_dict.__name__, ())
    for statements in pairwise(class_body):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=field)), ast.Expr(
                value=ast.Constant(value=str(text))
            ):
                yield field, " ".join(text.split())


@cache
def _parse_class_bodies(file: str) -> dict[str, list[ast.stmt]]:
    return {
        node.name: node.body
        for node in ast.parse(Path(file).read_bytes()).body
        if isinstance(node, ast.ClassDef)
    }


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
    for name, example in BODIES.items():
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
