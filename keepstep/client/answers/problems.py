"""Answers about errors."""

from __future__ import annotations

from typing import TypedDict


class FieldProblem(TypedDict):
    """One bad field."""

    field: str
    message: str


class Problem(TypedDict):
    """An error. ``code`` is stable; ``errors`` has one entry for each bad field."""

    type: str
    title: str
    status: int
    code: str
    detail: str
    errors: list[FieldProblem]
