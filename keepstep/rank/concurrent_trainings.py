"""Decides which of a rank's concurrent trainings gets snapshots.

A rank has one saved state, so only the process that has claimed the rank gets snapshots. The other
trainings go without them, and are called "rivals" or "secondary". At first, the fastest process
wins. After a restart, the one that has saved the state wins, however late it comes.

A "stage" is one training in the saved state, and its "key" has hashes of the command and the place
that began it. "Twins" are concurrent processes with the same command. A "mark" is an empty file
that tells later restarts that a command was a rival or a twin.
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


def claim_for_trainer(config: RankConfig) -> bool:
    """Claim the rank's snapshots for a trainer in this process. Return False for a rival.

    A rival is a concurrent training that goes without snapshots. A process that has a saved state
    waits for its turn instead.
    """
    if config.shm is None or holds_claim():
        return True
    key = find_caller().key
    # If another process runs the same command, tell later restarts that the command alone does not
    # show whose state is saved.
    if not claim_command(config, key.command):
        _leave_mark(_TWIN, key.command)
    if _wait_for_rank_if_state_saved(config, key):
        return True
    has_pending_stages = bool(_read_pending_stages(config))
    # Any saved stages that are left are not ours. If there are signs of a concurrent training,
    # leave the rank to that training, which may not have asked for its stages yet.
    is_reserved = has_pending_stages and (has_secondary_trainings() or _runs_beside_same_program())
    # A command that has been a rival stays one, because it may have its own checkpoints.
    if is_reserved or is_secondary_training() or not claim_unasked(config):
        mark_secondary_training()
        return False
    return True


def _wait_for_rank_if_state_saved(config: RankConfig, key: StageKey) -> bool:
    """If a saved stage belongs to this process, wait until the rank is free, and claim it.

    Return whether we have claimed it. Return False as soon as no such stage is waiting to be
    restored.
    """
    is_announced = False
    while any(_is_own_saved_stage(key, saved) for saved in _read_pending_stages(config)):
        if claim_unasked(config):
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


def _is_own_saved_stage(key: StageKey, saved: StageKey) -> bool:
    """Return whether the stage ``saved`` belongs to this process, whose key is ``key``.

    The same command suffices, unless several processes have run it. Then the details must match.
    """
    if key.command != saved.command:
        return False
    return key.details == saved.details or not _has_mark(_TWIN, key.command)


def _read_pending_stages(config: RankConfig) -> list[StageKey]:
    """Return the keys of the saved stages that still wait to be restored.

    In a job with several ranks, return none. Each rank would use the keys to choose its training
    by itself, and the ranks could disagree.
    """
    if config.position.world_size > 1:
        return []
    try:
        return read_pending_keys(config)
    except StateError:  # the restore reports it
        return []


def _runs_beside_same_program() -> bool:
    """Return whether another process of this rank runs the same program.

    This finds rivals that have left no mark, as in a retry or after an early failure. Our own
    ancestors and descendants do not count.
    """
    own_pid = os.getpid()
    descendants = list_descendants(own_pid)
    # The rank's first process leads the session, so all its processes are below that one.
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
    """Return whether any training of this job has gone without snapshots as a rival."""
    return _has_mark(_RIVAL, "*")


def is_secondary_training() -> bool:
    """Return whether this process's command has been a rival before, and so must stay one."""
    if holds_claim():
        return False
    return has_secondary_trainings() and _has_mark(_RIVAL, find_caller().key.command)


def has_twin() -> bool:
    """Whether a restart could take another process's checkpoints for those of this one."""
    # Look for any mark first, which spares most processes the search for their caller.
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
    """Return whether ``command``, a hash, has a mark of this kind. "*" matches any command."""
    with contextlib.suppress(OSError):
        folder = find_records_folder()
        if folder:
            return any(folder.glob(f"{kind}-{command}"))
    return False
