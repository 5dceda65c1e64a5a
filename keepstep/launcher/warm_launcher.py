"""The warm launcher: it imports one framework, and forks the launcher of each job that asks. It belongs to no job.

    warm launcher → reaper → the job's launcher → ranks

- It forks before it reads a request, so it never holds anything of a job.
- Its forks do not need it. It can die, freeze or be replaced while they run.
- If its import starts a device or looks at the visible GPUs, it leaves the reason in its folder and exits. It is not started again.
- The reaper does what an agent does for a launcher of its own: it collects the exit code and ends all orphans.

On each connection, the agent sends StartLauncher. It gets LauncherRefused or LauncherForked, sends the launcher's socket, and at last gets
LauncherExited. The socket comes late, so that an agent that has stopped waiting can give it to another launcher.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from keepstep.launcher.launcher import run_launcher, unsafe_preload
from keepstep.launcher.process_tree import adopt_orphans, end_orphans, os_state
from keepstep.launcher.rank_process import reset_signals
from keepstep.launcher.warm_imports import WarmImports
from keepstep.launcher.warm_rules import refusal, unusable
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    LauncherExited,
    LauncherForked,
    LauncherRefused,
    Message,
    StartLauncher,
    decode,
    encode,
)
from keepstep.protocol.node_files import write_whole

LOCK, SOCKET, RAYLETS = "lock", "socket", "raylets"  # in its folder; the last has an empty file named after each raylet's pid
UNUSABLE = "unusable"  # in its folder, if no job can use it; holds the reason
NODE_CHECK_S = 0.5
PACKAGE_CHECK_S = 300.0  # and before each fork
OUTDATED = "packages on the node have changed since its warm launcher imported them"


@contextlib.contextmanager
def socket_path(home: Path) -> Iterator[str]:
    """Yield a short name of the socket in ``home``, because Unix socket paths end at 107 bytes."""
    folder = os.open(home, os.O_PATH)
    try:
        yield f"/proc/self/fd/{folder}/{SOCKET}"
    finally:
        os.close(folder)


def is_same_user(connection: socket.socket) -> bool:
    _, uid, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return bool(uid == os.geteuid())


def main() -> None:
    """Run the warm launcher of the framework that its folder is named after."""
    home = Path(sys.argv[2])
    by_site_hook = unsafe_preload(home.name)  # the fork below would hide it
    lock = _detach(home)
    _give_up_if(by_site_hook, home)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")  # when memory runs out, it goes before any rank
    reset_signals()
    gc.disable()
    imports = WarmImports(home.name)
    _give_up_if(unsafe_preload(home.name) or unusable(home.name, imports.read), home)
    sys.stdout.flush()
    gc.collect()
    gc.freeze()
    agent, outdated = _serve(home, imports)
    os.close(lock)  # only a reaper gets here
    request = _accept_job(agent, imports, outdated)
    adopt_orphans()
    reaper = os.getpid()
    if launcher := os.fork():
        _reap(agent, launcher)
    os.setsid()
    imports.renew()
    with agent:
        _send(agent, LauncherForked(os.getpid(), reaper))
        _, fds, _, _ = socket.recv_fds(agent, 1, 1)
    if not fds:
        os._exit(0)
    run_launcher(fds[0], Path(request.config))


def _give_up_if(reason: str | None, home: Path) -> None:
    if reason is not None:
        write_whole(home / UNUSABLE, reason.encode())
        os._exit(0)


def _detach(home: Path) -> int:
    """Continue in an orphan that holds the lock, and return its descriptor. The first process exits once any process holds the lock."""
    wait_end, done_end = os.pipe()
    if os.fork():
        os.close(done_end)
        os.read(wait_end, 1)
        os._exit(0)
    lock = os.open(home / LOCK, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # forks do not inherit this kind of lock
    except OSError:
        os._exit(0)
    (home / SOCKET).unlink(missing_ok=True)
    os.close(wait_end)
    os.close(done_end)
    return lock


def _serve(home: Path, imports: WarmImports) -> tuple[socket.socket, bool]:
    """Fork for each connection. Only forks return, with their connection and whether the imports are outdated."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        with socket_path(home) as path:
            Path(f"{path}.new").unlink(missing_ok=True)
            listener.bind(f"{path}.new")
            listener.listen()
            os.rename(f"{path}.new", path)  # its name says that we are ready
        outdated, checked_at = False, time.monotonic()
        while not outdated and _is_needed(home):
            asked = select.select([listener], [], [], NODE_CHECK_S)[0]
            if asked or time.monotonic() - checked_at > PACKAGE_CHECK_S:
                outdated, checked_at = imports.outdated(), time.monotonic()
            if asked:
                agent, _ = listener.accept()
                if is_same_user(agent) and os.fork() == 0:
                    os.setsid()
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                    return agent, outdated
                agent.close()
    os._exit(0)


def _is_needed(home: Path) -> bool:
    """Return whether one of its nodes still runs and can reach it."""
    reachable = (home / SOCKET).exists() and (home / LOCK).exists()
    return reachable and any(os_state(int(raylet.name)) not in (None, "Z") for raylet in (home / RAYLETS).glob("*"))


def _accept_job(agent: socket.socket, imports: WarmImports, outdated: bool) -> StartLauncher:
    """Read the request and become a process of its job, or refuse and exit."""
    try:
        request = decode(agent.recv(4 * MESSAGE_BYTES), StartLauncher)
        reason = OUTDATED if outdated else refusal(request.env, imports.environment, imports.read)
        if reason is None:
            with open(request.errors, "ab") as errors:
                os.dup2(errors.fileno(), 1)
                os.dup2(errors.fileno(), 2)
            imports.enter_job(request.env, request.cwd)
            return request
    except (OSError, ValueError) as error:
        reason = f"the warm launcher cannot prepare a fork: {error}"
    _send(agent, LauncherRefused(reason))
    os._exit(0)


def _reap(agent: socket.socket, launcher: int) -> NoReturn:
    _, status = os.waitpid(launcher, 0)
    end_orphans(())
    _send(agent, LauncherExited(os.waitstatus_to_exitcode(status)))
    os._exit(0)


def _send(agent: socket.socket, message: Message) -> None:
    with contextlib.suppress(ConnectionError):
        agent.send(encode(message))
