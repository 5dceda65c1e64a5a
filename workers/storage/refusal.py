"""Tells a storage that refuses a job from one that is down.

PURE. Agents ask for folders, and coordinators for object stores.
"""

from __future__ import annotations

import errno

# Object stores raise these types without a number.
_REFUSALS = (PermissionError, FileNotFoundError, NotADirectoryError, FileExistsError)


def explain_refusal(storage_url: str, error: Exception) -> str | None:
    """Return why the job cannot write its folder, with the remedy; None if the error may pass."""
    is_read_only = isinstance(error, OSError) and error.errno == errno.EROFS
    if not (is_read_only or isinstance(error, _REFUSALS)):
        return None
    remedy = (
        "Set checkpoint.storage to a place that the job can write from every node, "
        "or ask an admin for access"
    )
    return f"checkpoint.storage: the job cannot write {storage_url}: {error}. {remedy}"
