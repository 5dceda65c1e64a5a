"""Answers about errors."""

from __future__ import annotations

from typing import Annotated

from typing_extensions import TypedDict

from keepstep.schemas.formats import SchemaKeywords


class FieldProblem(TypedDict):
    """One bad field."""

    field: Annotated[str, SchemaKeywords(examples=["resources.nodes"])]
    """Dotted name, such as `resources.nodes`; empty for the whole body."""
    message: str
    """What is wrong, the limit and the remedy."""


class Problem(TypedDict):
    """The body of every answer from 400 on."""

    type: str
    """Always about:blank; `code` tells the kinds apart."""
    title: str
    """The HTTP status in words."""
    status: int
    """The HTTP status."""
    code: Annotated[str, SchemaKeywords(examples=["job_not_found"])]
    """Stable token for programs."""
    detail: str
    """What happened and what to do, in a sentence."""
    errors: list[FieldProblem]
    """With 422: one entry for each bad field, at most 100."""
