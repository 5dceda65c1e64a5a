"""List the warm launchers of a node, end those that it should not keep, and remove their folders.

A warm launcher has imported a framework in advance, and forks the launchers of jobs. Each has its
own folder, its ``home``, and holds the lock in it. A *base* launcher holds no job's libraries.

Root also sees those of the projects' Unix users. Jobs can write in these folders, so it reads them
with that user's rights.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import time
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path

import psutil

from keepstep.frameworks.registry import BASES
from keepstep.launcher.preload.libraries import PRELOADABLE_BY_FRAMEWORK
from keepstep.launcher.warm.rules import WarmLauncherState, choose_launchers_to_end
from keepstep.launcher.warm.warm_launcher import (
    LIBRARIES,
    LOCK,
    SOCKET,
    UNUSABLE,
    framework_of_home,
)
from keepstep.protocol.node_files import read_rank_file
from workers.contract.health import WarmUsage
from workers.system.descriptors import closing_fd
from workers.system.file_rights import FileUser, file_rights_of
from workers.system.private_files import is_own_folder, remove_own
from workers.system.processes import CONTAINER_PREFIX, TMP
from workers.system.unix_users import list_user_folders, remove_as_user

KEEP_FOLDER_S = 600.0  # after its last use, so that an operator can read the log of a failed start
MOST_FOLDERS = 500  # of one user, in one pass
_FLOCK = struct.Struct("hhqqi4x")  # type, whence, start, length, pid
_READ_FLAGS = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW
_KNOWN_LIBRARIES = frozenset[str]().union(*PRELOADABLE_BY_FRAMEWORK.values())


def find_process(home: Path, uid: int) -> psutil.Process | None:
    """Return the process of this user that holds the lock in ``home``.

    Raises OSError and psutil.Error.
    """
    with (
        contextlib.suppress(FileNotFoundError, psutil.NoSuchProcess),
        closing_fd(os.open(home / LOCK, _READ_FLAGS)) as lock,
    ):
        # Ask the kernel who would keep us from locking the whole file.
        question = _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0)
        lock_type, *_, pid = _FLOCK.unpack(fcntl.fcntl(lock, fcntl.F_GETLK, question))
        if lock_type != fcntl.F_UNLCK and pid > 0:
            process = psutil.Process(pid)
            if process.uids().real == uid:
                return process
    return None


def last_use(home: Path) -> float:
    """Return the Unix time of a warm launcher's start or last fork."""
    with contextlib.suppress(OSError):
        return min(home.lstat().st_mtime, time.time())
    return 0.0


def trim_launchers(
    folder: Path,
    allowed: Collection[str] = BASES,
    memory_percent: float = 0.0,
    end_libraries: bool = False,
) -> tuple[WarmUsage, ...]:
    """End the warm launchers that the node should not keep, and return those that stay.

    ``folder`` holds this node's launchers. A launcher ends if its framework is not ``allowed``, its
    import is stuck, or it exceeds the memory budget. All end if ``memory_percent``, the node's
    memory in use, is too high. With ``end_libraries``, all that have imported a job's libraries end
    too. Running jobs need no warm launcher.
    """
    running = list(_survey_launchers(folder))
    if not running:
        return ()
    states = [state for _, state, _ in running]
    total_bytes = psutil.virtual_memory().total
    to_end = choose_launchers_to_end(states, allowed, total_bytes, memory_percent)
    kept = []
    for process, state, libraries in running:
        if state in to_end or (end_libraries and libraries):
            with contextlib.suppress(psutil.Error):
                process.kill()
        else:
            is_ready = not state.importing_s
            resident_mb = state.resident_bytes >> 20
            kept.append(WarmUsage(state.framework, is_ready, resident_mb, libraries))
    return tuple(kept)


def _survey_launchers(
    folder: Path,
) -> Iterator[tuple[psutil.Process, WarmLauncherState, tuple[str, ...]]]:
    """Yield the process, state and libraries of each running warm launcher.

    It looks in ``folder``, and in its counterparts for containers and for other users. On the way,
    it removes the folders that launchers have abandoned.
    """
    container_folders = TMP.glob(f"{CONTAINER_PREFIX}*") if is_own_folder(TMP) else ()
    own_folders = [folder, *(root / folder.name for root in container_folders)]
    uid_by_folder = dict.fromkeys(own_folders, os.geteuid()) | {
        root / folder.name: uid for root, uid in list_user_folders(TMP).items()
    }
    for parent, uid in uid_by_folder.items():
        running = []
        abandoned = []
        with (
            contextlib.suppress(OSError),
            file_rights_of(None if parent in own_folders else FileUser(uid, uid)),
            os.scandir(parent) as entries,
        ):
            # A job can fill this folder, so we read only a limited number of entries.
            paths = map(Path, islice(entries, MOST_FOLDERS))
            homes = sorted(path for path in paths if framework_of_home(path) in BASES)
            for home in homes:
                with contextlib.suppress(OSError, psutil.Error):
                    process = find_process(home, uid)
                    if process is not None:
                        running.append((process, _read_state(home, process), _read_libraries(home)))
                    elif _is_abandoned(home):
                        abandoned.append(home)
        # Remove and yield only here, where this thread has its own rights again.
        if parent in own_folders:
            for home in abandoned:
                remove_own(home)
        else:
            remove_as_user(uid, abandoned)
        yield from running


def _read_state(home: Path, process: psutil.Process) -> WarmLauncherState:
    is_ready = (home / SOCKET).exists()
    # 0 stands for a launcher that is ready, so one that imports reports at least a second.
    importing_s = 0.0 if is_ready else max(1.0, time.time() - process.create_time())
    return WarmLauncherState(
        framework_of_home(home),
        last_use(home),
        process.memory_info().rss,
        importing_s,
        process.uids().real,
    )


def _read_libraries(home: Path) -> tuple[str, ...]:
    with contextlib.suppress(OSError):
        # A job can write this file, so we read little, and accept only names that we know.
        words = read_rank_file(home / LIBRARIES, 1000).decode(errors="replace").split()
        return tuple(sorted(_KNOWN_LIBRARIES.intersection(words)))
    return ()


def _is_abandoned(home: Path) -> bool:
    """Return whether the folder of an ended launcher can go.

    Raises OSError while one of its forks runs.
    """
    # Only the folders of launchers with libraries are named FRAMEWORK-FAMILY-JOB.
    is_base_launcher = home.name.count("-") < 2
    # The file UNUSABLE keeps us from starting a broken base launcher again and again.
    is_marked_unusable = is_base_launcher and (home / UNUSABLE).exists()
    if is_marked_unusable or time.time() - last_use(home) < KEEP_FOLDER_S:
        return False
    # The launcher's forks inherit its shared lock on the folder. While one of them runs, our
    # exclusive lock fails with OSError.
    with closing_fd(os.open(home, _READ_FLAGS)) as folder:
        fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return True
