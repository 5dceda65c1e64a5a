"""Refuses a second launcher inside a job, because all of its processes would train as the same rank.

torchrun, ``accelerate launch``, ``mp.spawn`` and Lightning with several devices start their own processes, and each one inherits the rank
number that KeepStep set. A single process is fine: the job's command may be a shell script that starts Python.
"""

from __future__ import annotations

import contextlib
import fcntl
import multiprocessing
import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.report import ErrorReport
from keepstep.protocol.status_page import StatusPage
from keepstep.rank.errors import write_error
from keepstep.snapshot.writer import RankPosition


class NestedLauncher(Exception):
    """Another launcher started this process inside a rank. The message shows the job spec to use instead."""


_held: int | None = None  # lock file of this process's claim


def claim(environment: RankConfig, env: Mapping[str, str] = os.environ) -> None:
    """Claim the rank for this process. Raises NestedLauncher.

    It also reports the error to the agent, because the launcher in between may hide it or wait for its other processes.
    """
    if environment.shm is None:
        return
    message = rank_mismatch(environment.place, env, _process_group())
    if message is None and not _lock(environment.shm, environment.place):
        message = _message(f"this is the second process for rank {environment.place.rank}", environment.place, "N", env)
    if message is None:
        return
    with contextlib.suppress(OSError, ValueError):
        board = StatusPage.open(NodeFiles(environment.shm).status_page(environment.place.rank))
        if board.read().failed_at is None:
            report = ErrorReport(NestedLauncher.__name__, message, message, f"keepstep.start() in {os.path.basename(sys.argv[0])}")
            write_error(NodeFiles(environment.shm).error(environment.place.rank), report)
            board.failed()
    raise NestedLauncher(message)


def has_joined() -> bool:
    """Whether this process has called ``keepstep.start`` or joined a process group."""
    jax_has = getattr(sys.modules.get("keepstep.frameworks.jax.group"), "has_joined", bool)()
    return _held is not None or _process_group() is not None or bool(jax_has)


def rank_mismatch(place: RankPosition, env: Mapping[str, str], group: tuple[int, int] | None) -> str | None:
    """Return an error message if this process believes to have another rank than KeepStep gave it, else None.

    ``group`` is the (rank, world size) of a process group that the script has already joined. LOCAL_RANK alone proves nothing, because a
    script may set it itself.
    """
    rank, world_size = group or (_number(env, "RANK", place.rank), _number(env, "WORLD_SIZE", place.world_size))
    per_node = _number(env, "LOCAL_WORLD_SIZE", place.local_world_size)
    if (rank, world_size, per_node) == (place.rank, place.world_size, place.local_world_size):
        return None
    if per_node == place.local_world_size:
        per_node = max(1, world_size * place.local_world_size // place.world_size)
    if group is None and "RANK" not in env:  # Lightning sets only LOCAL_RANK
        rank = _number(env, "LOCAL_RANK", rank)
    return _message(f"this process is rank {rank} of {world_size}", place, str(per_node), env)


def _message(who: str, place: RankPosition, per_node: str, env: Mapping[str, str]) -> str:
    """Return one line of at most 300 characters, the most that an incident shows."""
    launcher = _launcher(env)
    script = os.path.relpath(sys.argv[0]) if os.path.isabs(sys.argv[0]) else sys.argv[0]
    remedy = f"use `command: [python, {script[-60:]}{', ...' if sys.argv[1:] else ''}]`"
    if launcher == "multiprocessing":
        remedy = "call your training function directly"
    ranks = "1 rank" if place.world_size == 1 else f"{place.world_size} ranks"
    return (
        f"{who}, started by {launcher} inside a job with {ranks}. "
        f"KeepStep starts the ranks itself: {remedy} and `resources: {{processes_per_node: {per_node}}}`"
    )


def _launcher(env: Mapping[str, str]) -> str:
    if multiprocessing.parent_process() is not None:
        return "multiprocessing"
    if any(name.startswith("ACCELERATE_") for name in env):
        return "accelerate launch"
    if env.get("TORCHELASTIC_RUN_ID", env.get("KEEPSTEP_JOB_ID")) != env.get("KEEPSTEP_JOB_ID"):
        return "torchrun"
    return "another launcher"


def _process_group() -> tuple[int, int] | None:
    dist = sys.modules.get("torch.distributed")
    if dist is None or not dist.is_available() or not dist.is_initialized():
        return None
    return dist.get_rank(), dist.get_world_size()


def _number(env: Mapping[str, str], name: str, default: int) -> int:
    text = env.get(name, "")
    return int(text) if re.fullmatch(r"\d+", text) else default


def _lock(shm: Path, place: RankPosition) -> bool:
    """Return False if another running process has claimed this rank of this generation. The lock ends with the process."""
    global _held
    _held = os.open(NodeFiles(shm).claim(place.rank), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.lockf(_held, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, place.generation)
    except BlockingIOError:
        os.close(_held)
        return False
    return True
