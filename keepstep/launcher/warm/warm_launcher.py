"""The warm launcher: it holds imports, and forks the launcher of each job that asks and fits.

It belongs to no job.

    warm launcher → reaper → the job's launcher → ranks

- A base launcher imports only a framework. It forks before it reads a request, so it never holds
  anything of a job.
- If the job has libraries, that fork imports them and stays as a warm launcher of the job's
  project. For a job that cannot use the base launcher, a new interpreter does so.
- Its forks do not need it. It can die, freeze or be replaced while they run.
- If its import starts a device, or a base launcher's looks at the visible GPUs, it leaves the
  reason in its folder and exits.
- The reaper does what an agent does for a launcher of its own: it collects the exit code and ends
  all orphans.

On each connection, the agent sends StartLauncher. It gets LauncherRefused or LauncherForked, sends
the launcher's socket, and at last gets LauncherExited. The socket comes late, so that an agent that
has stopped waiting can give it to another launcher. A fork that stays answers LauncherImporting
instead.

A warm launcher's "home" is its folder, with its lock, socket and log. ``imports`` records what its
imports depend on, and adapts them to a job in a fork.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import select
import shutil
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from keepstep.command.translation import BadCommand
from keepstep.launcher.container import add_container_variables
from keepstep.launcher.launcher import (
    find_cold_reason,
    find_job_libraries,
    find_preload_problem,
    run_launcher,
)
from keepstep.launcher.preload.libraries import VARIABLES_READ_BY_IMPORT, UnsafeImportError
from keepstep.launcher.rank_process import reset_signals
from keepstep.launcher.warm.imports import ForkRefusedError, WarmImports, initial_environment
from keepstep.launcher.warm.rules import find_unusable_reason, import_environment
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    LauncherConfig,
    LauncherExited,
    LauncherForked,
    LauncherImporting,
    LauncherRefused,
    ProtocolMessage,
    StartLauncher,
    decode_message,
    encode_message,
)
from keepstep.protocol.node_files import write_atomically
from keepstep.system.process_tree import adopt_orphans, end_orphans, read_process_state

# These are files in a warm launcher's folder, its "home".
LOCK = "lock"
SOCKET = "socket"
LOG = "log"
LIBRARIES = "libraries"
RAYLETS = "raylets"  # beside its folder; has an empty file named after each raylet's pid
CAREFUL = "careful"  # in its folder, if the next start must try each library first
UNUSABLE = "unusable"  # in its folder, if no job can use it; holds the reason
NODE_CHECK_S = 2.0  # only where the kernel or Python lacks pidfd_open
PACKAGE_CHECK_S = 300.0  # and before each fork
OUTDATED = "packages on the node have changed since its warm launcher imported them"


@contextlib.contextmanager
def short_socket_path(home: Path) -> Iterator[str]:
    """Yield a short name of the socket in ``home``, because Unix socket paths end at 107 bytes."""
    folder = os.open(home, os.O_PATH)
    try:
        yield f"/proc/self/fd/{folder}/{SOCKET}"
    finally:
        os.close(folder)


def is_same_user(connection: socket.socket) -> bool:
    """Return whether the other end of a Unix socket belongs to this process's user."""
    ucred = struct.Struct("iII")  # pid, uid, gid
    _, uid, _ = ucred.unpack(
        connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, ucred.size)
    )
    return bool(uid == os.geteuid())


def framework_of_home(home: Path) -> str:
    return home.name.partition("-")[0]


def make_home(home: Path) -> None:
    for name in ("", "work", "tmp"):
        (home / name).mkdir(0o700, exist_ok=True)
    os.utime(home)  # the time of its last use


def main() -> None:
    """Run a warm launcher.

    Its input is the LauncherConfig of the job whose variables and folder it has, or empty for a
    base launcher.
    """
    home = Path(sys.argv[2])
    framework = framework_of_home(home)
    config = sys.stdin.buffer.read()
    # The config was our only input, and forks must not inherit its pipe.
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    # A site hook may have started a GPU, which forks could then not use. Check before we fork into
    # a daemon, because a GPU driver reports "not started" in a fork.
    site_hook_problem = find_preload_problem(framework)
    lock_fd, home_in_use_fd = _daemonize_with_lock(home)
    _give_up_if(site_hook_problem, home)
    with contextlib.suppress(OSError):
        # When memory runs out, the kernel kills this process before any rank.
        Path("/proc/self/oom_score_adj").write_text("1000")
    reset_signals()
    gc.disable()  # garbage collection would slow down the imports
    imports = WarmImports(framework)  # this imports the framework
    # Check again, because that import may have started a device too.
    _give_up_if(find_preload_problem(framework), home)
    if config:
        _add_libraries(home, imports, initial_environment(), decode_message(config, LauncherConfig))
    else:
        # A base launcher serves jobs with different GPUs, so its import must not have read which
        # ones are visible.
        _give_up_if(find_unusable_reason(framework, imports.read_variables), home)
    _serve_jobs(home, imports, lock_fd, home_in_use_fd)


def _serve_jobs(home: Path, imports: WarmImports, lock_fd: int, home_in_use_fd: int) -> None:
    """Wait for agents, and serve each request in a fork.

    That fork usually starts the job's launcher. If the job has libraries, and the request names a
    home for them, it imports them and becomes another warm launcher instead. The descriptors come
    from ``_daemonize_with_lock``.
    """
    imports.seal(str(home / "tmp"))  # records the paths and files that the imports depend on
    os.chdir(home / "work")  # leave any job's folder, which this process outlives
    sys.stdout.flush()  # or each fork would print the buffered output again
    gc.freeze()  # keep the collector from writing to pages that forks share
    agent, outdated = _fork_per_connection(home, imports)
    # From here on, this process serves one job.
    os.close(lock_fd)
    with _refuse_on_error(agent):
        request = decode_message(agent.recv(4 * MESSAGE_BYTES), StartLauncher)
        request = replace(request, env=add_container_variables(request.env))
        if outdated:
            raise ForkRefusedError(OUTDATED)
        config = decode_message(Path(request.config).read_bytes(), LauncherConfig)
        imports.accept_job(request.env, config)
    if not (request.home and _has_libraries(config)):
        return _fork_launcher(agent, imports, request, home_in_use_fd)
    # Become the warm launcher of the job's libraries, in a new home. The agent is told to send its
    # request there.
    os.close(home_in_use_fd)
    home = Path(request.home)
    make_home(home)
    lock_fd, home_in_use_fd = _daemonize_with_lock(home, agent)
    _redirect_output(home / LOG)
    # Import with the job's variables, but without the ones by which a cleanup finds the job's
    # processes, because this process must outlive the job.
    env = import_environment(request.env, str(home / "tmp"))
    # Switch to the job's variables and folder. Then size the thread pools for the job, and draw new
    # random keys, which jobs must not share.
    imports.enter(env, config.cwd)
    imports.renew()
    _add_libraries(home, imports, env, config)
    return _serve_jobs(home, imports, lock_fd, home_in_use_fd)


def _has_libraries(config: LauncherConfig) -> bool:
    """Return whether the job has libraries to preload, and its ranks can be forks."""
    with contextlib.suppress(BadCommand):  # the job's launcher reports it
        return bool(find_job_libraries(config, sys.modules)) and find_cold_reason(config) is None
    return False


def _add_libraries(
    home: Path, imports: WarmImports, env: dict[str, str], config: LauncherConfig
) -> None:
    """Import a job's libraries, and list them in ``home``. Exit if that fails."""
    try:
        imports.add_libraries(env, config, careful=(home / CAREFUL).exists())
    except UnsafeImportError:
        # This process has imported a library that its forks must not inherit. The file CAREFUL
        # makes the next warm launcher in this home try each library in a fork first.
        (home / CAREFUL).touch()
        os._exit(0)  # that undoes the import and frees the device
    except ForkRefusedError as reason:
        _give_up_if(str(reason), home)
    # The imports above have added each preloaded name as a key of VARIABLES_READ_BY_IMPORT. List
    # only the libraries themselves, whose names have no dot.
    write_atomically(
        home / LIBRARIES,
        " ".join(name for name in VARIABLES_READ_BY_IMPORT if "." not in name).encode(),
    )


def _fork_launcher(
    agent: socket.socket, imports: WarmImports, request: StartLauncher, home_in_use_fd: int
) -> None:
    """Become the job's reaper, and run its launcher in a fork."""
    with _refuse_on_error(agent):
        _redirect_output(Path(request.errors))
        # Make /proc show the job's variables, by which a cleanup finds the job's processes.
        imports.show_marks(request.env)
    adopt_orphans()
    reaper_pid = os.getpid()
    launcher_pid = os.fork()
    if launcher_pid:
        _reap(agent, launcher_pid)  # never returns
    # Only the job's launcher gets here. The reaper keeps the warm launcher's home in use.
    os.close(home_in_use_fd)
    os.setsid()
    imports.renew()  # sizes the thread pools, and draws new random keys
    with agent:
        _send(agent, LauncherForked(os.getpid(), reaper_pid))
        _, fds, _, _ = socket.recv_fds(agent, 1, 1)
    if not fds:  # the agent has stopped waiting, and has not sent the launcher's socket
        os._exit(0)
    run_launcher(fds[0], Path(request.config), ready=imports.ready)


def _give_up_if(reason: str | None, home: Path) -> None:
    """If there is a reason why no job can use this launcher, leave it in ``home``, and exit."""
    if reason is not None:
        write_atomically(home / UNUSABLE, reason.encode())
        os._exit(0)


def _daemonize_with_lock(home: Path, agent: socket.socket | None = None) -> tuple[int, int]:
    """Continue in a forked orphan that holds the lock of ``home``. Exit if another one holds it.

    Once any process holds it, the calling process tells ``agent`` and exits. Return two
    descriptors: that of the lock, and one that keeps ``home`` from being removed, which reapers
    inherit.
    """
    wait_end, done_end = os.pipe()
    if os.fork():
        os.close(done_end)
        os.read(wait_end, 1)  # returns when the child has the lock, or has exited
        if agent is not None:
            _send(agent, LauncherImporting())
        os._exit(0)
    if agent is not None:
        agent.close()
    # A cleanup removes a home only if it can lock the folder exclusively.
    home_in_use_fd = os.open(home, os.O_RDONLY)
    fcntl.flock(home_in_use_fd, fcntl.LOCK_SH)
    lock_fd = os.open(home / LOCK, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        # Forks do not inherit this kind of lock, so it is free as soon as this process ends.
        fcntl.lockf(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os._exit(0)
    # The socket's name says that a launcher is ready, so remove that of a dead one. Only then let
    # the parent go on, by closing the pipe.
    (home / SOCKET).unlink(missing_ok=True)
    os.close(wait_end)
    os.close(done_end)
    return lock_fd, home_in_use_fd


def _fork_per_connection(home: Path, imports: WarmImports) -> tuple[socket.socket, bool]:
    """Listen on the socket in ``home``, and fork for each agent that connects.

    Each fork returns with its connection, and whether the imports are outdated. The parent exits
    once the imports are outdated, or its socket or lock file is gone.

    If the imports have loaded or opened a file in a job's folder, they can serve only one launcher,
    because a job's own code must run again for each one. Then this process returns itself instead
    of forking. If it forked and exited, a container would end the fork as an orphan.
    """
    # Let the kernel reap the forks, because we never wait for them.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        with short_socket_path(home) as path:
            Path(f"{path}.new").unlink(missing_ok=True)
            listener.bind(f"{path}.new")
            listener.listen()
            os.rename(f"{path}.new", path)  # its name says that we are ready
        outdated = False
        while not outdated and (home / SOCKET).exists() and (home / LOCK).exists():
            has_connection = _wait_for_agent(home, listener)
            outdated = imports.is_outdated()
            if has_connection:
                agent, _ = listener.accept()
                # Imports that hold a job's files serve only once, so then we return without a fork.
                if is_same_user(agent) and (imports.holds_job_files or os.fork() == 0):
                    os.setsid()
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                    return agent, outdated
                agent.close()
    os._exit(0)


def _wait_for_agent(home: Path, listener: socket.socket) -> bool:
    """Return whether an agent has connected within PACKAGE_CHECK_S.

    A raylet is the main process of a Ray node. Remove ``home`` and exit once no raylet that uses
    this launcher is alive.
    """
    deadline = time.monotonic() + PACKAGE_CHECK_S
    while (left_s := deadline - time.monotonic()) > 0:
        pids = (int(file.name) for file in home.with_name(RAYLETS).glob("*"))
        raylet = next((pid for pid in pids if read_process_state(pid) not in (None, "Z")), None)
        if raylet is None:
            shutil.rmtree(home, ignore_errors=True)
            os._exit(0)
        # Watch one living raylet: its pidfd becomes readable when it ends, and we then look for
        # another. Without pidfds, poll instead.
        try:
            watched = [os.pidfd_open(raylet)]
        except (AttributeError, OSError):
            watched = []
            left_s = NODE_CHECK_S
        readable, _, _ = select.select([listener.fileno(), *watched], [], [], left_s)
        for descriptor in watched:
            os.close(descriptor)
        if listener.fileno() in readable:
            return True
    return False


@contextlib.contextmanager
def _refuse_on_error(agent: socket.socket) -> Iterator[None]:
    """If the block fails, tell the agent why, and exit."""
    try:
        yield
    except (ForkRefusedError, OSError, ValueError) as error:
        if isinstance(error, ForkRefusedError):
            reason = str(error)
        else:
            reason = f"the warm launcher cannot prepare a fork: {error}"
        _send(agent, LauncherRefused(reason))
        os._exit(0)


def _redirect_output(file: Path) -> None:
    with open(file, "ab") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)


def _reap(agent: socket.socket, launcher_pid: int) -> NoReturn:
    """Wait for the job's launcher, end its orphans, send the agent its exit code, and exit."""
    _, status = os.waitpid(launcher_pid, 0)
    end_orphans(())
    _send(agent, LauncherExited(os.waitstatus_to_exitcode(status)))
    os._exit(0)


def _send(agent: socket.socket, message: ProtocolMessage) -> None:
    with contextlib.suppress(ConnectionError):
        agent.send(encode_message(message))
