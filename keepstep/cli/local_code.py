"""Says which local changes a retry leaves out: those of the code, or those of the job file."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from keepstep.client.errors import BadInput
from keepstep.client.submission.bundle import pack_folder

if TYPE_CHECKING:
    from keepstep.schemas import Job


def describe_old_code(retry: Job) -> str | None:
    """Return a remark that a retry runs the old job's code, because the user has sent no new code.

    Return None if the job has no code, or if the current folder has the same. The spec's "bundle"
    is the SHA-256 of the job's packed code.
    """
    job_sha256 = retry["spec"]["bundle"]
    if job_sha256 is None:
        return None
    local_sha256 = _hash_current_folder(retry["spec"]["command"])
    if local_sha256 == job_sha256:
        return None
    start_over = (
        f"run `keepstep cancel {retry['id']}`, then repeat the retry as `keepstep retry "
        f"{retry['parent']} --working-dir"
    )
    if local_sha256 is None:  # the current folder is probably not the job's
        return f"the retry runs the job's old code. If you have changed it, {start_over} FOLDER`"
    return (
        "warning: this folder differs from the job's upload, and the retry runs the old code. "
        f"To use your changes, {start_over} .`"
    )


def describe_old_settings(retry: Job) -> str:
    """Return a remark that a retry with new code still has the old job's settings.

    The user may have edited the job file along with the code, but a retry does not read it.
    """
    command = shlex.join(retry["spec"]["command"])
    return (
        f"the retry runs `{command}` with your new code. "
        "It reads no job file, so change settings with --set FIELD=VALUE"
    )


def _hash_current_folder(command: list[str]) -> str | None:
    """Return the SHA-256 that the current folder has as a bundle, or None if it cannot be packed.

    A folder without any file of ``command`` is not packed: it could be any folder, of any size.
    """
    if not any(os.path.isfile(word) for word in command if not os.path.isabs(word)):
        return None
    try:
        bundle = pack_folder(Path())
    except (BadInput, OSError):
        return None
    bundle.file.close()
    return bundle.sha256
