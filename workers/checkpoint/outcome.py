"""``outcome.json`` in a job's folder: how its last run ended. It helps a later attempt that starts because the server missed the end.

Only the attempt that owns the folder writes it, and only if no further attempt should follow. The file is written atomically; an unreadable
one is ignored.
"""

from __future__ import annotations

from pydantic import TypeAdapter, ValidationError

from keepstep.snapshot.tree import StateError
from workers.checkpoint.owner import FolderOwner, check
from workers.checkpoint.storage import open_folder, read_small
from workers.contract.messages import Outcome, RunEnded

NAME = "outcome.json"
FINAL_OUTCOMES = (Outcome.SUCCEEDED, Outcome.FAILED)  # with any other, a forged file could end attempt after attempt
_RUN_ENDED = TypeAdapter(RunEnded)
_LATEST = 1e11  # Unix seconds that still make a date


def write_outcome(storage_url: str, ended: RunEnded) -> None:
    """Raises Fenced, OSError."""
    check(storage_url, FolderOwner(ended.job_id, ended.attempt, ended.generation))
    open_folder(storage_url).write(NAME, [_RUN_ENDED.dump_json(ended)])


def read_outcome(storage_url: str, job_id: str) -> RunEnded | None:
    """Raises OSError."""
    folder = open_folder(storage_url)
    if folder.size(NAME) is None:
        return None
    try:
        ended = _RUN_ENDED.validate_json(read_small(folder, NAME))
    except (ValidationError, StateError):
        return None
    return ended if ended.job_id == job_id and ended.outcome in FINAL_OUTCOMES and 0 <= (ended.at or 0) < _LATEST else None
