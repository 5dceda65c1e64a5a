"""Find, start and use the warm launchers of a node. Agents and the node's monitor do this, and neither owns them.

Each has a private folder. The process that holds the lock there is the warm launcher, and it is ready once its socket exists.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
import socket
import struct
import subprocess
import time
from pathlib import Path

import psutil

from keepstep.accelerators.vendors import NO_GPUS
from keepstep.launcher.launcher import START_SCRIPT
from keepstep.launcher.process_tree import not_adopting
from keepstep.launcher.warm_imports import MARK_ROOM, MARK_ROOM_BYTES
from keepstep.launcher.warm_launcher import LOCK, RAYLETS, SOCKET, UNUSABLE, is_same_user, socket_path
from keepstep.launcher.warm_rules import THREADS, refusal, runtimes_to_end
from keepstep.protocol import VersionMismatch
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    LauncherExited,
    LauncherForked,
    LauncherRefused,
    Message,
    StartLauncher,
    decode_untrusted,
    encode,
)
from workers.agent.rank_environment import node_environment
from workers.agent.ray_settings import copy_parent_settings
from workers.preparation.runtime import NODE_RUNTIME, Runtime
from workers.system.background import in_thread
from workers.system.memory_limits import LauncherCgroups
from workers.system.private_files import make_private
from workers.system.processes import CLUSTER_MARK, TMP
from workers.system.unix_users import own

IMPORT_S = 60.0  # no job waits for a warm launcher that has imported for longer
IMPORT_POLL_S = 0.02
FORK_S = 30.0  # it first checks thousands of files, which is slow on network storage but never slower than importing them
REAP_S = 5.0
FAILURES = (OSError, psutil.Error, subprocess.SubprocessError)
_FLOCK = struct.Struct("hhqqi4x")  # type, whence, start, length, pid


class NotWarm(Exception):
    """The job's launcher has to start cold. The message says why."""


def node_folder() -> Path:
    """In a Ray worker, return the folder of its node's warm launchers. The nodes of an embedded cluster share theirs.

    The Unix user of a project has its own, which no other project can enter."""
    import ray
    from ray._private.worker import _global_node

    name = "warm" if CLUSTER_MARK in os.environ else f"warm-{ray.get_runtime_context().get_node_id()[:12]}"
    if own(TMP) != TMP:
        return own(TMP) / name
    return Path(_global_node.get_session_dir_path()).resolve() / name


def _process(home: Path) -> psutil.Process | None:
    with contextlib.suppress(FileNotFoundError, psutil.NoSuchProcess), open(home / LOCK) as lock:
        kind, *_, pid = _FLOCK.unpack(fcntl.fcntl(lock, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0)))
        return psutil.Process(pid) if kind != fcntl.F_UNLCK and pid > 0 else None
    return None


def limit_runtimes(folder: Path, memory_percent: float = 0.0) -> None:
    """End the warm launchers of jobs' runtimes that a node should not keep. Running jobs do not need them. Raises FAILURES."""
    running = {str(home): process for home in folder.parent.glob(f"{folder.name}-*/*") if (process := _process(home)) is not None}
    used_at = {home: max((mark.stat().st_mtime for mark in Path(home, RAYLETS).iterdir()), default=0.0) for home in running}
    for home in runtimes_to_end(used_at, memory_percent):
        with contextlib.suppress(psutil.NoSuchProcess):
            running[home].kill()


class ForkedLauncher:
    """A job's launcher that is not our child. It has the methods of ``subprocess.Popen`` that an agent needs."""

    def __init__(self, process: psutil.Process, reaper: socket.socket) -> None:
        self.pid, self._process, self._reaper = process.pid, process, reaper
        self._code: int | None = None

    def kill(self) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            self._process.kill()

    def wait(self, timeout: float = REAP_S) -> int:
        """Return the exit code once all its processes have ended. Without an answer from the reaper, assume SIGKILL."""
        if self._code is None:
            self._code = -signal.SIGKILL
            with self._reaper, contextlib.suppress(OSError, ValueError):
                self._reaper.settimeout(timeout)
                self._code = decode_untrusted(self._reaper.recv(MESSAGE_BYTES), LauncherExited).code
        return self._code


class WarmLauncher:
    """The warm launcher of one framework and runtime, running or not. ``folder``: see ``node_folder``. Methods raise FAILURES."""

    def __init__(self, folder: Path, framework: str, runtime: Runtime = NODE_RUNTIME, cgroups: LauncherCgroups | None = None) -> None:
        self._cgroups = cgroups
        self.runtime, self._folder = runtime, folder
        self.home = (folder if runtime == NODE_RUNTIME else folder.with_name(f"{folder.name}-{runtime.key}")) / framework

    def process(self) -> psutil.Process | None:
        return _process(self.home)

    @property
    def is_ready(self) -> bool:
        return (self.home / SOCKET).exists()

    @property
    def unusable(self) -> str | None:
        """Why no job can use it, as its last start found out."""
        with contextlib.suppress(FileNotFoundError):
            return f"{(self.home / UNUSABLE).read_text()}; after you fix that, delete {self.home / UNUSABLE} on the node"
        return None

    def register_node(self) -> None:
        """Let it live as long as our parent, the raylet."""
        for folder in (self.home.parent, *(self.home / name for name in ("", RAYLETS, "work", "tmp"))):
            make_private(folder)
        (self.home / RAYLETS / str(os.getppid())).touch()

    def start(self) -> None:
        """Start it, after ``register_node``. Does not wait for its imports."""
        with open(self.home / "log", "wb") as log, not_adopting():
            subprocess.run(
                self.runtime.command(START_SCRIPT, "warm", str(self.home)),
                env=self._environment(),
                cwd=self.home / "work",
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                timeout=IMPORT_S,
                check=True,
            )
        if self._cgroups is not None and (process := self.process()) is not None:
            try:
                self._cgroups.warm.add(process.pid)
            except OSError:
                process.kill()  # or it would use the job's memory
                raise

    def _environment(self) -> dict[str, str]:
        node = {name: value for name, value in node_environment(os.environ, self.runtime).items() if name not in NO_GPUS}
        return node | {THREADS: "1", "TMPDIR": str(self.home / "tmp"), MARK_ROOM: " " * MARK_ROOM_BYTES}

    async def fork(self, link: socket.socket, request: StartLauncher) -> ForkedLauncher:
        """Return a launcher that serves ``link``. Raises NotWarm, and then ``link`` is unused."""
        if (reason := refusal(request.env, self._environment())) is not None:
            raise NotWarm(reason)
        try:
            await self._until_ready()
            async with asyncio.timeout(FORK_S):
                return await self._ask(link, request)
        except TimeoutError:
            with contextlib.suppress(*FAILURES):  # or every later job would wait too
                if (process := self.process()) is not None:
                    process.kill()
            raise NotWarm(f"the warm launcher did not answer within {FORK_S:g} s, so KeepStep ended it") from None
        except FAILURES as error:
            raise NotWarm(f"the warm launcher cannot be used: {error}") from error

    async def _until_ready(self) -> None:
        """Start it if necessary. To wait for its import takes no longer than our own would, and the next job profits."""
        self.register_node()
        if self.process() is None and self.unusable is None:
            await in_thread(self.start)
            await in_thread(limit_runtimes, self._folder)
        while (process := self.process()) is not None:
            if process.status() == psutil.STATUS_STOPPED:
                process.kill()
                raise NotWarm("the warm launcher was frozen, so KeepStep ended it")
            if self.is_ready:
                return
            if time.time() - process.create_time() > IMPORT_S:
                raise NotWarm(f"the warm launcher has been importing for more than {IMPORT_S:g} s")
            await asyncio.sleep(IMPORT_POLL_S)
        raise NotWarm(self.unusable or f"the warm launcher exited; see {self.home / 'log'} on the node")

    async def _ask(self, link: socket.socket, request: StartLauncher) -> ForkedLauncher:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.setblocking(False)
            with socket_path(self.home) as path:
                connection.connect(path)
            if not is_same_user(connection):
                raise NotWarm(f"another user listens in {self.home}")
            connection.send(encode(request))
            answer = await _forked(connection)
            launcher = psutil.Process(answer.pid)
            for pid in (answer.pid, answer.reaper):
                copy_parent_settings(pid)
                if self._cgroups is not None:
                    self._cgroups.job.add(pid)
            socket.send_fds(connection, [b"."], [link.fileno()])
            return ForkedLauncher(launcher, socket.socket(fileno=os.dup(connection.fileno())))


async def _forked(connection: socket.socket) -> LauncherForked:
    """Wait for a warm launcher's answer. Raises NotWarm."""
    data = await asyncio.get_running_loop().sock_recv(connection, MESSAGE_BYTES)
    try:
        answer = decode_untrusted(data, Message) if data else None
    except VersionMismatch:
        raise NotWarm("the warm launcher runs another version of KeepStep") from None
    match answer:
        case LauncherForked():
            return answer
        case LauncherRefused(reason):
            raise NotWarm(reason)
    raise NotWarm("the fork of the warm launcher exited")
