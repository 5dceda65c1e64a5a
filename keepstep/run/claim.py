"""Makes sure that only one process at a time saves and restores a rank's state.

``mp.spawn``, Lightning with several devices, and a torchrun with another size than the job's start
their own processes. Each one inherits the rank number that KeepStep set, so they train without
snapshots. A single process is fine: the job's command may be a shell script.

A process "claims" the rank by locking a byte of a file in shared memory (``config.shm``, which
is None outside a job). A "trainer" is the training loop of Keras, Lightning or Transformers.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import re
import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import NoReturn

from keepstep.common.records import CONCURRENT, has_record, leave_record
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import IN_PLACE_VARIABLE, RankConfig, RankPosition
from keepstep.protocol.report import ErrorReport, ProtectionLevel, ProtectionReport
from keepstep.protocol.status_page import StatusPage
from keepstep.run.errors import write_error
from keepstep.system.process_tree import list_descendants


class NestedLauncher(Exception):
    """The processes that a rank has started cannot run as they are.

    The message says what to change.
    """


_SECOND_PROCESS = (  # an incident shows 300 characters
    "this is the second process for rank {}, but a rank has only one saved state. "
    "Run one training at a time, or one per rank with resources.processes_per_node. "
    "To train without snapshots, set KEEPSTEP_CALLBACKS=0 and remove KeepStep's calls"
)
CONCURRENT_TRAININGS = ProtectionReport(
    ProtectionLevel.NONE,
    "Several trainings run at the same time, and a restart could not tell them apart",
    "Run them in turn, or use a sweep",
)
# The numbers of the locks. Each has one byte per generation in the claim file.
_RANK_LOCK = 0
_TRAINER_LOCK = 1  # its holder has claimed the rank for a trainer, without a call by the script
_GENERATION_BITS = 24
_claim_holder_pid: int | None = None  # a fork inherits the file, but not the lock
_has_started = False


def claim_rank(config: RankConfig) -> ProtectionReport | None:
    """Claim the rank's saved state for this process, because the script has asked for it.

    Return None if that works, or a report on why this process trains without snapshots. Raises
    NestedLauncher if another script has claimed the rank in the same way.
    """
    global _has_started, _claim_holder_pid
    if config.shm is None:
        return None
    _has_started = True  # tells ``has_joined`` that the script has called ``keepstep.start``
    # A mismatch shows that another launcher, such as ``mp.spawn``, has started this process.
    mismatch = find_rank_mismatch(config.position, os.environ, _torch_rank_and_size())
    # The processes of another launcher get no snapshots, so they may all share the lock.
    if _try_lock(config, _RANK_LOCK, is_shared=mismatch is not None):
        _claim_holder_pid = os.getpid()
        return mismatch
    # Another process has the rank. If that one also holds the trainer lock, its script has not
    # asked for snapshots, and this process just trains without them. Otherwise two scripts want the
    # same saved state, which is an error.
    is_held_by_trainer = not _try_lock(config, _TRAINER_LOCK, is_shared=True)
    if not is_held_by_trainer:
        refuse_launcher(config, _SECOND_PROCESS.format(config.position.rank))
    leave_record(config, CONCURRENT)
    return CONCURRENT_TRAININGS


def claim_for_trainer(config: RankConfig) -> bool:
    """Claim the rank for a trainer. Return False if the job runs several trainings at a time.

    Once it has done so, none of its trainers gets snapshots, also after a restart.
    """
    global _claim_holder_pid
    if config.shm is None or holds_claim():
        return True
    if has_record(config, CONCURRENT) or not _try_lock(config, _RANK_LOCK):
        leave_record(config, CONCURRENT)
        return False
    # This second lock tells ``claim_rank`` in other processes that a trainer has the rank.
    _try_lock(config, _TRAINER_LOCK)
    _claim_holder_pid = os.getpid()
    return True


def holds_claim() -> bool:
    return _claim_holder_pid == os.getpid()


def is_worker() -> bool:
    """Whether this is a worker of multiprocessing that trains by itself, without a claim."""
    is_child = multiprocessing.parent_process() is not None
    return is_child and not holds_claim() and _torch_rank_and_size() is None


def find_other_launcher(config: RankConfig) -> ProtectionReport | None:
    """Return why a trainer in this process must not claim the rank, or None if it may.

    It must not if another launcher, multiprocessing or another training has started this process.
    """
    if config.shm is None:
        return None
    mismatch = find_rank_mismatch(config.position, os.environ, _torch_rank_and_size())
    if mismatch:
        return mismatch
    if holds_claim():
        return None
    # A worker of multiprocessing must not save: after a restart, another one could get its state.
    if multiprocessing.parent_process() is not None:
        return ProtectionReport(
            ProtectionLevel.NONE,
            "This training runs in a worker of multiprocessing",
            "Train in the main process",
        )
    # The rank's status page names the thread that trains, if one does. If this process descends
    # from that thread's process, the other training has started it.
    path = NodeFiles(config.shm).status_page(config.position.rank)
    with contextlib.suppress(OSError), contextlib.closing(StatusPage.open(path)) as page:
        training_thread = page.read().thread
        if os.getpid() in list_descendants(training_thread):
            return ProtectionReport(
                ProtectionLevel.NONE,
                "Another training has started this process",
                "Train in the main process",
            )
    return None


def refuse_launcher(config: RankConfig, message: str) -> NoReturn:
    """Raise NestedLauncher.

    Also report it to the agent, because the programs in between may hide it or wait for their other
    processes.
    """
    assert config.shm is not None
    files = NodeFiles(config.shm)
    with contextlib.suppress(OSError, ValueError):
        status_page = StatusPage.open(files.status_page(config.position.rank))
        # Keep the rank's first error.
        if status_page.read().failed_at is None:
            report = ErrorReport(
                NestedLauncher.__name__, message, message, os.path.basename(sys.argv[0])
            )
            write_error(files.error(config.position.rank), report)
            status_page.failed()
    raise NestedLauncher(message)


def has_joined() -> bool:
    """Whether this process has called ``keepstep.start`` or joined a process group."""
    jax_distributed = sys.modules.get("keepstep.frameworks.jax.distributed")
    jax_has_joined = getattr(jax_distributed, "has_joined", lambda: False)()
    return _has_started or _torch_rank_and_size() is not None or bool(jax_has_joined)


def find_rank_mismatch(
    position: RankPosition, env: Mapping[str, str], group: tuple[int, int] | None
) -> ProtectionReport | None:
    """Return a report if this process assumes another rank than KeepStep gave it, else None.

    ``group`` is the (rank, world size) of a process group that the script has already joined.
    LOCAL_RANK alone proves nothing, because a script may set it itself.
    """
    if group:
        rank, world_size = group
    else:
        rank = _read_number(env, "RANK", position.rank)
        world_size = _read_number(env, "WORLD_SIZE", position.world_size)
    per_node = _read_number(env, "LOCAL_WORLD_SIZE", position.local_world_size)
    if (rank, world_size, per_node) == (
        position.rank,
        position.world_size,
        position.local_world_size,
    ):
        return None
    # If only the group's size differs, derive from it how many ranks per node to suggest.
    if per_node == position.local_world_size:
        per_node = max(1, world_size * position.local_world_size // position.world_size)
    ranks = "1 rank" if position.world_size == 1 else f"{position.world_size} ranks"
    remedy = f"Set resources.processes_per_node to {per_node}"
    if IN_PLACE_VARIABLE in os.environ:
        remedy = f"Start the script itself with `keepstep launch --nproc-per-node {per_node}`"
    if multiprocessing.parent_process() is not None:
        remedy += ", and call your training function directly"
    return ProtectionReport(
        ProtectionLevel.NONE,
        f"The job has {ranks}, but its command starts its own group of {world_size}",
        remedy,
    )


def _torch_rank_and_size() -> tuple[int, int] | None:
    """Return (rank, world size) if this process has joined a torch process group, else None."""
    dist = sys.modules.get("torch.distributed")
    if dist is None or not dist.is_available() or not dist.is_initialized():
        return None
    return dist.get_rank(), dist.get_world_size()


def _read_number(env: Mapping[str, str], name: str, default: int) -> int:
    text = env.get(name, "")
    return int(text) if re.fullmatch(r"\d+", text) else default


def _try_lock(config: RankConfig, number: int, is_shared: bool = False) -> bool:
    """Take a lock that lasts until this process ends.

    Return False if another running process of this rank and generation has it.
    """
    import fcntl  # Windows lacks it, and only jobs get here

    assert config.shm is not None
    file = _open_once(NodeFiles(config.shm).claim(config.position.rank))
    # Each lock ``number`` has its own byte for each generation (start of all ranks).
    offset = (number << _GENERATION_BITS) + config.position.generation
    mode = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
    try:
        fcntl.lockf(file, mode | fcntl.LOCK_NB, 1, offset)  # it locks one byte
    except BlockingIOError:
        return False
    return True


@cache
def _open_once(path: Path) -> int:
    """Open the file for good: closing any of its descriptors ends all locks of this process."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
