"""Which paths of a job's files server and client accept from each other, and from a job. PURE."""

from __future__ import annotations

from collections.abc import Container

JOB = r"job-[a-z2-7]{12}"  # a job id, which also names its folder


def is_plain_path(path: str) -> bool:
    """Return whether ``path`` is relative, stays below its folder on every system, and is valid
    UTF-8.
    """
    return not {"", ".", ".."} & set(path.split("/")) and not any(
        c in "\0\\" or "\ud800" <= c <= "\udfff" for c in path
    )


def find_file_above(path: str, files: Container[str]) -> str | None:
    """Return one of ``files`` that ``path`` needs as a folder."""
    while path := path.rpartition("/")[0]:
        if path in files:
            return path
    return None
