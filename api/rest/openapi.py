"""Completes what FastAPI says about the answers in OpenAPI: descriptions of fields, and enums."""

from __future__ import annotations

import ast
import inspect
import json
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter
from typing_extensions import is_typeddict

from keepstep import schemas
from keepstep.protocol.protection import ProtectionLevel
from keepstep.protocol.report import RankPhase, Source
from keepstep.protocol.verification import Verification
from orchestrator.accounts.model.permissions import UserRole
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.nodes.model.node import DesiredNodeState, NodeState
from orchestrator.nodes.model.repairs import RepairState
from orchestrator.nodes.rules.advice import NodeStatus
from workers.contract.health import CheckLevel, CheckStatus, ConditionStatus, HealthAction, Severity
from workers.contract.messages import FailureClass, Outcome, RankState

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
