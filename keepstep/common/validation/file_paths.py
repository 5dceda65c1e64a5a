"""Which paths of a job's files server and client accept from each other, and from a job. PURE."""

from __future__ import annotations

from collections.abc import Container

JOB = r"job-[a-z2-7]{12}"  # a job id, which also names its folder


def is_plain_path(path: str) -> bool:
    """Return whether ``path`` is relative, valid UTF-8, and stays in its folder on every system."""
    if any(name in ("", ".", "..") for name in path.split("/")):
        return False
    # UTF-8 cannot encode the surrogates, U+D800 to U+DFFF.
    return not any(c in "\0\\" or "\ud800" <= c <= "\udfff" for c in path)


def find_file_above(path: str, files: Container[str]) -> str | None:
    """Return a parent folder of ``path`` that is also listed in ``files``, or None."""
    while path := path.rpartition("/")[0]:
        if path in files:
            return path
    return None
