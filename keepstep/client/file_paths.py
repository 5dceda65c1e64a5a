"""Which paths of a job's files server and client accept from each other, and from a job. PURE."""

from __future__ import annotations


def is_plain_path(path: str) -> bool:
    """Return whether ``path`` is relative, stays below its folder on every system, and is valid UTF-8."""
    return not {"", ".", ".."} & set(path.split("/")) and not any(c in "\0\\" or "\ud800" <= c <= "\udfff" for c in path)
