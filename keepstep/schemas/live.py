"""Answers about the inside of a running job."""

from __future__ import annotations

from typing_extensions import TypedDict


class Stack(TypedDict):
    """What some ranks do now."""

    ranks: list[int]
    text: str
    """The Python stacks of their threads and child processes, innermost call first, or why there
    are none.
    """


class Exec(TypedDict):
    """A command beside a rank."""

    id: str
    job_id: str


class ExecInput(TypedDict):
    """How far a command has got with its input."""

    accepted: int
    """Bytes since its start."""


class ExecOutput(TypedDict):
    """A piece of a command's output."""

    stdout: str
    """Base64. With a terminal, all output is here."""
    stderr: str
    """Base64."""
    exit_code: int | None
    """Null except in the last piece. 128 + N after signal N."""
