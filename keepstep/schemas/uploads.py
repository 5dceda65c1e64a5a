"""Answers about uploads."""

from __future__ import annotations

from typing_extensions import TypedDict


class Upload(TypedDict):
    """A folder of data in the server's storage."""

    id: str
    input: str
    """The value for `inputs` in a job spec."""
    complete: bool
    """Jobs can use only a complete upload. An incomplete one is deleted 7 days after
    `updated_at`.
    """
    files: int
    bytes: int
    updated_at: str
    """When a client last began, continued or finished it."""


class UploadProgress(TypedDict):
    """An upload, and what it lacks."""

    upload: Upload
    missing: list[str]
    """Checksums of the parts that you must still send."""
