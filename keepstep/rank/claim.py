"""Makes sure that only one process at a time saves and restores a rank's state.

``mp.spawn``, Lightning with several devices, and a torchrun with another size than the job's start their own processes. Each one inherits
the rank number that KeepStep set, so they train without snapshots. A single process is fine: the job's command may be a shell script.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from keepstep.launcher.process_tree import descendants
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.report import ErrorReport
from keepstep.protocol.status_page import StatusPage
from keepstep.rank.errors import write_error
from keepstep.snapshot.writer import RankPosition


class NestedLauncher(Exception):
    """The processes that a rank has started cannot run as they are. The message says what to change."""


_SECOND_PROCESS = (  # an incident shows 300 characters
    "this is the second process for rank {}, but a rank has only one saved state. Run one training at a time, "
    "or one per rank with resources.processes_per_node. To train without snapshots, set KEEPSTEP_CALLBACKS=0 and remove KeepStep's calls"
)
_held: int | None = None  # lock file of this process's claim
_holder: int | None = None  # pid; a fork inherits the file, but not the lock


def claim(environment: RankConfig) -> ProtectionReport | None:
    """Claim the rank for this process, or return why it is not that rank. Raises NestedLauncher if another process has a claim."""
    if environment.shm is None:
        return None
    mismatch = rank_mismatch(environment.place, os.environ, _process_group())
    if not _lock(environment.shm, environment.place, is_shared=mismatch is not None):
        refuse_launcher(environment, _SECOND_PROCESS.format(environment.place.rank))
    return mismatch


def find_other_launcher(environment: RankConfig) -> ProtectionReport | None:
    """Return why a trainer in this process must not claim the rank. None if it may."""
    if environment.shm is None:
        return None
    if mismatch := rank_mismatch(environment.place, os.environ, _process_group()):
        return mismatch
    if _holder == os.getpid():
        return None
    if multiprocessing.parent_process() is not None:  # after a restart, another worker could get its state
        return ProtectionReport(ProtectionLevel.NONE, "This training runs in a worker of multiprocessing", "Train in the main process")
    with (
        contextlib.suppress(OSError),
        contextlib.closing(StatusPage.open(NodeFiles(environment.shm).status_page(environment.place.rank))) as page,
    ):
        if os.getpid() in descendants(page.read().thread):
            return ProtectionReport(ProtectionLevel.NONE, "Another training has started this process", "Train in the main process")
    return None


def refuse_launcher(environment: RankConfig, message: str) -> NoReturn:
    """Raise NestedLauncher. Also report it to the agent, because the programs in between may hide it or wait for their other processes."""
    assert environment.shm is not None
    with contextlib.suppress(OSError, ValueError):
        board = StatusPage.open(NodeFiles(environment.shm).status_page(environment.place.rank))
        if board.read().failed_at is None:
            report = ErrorReport(NestedLauncher.__name__, message, message, os.path.basename(sys.argv[0]))
            write_error(NodeFiles(environment.shm).error(environment.place.rank), report)
            board.failed()
    raise NestedLauncher(message)


def has_joined() -> bool:
    """Whether this process has called ``keepstep.start`` or joined a process group."""
    jax_has = getattr(sys.modules.get("keepstep.frameworks.jax.group"), "has_joined", bool)()
    return _held is not None or _process_group() is not None or bool(jax_has)


def rank_mismatch(place: RankPosition, env: Mapping[str, str], group: tuple[int, int] | None) -> ProtectionReport | None:
    """Return a report if this process believes to have another rank than KeepStep gave it, else None.

    ``group`` is the (rank, world size) of a process group that the script has already joined. LOCAL_RANK alone proves nothing, because a
    script may set it itself.
    """
    rank, world_size = group or (_number(env, "RANK", place.rank), _number(env, "WORLD_SIZE", place.world_size))
    per_node = _number(env, "LOCAL_WORLD_SIZE", place.local_world_size)
    if (rank, world_size, per_node) == (place.rank, place.world_size, place.local_world_size):
        return None
    if per_node == place.local_world_size:
        per_node = max(1, world_size * place.local_world_size // place.world_size)
    ranks = "1 rank" if place.world_size == 1 else f"{place.world_size} ranks"
    remedy = f"Set resources.processes_per_node to {per_node}"
    if multiprocessing.parent_process() is not None:
        remedy += ", and call your training function directly"
    return ProtectionReport(ProtectionLevel.NONE, f"The job has {ranks}, but its command starts its own group of {world_size}", remedy)


def _process_group() -> tuple[int, int] | None:
    dist = sys.modules.get("torch.distributed")
    if dist is None or not dist.is_available() or not dist.is_initialized():
        return None
    return dist.get_rank(), dist.get_world_size()


def _number(env: Mapping[str, str], name: str, default: int) -> int:
    text = env.get(name, "")
    return int(text) if re.fullmatch(r"\d+", text) else default


def _lock(shm: Path, place: RankPosition, is_shared: bool) -> bool:
    """Return False if another running process has claimed this rank of this generation. The lock ends with the process."""
    import fcntl  # Windows lacks it, and only jobs get here

    global _held, _holder
    _held = os.open(NodeFiles(shm).claim(place.rank), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.lockf(_held, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB, 1, place.generation)
    except BlockingIOError:
        os.close(_held)
        return False
    _holder = os.getpid()
    return True
