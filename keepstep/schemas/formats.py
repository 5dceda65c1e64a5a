"""What OpenAPI says about a field beyond its type and its docstring."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any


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
