"""Decides which of a rank's concurrent trainings gets snapshots.

A rank has one saved state, so the others step down: its rivals. At first, the fastest process wins.
After a restart, the one that has saved the state wins, however late it comes.
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from keepstep.protocol.rank_config import RankConfig
from keepstep.rank.claim import claim_command, claim_unasked, holds_claim
from keepstep.rank.stages.caller import find_caller, read_program
from keepstep.rank.stages.sequence import read_pending_keys
from keepstep.state.stage_keys import StageKey
from keepstep.state.tree import StateError
from keepstep.system.process_tree import list_descendants

POLL_S = 0.1
AMBIGUOUS = (
    "A restart could not tell its checkpoints from those of another process with the same command"
)
# Kinds of marks. Twins are concurrent processes whose commands have the same key.
_RIVAL = "rival"
_TWIN = "twin"


def claim_for_trainer(environment: RankConfig) -> bool:
    """Claim the rank, or return False if this process is a rival.

    A process with a saved state waits for its turn.
    """
    if environment.shm is None or holds_claim():
        return True
    key = find_caller().key
    if not claim_command(environment, key.command):
        _leave_mark(_TWIN, key.command)
    if _wait_with_state(environment, key):
        return True
    has_pending_stages = bool(_read_pending(environment))
    is_reserved = has_pending_stages and (has_secondary_trainings() or _runs_beside_same_program())
    if is_reserved or is_secondary_training() or not claim_unasked(environment):
        mark_secondary_training()
        return False
    return True


def _wait_with_state(environment: RankConfig, key: StageKey) -> bool:
    """Claim the rank as soon as it is free. Return False if this process has no saved state."""
    is_announced = False
    while any(_is_own(key, saved) for saved in _read_pending(environment)):
        if claim_unasked(environment):
            return True
        if not is_announced:
            print(
                "keepstep: This training has a saved state, so it waits for the other one of its "
                "rank",
                flush=True,
            )
            is_announced = True
        time.sleep(POLL_S)
    return False


def _is_own(key: StageKey, saved: StageKey) -> bool:
    if key.command != saved.command:
        return False
    return key.details == saved.details or not _has_mark(_TWIN, key.command)


def _read_pending(environment: RankConfig) -> list[StageKey]:
    if environment.place.world_size > 1:  # each rank would decide for itself
        return []
    try:
        return read_pending_keys(environment)
    except StateError:  # the restore reports it
        return []


def _runs_beside_same_program() -> bool:
    """Whether the rank runs this program in another process too.

    Marks are missing in a retry, and after an early failure.
    """
    own_pid = os.getpid()
    descendants = list_descendants(own_pid)
    unrelated_pids = (
        pid
        for pid in list_descendants(os.getsid(0))
        if pid != own_pid and pid not in descendants and own_pid not in list_descendants(pid)
    )
    return read_program(own_pid) in map(read_program, unrelated_pids)


def mark_secondary_training() -> None:
    """Keep this command without snapshots for the rest of the job.

    It may have its own checkpoints from now on.
    """
    _leave_mark(_RIVAL, find_caller().key.command)


def has_secondary_trainings() -> bool:
    return _has_mark(_RIVAL, "*")


def is_secondary_training() -> bool:
    if holds_claim():
        return False
    return has_secondary_trainings() and _has_mark(_RIVAL, find_caller().key.command)


def has_twin() -> bool:
    """Whether a restart could take another process's checkpoints for those of this one."""
    return _has_mark(_TWIN, "*") and _has_mark(_TWIN, find_caller().key.command)


def find_records_folder() -> Path | None:
    """Return the folder where trainings without snapshots leave records for this job's restarts.

    None outside of a job.
    """
    root = os.environ.get("KEEPSTEP_CHECKPOINT_DIR") or os.environ.get("KEEPSTEP_SHM")
    return Path(root, f".stepped-down-{os.environ.get('KEEPSTEP_JOB_ID', '')}") if root else None


def _leave_mark(kind: str, command: str) -> None:
    folder = find_records_folder()
    if folder:
        with contextlib.suppress(OSError):  # a restart still looks for running rivals
            folder.mkdir(exist_ok=True)
            (folder / f"{kind}-{command}").touch()


def _has_mark(kind: str, command: str) -> bool:
    with contextlib.suppress(OSError):
        folder = find_records_folder()
        if folder:
            return any(folder.glob(f"{kind}-{command}"))
    return False
