"""Completes what FastAPI says about the answers in OpenAPI: descriptions of fields, and names of
schemas and enums.
"""

from __future__ import annotations

import ast
import inspect
import re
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
from orchestrator.core.access.permissions import UserRole
from orchestrator.core.model.entities import NodeState, Wish
from orchestrator.core.model.states import AttemptState, JobState
from orchestrator.core.nodes.advice import NodeStatus
from workers.contract.health import CheckLevel, CheckStatus, ConditionStatus, HealthAction, Severity
from workers.contract.messages import FailureClass, Outcome, RankState
from workers.contract.profiles import ProfileState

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
    Outcome,
    ProfileState,
    ProtectionLevel,
    RankPhase,
    RankState,
    Severity,
    Source,
    UserRole,
    Verification,
    Wish,
)
_ENUM_NAMES = {frozenset(enum): enum.__name__ for enum in ENUMS}
_TYPES = {name: kind for name, kind in vars(schemas).items() if is_typeddict(kind)}
# Most answers get the suffix Out, because a section of the job spec may have the same name.
_PLAIN = {
    "CheckpointProgress",
    "CheckResult",
    "FieldProblem",
    "GpuUsage",
    "NodeRef",
    "Problem",
    "StepShares",
    "Usage",
    "WarmUsage",
}
_SUFFIXED = re.compile(rf"(?<![A-Za-z])({'|'.join(_TYPES.keys() - _PLAIN)})(?![A-Za-z])")


def apply_public_names(document: dict[str, Any]) -> dict[str, Any]:
    """Return FastAPI's document with the public names of answers, and with references in place of
    their literals.
    """
    schemas = document["components"]["schemas"]
    named = {
        _public_name(name): _link_schemas(schema) | {"title": _public_name(schema["title"])}
        for name, schema in schemas.items()
    }
    named |= {enum.__name__: TypeAdapter(enum).json_schema() for enum in ENUMS}
    return document | {
        "paths": _link_schemas(document["paths"]),
        "components": {"schemas": dict(sorted(named.items()))},
    }


def describe_fields(schemas: dict[str, Any]) -> None:
    """Add the docstrings of the answers' fields. pydantic could, but it skips inherited fields, and
    would parse at every start.
    """
    for name, kind in _TYPES.items():
        # Some types are only bases.
        for field, text in _docstrings(kind) if _public_name(name) in schemas else ():
            schemas[_public_name(name)]["properties"][field]["description"] = text


def _public_name(name: str) -> str:
    return _SUFFIXED.sub(r"\1Out", name)


def _link_schemas(part: Any) -> Any:
    if isinstance(part, list):
        return [_link_schemas(each) for each in part]
    if not isinstance(part, dict):
        return part
    enum = _ENUM_NAMES.get(frozenset(part.get("enum", ())))
    if enum:
        return {key: part[key] for key in part.keys() - {"enum", "type", "title"}} | {
            "$ref": f"#/components/schemas/{enum}"
        }
    return {
        key: _public_name(value) if key == "$ref" else _link_schemas(value)
        for key, value in part.items()
    }


def _docstrings(kind: Any) -> Iterator[tuple[str, str]]:
    """Yield the fields that have a docstring, including inherited ones, each with its text in one
    line.
    """
    for base in filter(is_typeddict, kind.__orig_bases__):
        yield from _docstrings(base)
    for pair in pairwise(_class_bodies(inspect.getfile(kind)).get(kind.__name__, ())):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=field)), ast.Expr(
                value=ast.Constant(value=str(text))
            ):
                yield field, " ".join(text.split())


@cache
def _class_bodies(file: str) -> dict[str, list[ast.stmt]]:
    return {
        node.name: node.body
        for node in ast.parse(Path(file).read_bytes()).body
        if isinstance(node, ast.ClassDef)
    }
