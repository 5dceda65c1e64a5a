"""The formats that all routes share: times, errors, and keywords for OpenAPI."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, TypedDict


class SchemaKeywords:
    """Keywords for the JSON schema of a field, for use in ``Annotated``. The server's pydantic
    finds the hook by its name.
    """

    def __init__(self, **keywords: Any) -> None:
        self._keywords = keywords

    def __get_pydantic_json_schema__(
        self, field: Any, generate: Callable[[Any], dict[str, Any]]
    ) -> dict[str, Any]:
        return generate(field) | self._keywords


Time = Annotated[str, SchemaKeywords(format="date-time", examples=["2026-01-31T12:00:00.123Z"])]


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
