"""The launcher: a warm interpreter that forks ranks. Start it with ``launcher_arguments``.

- It has one thread and no Ray, CUDA, OpenMP or autograd threads, so forks are safe. If a device has
  started anyway, ranks start cold.
- It adopts all orphans of its ranks, so ``end_all`` can end every process that a rank ever started.
- When its socket to the agent closes, it ends its children and itself. Nothing outlives the agent.
- For each running rank it keeps a standby, which becomes a rank of the next generation. That saves
  a large part of a restart.

Each generation has its own "store": a child process in which the ranks meet. A rank starts "cold"
if it executes a new interpreter instead of staying a fork. A "careful" launcher tries each
library's import in a fork first.

Methods that fork return twice: None in the launcher, and a ``ForkedChild`` in the child.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import os
import re
import selectors
import signal
import socket
import sys
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NoReturn

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.launcher.command.command_line import rank_command
from keepstep.launcher.command.program import PythonProgram, parse_python
from keepstep.launcher.preload.cold_start import cold_start_reason
from keepstep.launcher.preload.launch_settings import apply_launch
from keepstep.launcher.preload.libraries import (
    UnsafeImportError,
    find_libraries,
    find_missed_secret,
    preload_libraries,
)
from keepstep.launcher.preload.side_effects import find_started_device

# Imported here because it would cost each rank 15 ms.
from keepstep.launcher.rank_process import reset_signals, run_rank, wait_for_order
from keepstep.launcher.termination import RankTermination
from keepstep.patches.launching import RUN_MODULE
from keepstep.protocol import VERSION, ProtocolVersionError, describe_version_mismatch
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    Crashed,
    Exited,
    Forked,
    Kill,
    Killed,
    LauncherConfig,
    LauncherOrder,
    LauncherReport,
    OpenStore,
    PassOnInterrupt,
    Ready,
    StartRank,
    StoreEnded,
    StoreOpened,
    Terminate,
    decode_message,
    encode_message,
)
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import IN_PLACE_VARIABLE
from keepstep.run.errors import describe_crash, is_crash, report_crash, write_error
from keepstep.system.process_tree import (
    adopt_orphans,
    list_children,
    list_descendants,
    read_process_state,
    send_signal,
)

START_SCRIPT = str(Path(__file__).with_name("start.py"))
_PR_SET_PDEATHSIG = 1
# Poll ending ranks: we get no signal when a process deep in their tree ends.
TERMINATION_POLL_S = 0.05
# Fork a standby only after so much quiet, so that it does not compete with starting ranks.
STANDBY_DELAY_S = 0.3
_KILL_TIMEOUT_S = 5.0  # a killed process that still exists after this time is stuck in the kernel


@dataclass(frozen=True)
class StandbyTask:
    """Tells a forked child to wait as a standby."""

    ranks: dict[int, int]  # pid -> rank, for the running ranks


@dataclass(frozen=True)
class ForkedChild:
    """The task of a forked process. ``serve`` returns it in the child only."""

    task: StartRank | StandbyTask | OpenStore
    fds: list[int]  # rank: its output; standby: socket for its order; store: pipe for its port


@dataclass
class Launcher:
    """State of the parent process: its socket to the agent and its direct children."""

    link: socket.socket
    ranks: dict[int, int] = field(default_factory=dict)  # pid -> rank
    # Pid -> socket for the order to become a rank.
    standbys: dict[int, socket.socket] = field(default_factory=dict)
    stores: dict[int, int] = field(default_factory=dict)  # pid -> generation
    # By rank pid, until all its processes have ended.
    terminations: dict[int, RankTermination] = field(default_factory=dict)
    stop_signal: int = signal.SIGTERM

    def serve(self) -> ForkedChild | None:
        """Handle orders until the socket closes, then return None.

        In a forked child, return its role.
        """
        # This pipe becomes readable whenever a child ends. Python writes to it only for a signal
        # that has a handler, so install an empty one.
        wake_read, wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
        try:
            with selectors.DefaultSelector() as selector:
                selector.register(self.link, selectors.EVENT_READ)
                selector.register(wake_read, selectors.EVENT_READ)
                return self.event_loop(selector, wake_read)
        finally:  # in a child too: ranks must not inherit these
            signal.set_wakeup_fd(-1)
            os.close(wake_read)
            os.close(wake_write)

    def event_loop(self, selector: selectors.BaseSelector, wake_read: int) -> ForkedChild | None:
        """Wait for orders and for children that end, and fork standbys while nothing happens.

        ``wake_read`` becomes readable on SIGCHLD. The result is that of ``serve``.
        """
        while True:
            ready = selector.select(self._select_timeout_s())
            if self.terminations:
                self.advance_terminations()
            # While no rank is being terminated, ``select`` times out only if a standby is missing.
            elif not ready:
                child = self.fork_standby()
                if child is not None:
                    return child
            for key, _ in ready:
                if key.fd == wake_read:
                    with contextlib.suppress(BlockingIOError):
                        os.read(wake_read, 4096)
                    self.reap()
                    continue
                try:
                    data, fds, _, _ = socket.recv_fds(self.link, MESSAGE_BYTES, 4)
                except ConnectionResetError:  # the agent died before it read our messages
                    data = b""
                # The agent has closed its socket, and nothing may outlive the agent.
                if not data:
                    self.end_all(keep_stores_after=None)
                    return None
                child = self.handle(decode_message(data, LauncherOrder), fds)
                if child is not None:
                    return child

    def _select_timeout_s(self) -> float | None:
        if self.terminations:
            return TERMINATION_POLL_S
        needs_standby = len(self.standbys) < len(self.ranks)
        return STANDBY_DELAY_S if needs_standby else None

    def handle(self, order: LauncherOrder, fds: list[int]) -> ForkedChild | None:
        """Carry out an order of the agent. Only in a newly forked child, return its task."""
        match order:
            case StartRank():
                return self.fork_rank(order, fds)
            case OpenStore():
                return self.fork_store(order)
            case PassOnInterrupt():
                self.stop_signal = signal.SIGINT
            case Terminate(spared):
                new_terminations = {
                    pid: RankTermination(pid, self.stop_signal)
                    for pid, rank in self.ranks.items()
                    if rank not in spared
                }
                self.terminations = new_terminations | self.terminations  # running ones continue
                self.advance_terminations()
            case Kill(generation):
                self.report(Killed(generation, self.end_all(keep_stores_after=generation)))
        return None

    def fork_rank(self, order: StartRank, pipes: list[int]) -> ForkedChild | None:
        """Start a rank from a standby, or fork one now, which takes tens of milliseconds."""
        pid = self.activate_standby(order, pipes) or os.fork()
        if pid == 0:
            self.close_standby_sockets()
            return ForkedChild(order, pipes)
        for pipe in pipes:
            os.close(pipe)
        self.ranks[pid] = order.rank
        self.report(Forked(order.rank, order.generation, pid))
        return None

    def fork_standby(self) -> ForkedChild | None:
        """Fork a process that waits to become a rank. Only in that child, return its task."""
        parent_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        # The order must fit into the socket's buffer as one message.
        parent_end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MESSAGE_BYTES)
        with child_end:
            try:
                pid = os.fork()
            except OSError:  # out of memory or processes; the restart will fork if it can
                parent_end.close()
                return None
            if pid == 0:
                parent_end.close()
                self.close_standby_sockets()
                return ForkedChild(StandbyTask(self.ranks), [child_end.detach()])
        self.standbys[pid] = parent_end
        return None

    def activate_standby(self, order: StartRank, pipes: list[int]) -> int | None:
        """Send the order to a standby. Returns its pid; None if there is no standby."""
        while self.standbys:
            pid, standby_socket = self.standbys.popitem()
            # A stopped standby would only start once something resumes it.
            if read_process_state(pid) in ("T", "t"):
                standby_socket.close()
                os.kill(pid, signal.SIGKILL)
                continue
            # Sending fails if the standby was killed but not reaped yet.
            with standby_socket, contextlib.suppress(BrokenPipeError, ConnectionResetError):
                socket.send_fds(standby_socket, [encode_message(order)], pipes)
                return pid
        return None

    def close_standby_sockets(self) -> None:
        """Close the launcher's sockets in a forked child, so that ranks do not inherit them."""
        for standby_socket in self.standbys.values():
            standby_socket.close()
        self.standbys.clear()

    def fork_store(self, order: OpenStore) -> ForkedChild | None:
        """Fork the process that serves the ranks' rendezvous store, and report its port.

        Only in that child, return its task. Port 0 means that the store did not start.
        """
        parent_end, child_end = os.pipe()
        pid = os.fork()
        if pid == 0:
            os.close(parent_end)
            self.close_standby_sockets()
            return ForkedChild(order, [child_end])
        os.close(child_end)
        self.stores[pid] = order.generation
        with os.fdopen(parent_end, "rb") as port_pipe:  # takes a few ms until the store listens
            port = int(port_pipe.readline() or b"0")
        self.report(StoreOpened(order.generation, port))
        return None

    def reap(self) -> None:
        """Reap all children that ended, including adopted orphans.

        Kill stopped ones that the agent waits for: standbys and stores.
        A stopped rank is a hang, which the coordinator handles.
        """
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if os.WIFSTOPPED(status):
                if pid in self.stores or pid in self.standbys:
                    os.kill(pid, signal.SIGKILL)
                continue
            code = os.waitstatus_to_exitcode(status)
            for termination in self.terminations.values():
                termination.child_ended(pid, code)
            # A rank that got SIGTERM ends only with its last process: see ``advance_terminations``.
            if pid in self.ranks and pid not in self.terminations:
                self.end_rank(pid, code)
            if pid in self.standbys:
                self.standbys.pop(pid).close()
            generation = self.stores.pop(pid, None)
            if generation is not None:
                self.report(StoreEnded(generation))

    def end_rank(self, pid: int, code: int) -> None:
        """Report a rank's end, and kill the rest of its session, such as data loader workers."""
        self.terminations.pop(pid, None)
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)
        self.report(Exited(self.ranks.pop(pid), pid, time.time(), code))

    def advance_terminations(self) -> None:
        """Continue the termination of ranks that got SIGTERM, and report those that have ended."""
        # Any child that we did not fork is an adopted orphan. Group these by the pid of their rank.
        orphans: dict[int, list[int]] = {pid: [] for pid in self.terminations}
        for pid in set(list_children()) - {*self.ranks, *self.standbys, *self.stores}:
            orphans.setdefault(self.find_owning_rank_pid(pid), []).append(pid)
        for pid, termination in list(self.terminations.items()):
            # ``advance`` signals the next processes, and returns False once none is left.
            if not termination.advance(orphans[pid]):
                self.end_rank(pid, termination.exit_code())

    def find_owning_rank_pid(self, pid: int) -> int:
        """Return the pid of the rank that the orphan ``pid`` belongs to; 0 if unknown.

        Each rank leads a session, so the orphan's session id is usually that pid. If the orphan has
        left the session, KEEPSTEP_RANK in its environment decides. Without that variable, we assign
        it to the first rank, so that it still gets terminated with some rank.
        """
        for rank_pid, termination in self.terminations.items():
            # An orphan that we have signaled stays with that rank. It may have ended since, and
            # then no longer shows an environment.
            if pid in termination.signaled:
                return rank_pid
        with contextlib.suppress(OSError):
            session = os.getsid(pid)
            if session in self.ranks:
                return session
            environment = Path(f"/proc/{pid}/environ").read_bytes()
            named_rank = re.search(rb"(?:^|\0)KEEPSTEP_RANK=(\d+)", environment)
            for rank_pid, rank in self.ranks.items():
                if named_rank is None or rank == int(named_rank[1]):
                    return rank_pid
        return 0

    def end_all(self, keep_stores_after: int | None) -> list[int]:
        """Kill the descendants, and return the pids that did not end in time.

        ``keep_stores_after`` is the generation that ends. The standbys and the stores of later
        generations stay, because the next start needs them. With None, nothing stays.
        """
        deadline = time.monotonic() + _KILL_TIMEOUT_S
        for pid in list(self.ranks):
            # Kill each rank's process group. A new fork may not have one yet, and is killed by its
            # pid below.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
        # When a child dies, we adopt its children. So repeat until none is left.
        while True:
            kept: set[int] = set()
            if keep_stores_after is not None:
                kept.update(self.standbys)
                for pid, generation in self.stores.items():
                    if generation > keep_stores_after:
                        kept.add(pid)
            remaining = [pid for pid in list_children() if pid not in kept]
            if not remaining or time.monotonic() > deadline:
                for pid in remaining:  # a stuck process never hands its children over
                    for descendant in list_descendants(pid):
                        send_signal(descendant, signal.SIGKILL)
                # Report the end of the ranks that had got SIGTERM, which ``reap`` leaves open.
                if self.terminations:
                    self.advance_terminations()
                return remaining
            for pid in remaining:
                send_signal(pid, signal.SIGKILL)
            self.reap()
            time.sleep(0.001)

    def report(self, report: LauncherReport) -> None:
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            self.link.send(encode_message(report))


def launcher_arguments(link: int, config: Path) -> list[str]:
    """Return the arguments with which Python starts a launcher.

    ``link``: descriptor of its end of the socket to the agent.
    """
    return [START_SCRIPT, str(link), str(config)]


def die_with_parent(parent: int) -> None:
    """Make the kernel kill this process when ``parent`` ends.

    Exit at once if it has already ended.
    """
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def preload_framework(framework: str) -> str | None:
    """Import the framework. Return None, or an error message for the user if that fails."""
    definition = FRAMEWORKS[framework]
    for name in definition.preload:
        try:
            importlib.import_module(name)
        except Exception as error:  # a missing library raises OSError, a broken build RuntimeError
            # The framework has loaded, but in a version that our adapter does not support. That
            # matters only to a script that needs the adapter.
            if definition.module in sys.modules:
                return None
            package = "it" if definition.extra is None else f"keepstep[{definition.extra}]"
            remedy = f"install {package} on this node, or add it to the job's `runtime`"
            if IN_PLACE_VARIABLE in os.environ:
                remedy = f"install it for {sys.executable}, or activate another environment"
            return f"cannot import {name} for framework {framework}: {error}; {remedy}"
    return None


def main() -> None:
    """Serve an agent. For the argument ``careful``, see ``preload_libraries``."""
    link = socket.socket(fileno=int(sys.argv[1]))
    config_file = Path(sys.argv[2])
    careful = len(sys.argv) > 3
    link.set_inheritable(False)
    launcher = Launcher(link)
    config = _read_config(config_file, launcher)
    parent = os.getpid()
    try:
        ready = _warm_up(link, config, config_file, careful)
        launcher.report(ready)
        child = launcher.serve()
    except (OSError, MemoryError):  # the node is to blame, and the agent starts another launcher
        raise
    except Exception as error:
        _write_launcher_error(config, error, is_internal=True)
        launcher.report(Crashed())
        raise
    if child is None:
        os._exit(0)  # skip the slow teardown of an interpreter with a framework
    # Only a forked child gets here. The parent's loop is off its stack.
    link.close()
    die_with_parent(parent)
    try:
        _run_child(child, config, ready.cold)
    except Exception as error:  # those of the script never get here
        if isinstance(child.task, OpenStore):
            _write_launcher_error(config, error, is_crash(error))
        else:
            report_crash(error)
        raise


def _write_launcher_error(config: LauncherConfig, error: Exception, is_internal: bool) -> None:
    with contextlib.suppress(OSError):
        write_error(
            NodeFiles(Path(config.shm)).launcher_error(),
            replace(describe_crash(error), is_internal=is_internal),
        )


def _warm_up(
    link: socket.socket, config: LauncherConfig, config_file: Path, careful: bool
) -> Ready:
    """Prepare this process for forking, and return the report for the agent.

    Import the framework and the libraries. If an import turns out to be unsafe, start over as a
    careful launcher, and do not return.
    """
    adopt_orphans()
    reset_signals()
    gc.disable()  # garbage collection would add a fifth to the import time
    # Imports may change the variables, and a careful launcher must start with the original ones.
    environment = dict(os.environ)
    try:
        ready = _prepare(config, careful)
    except UnsafeImportError:
        _restart_as_careful(link, config_file, environment)
    sys.stdout.flush()  # keep the imports' output out of the ranks' logs
    gc.collect()
    gc.freeze()  # keep the collector from writing to pages that forks share
    gc.enable()
    return ready


def _prepare(config: LauncherConfig, careful: bool) -> Ready:
    """Load all that the ranks can share. Raises UnsafeImportError, unless ``careful``."""
    problem = preload_framework(config.framework)
    if problem:
        return Ready(problem)
    # Check a launch tool in the command, such as torchrun, and apply its settings.
    problem = apply_launch(config)
    if problem:
        return Ready(problem, bad_command=True)
    return _load_libraries(config, careful)


def _find_cold_reason(config: LauncherConfig, program: PythonProgram | None) -> str | None:
    """Return why the job's ranks cannot be forks of this process, as a clause, or None."""
    started_device = find_started_device()
    if started_device is not None:
        return (
            f"a plugin or site hook starts {started_device} while {config.framework} loads, "
            "which a fork cannot inherit"
        )
    if program is None:
        return None
    return cold_start_reason(program, sys.modules, os.environ) or find_missed_secret(config.secrets)


def _find_job_libraries(config: LauncherConfig, program: PythonProgram) -> list[str]:
    """Return the libraries to preload for the job's program."""
    # These are libraries that the program's own libraries import later, so its source does not show
    # them.
    implied = list(FRAMEWORKS[config.framework].libraries)
    if "ACCELERATE_USE_DEEPSPEED" in os.environ:
        implied.append("deepspeed")
    return find_libraries(program, sys.modules, os.environ, implied)


def _load_libraries(config: LauncherConfig, careful: bool) -> Ready:
    """Import the job's libraries, after ``preload_framework`` and ``apply_launch``.

    Raises UnsafeImportError, unless ``careful``.
    """
    program = parse_python(rank_command(config.framework, config.command))
    cold_reason = _find_cold_reason(config, program)
    # A fork runs `python -m` through a private function of runpy. Raise now if that is missing.
    if program is not None and program.kind == "module":
        RUN_MODULE.check(runpy=importlib.import_module("runpy"))
    if program is None or cold_reason:
        return Ready(None, cold_reason)
    try:
        left_to_ranks = preload_libraries(
            program, _find_job_libraries(config, program), config.secrets, careful
        )
    except UnsafeImportError as error:
        if not careful:
            raise
        # The import passed its trial in a fork, but is unsafe here. So the ranks start cold.
        return Ready(None, str(error))
    return Ready(None, left_to_ranks=left_to_ranks)


def _restart_as_careful(
    link: socket.socket, config_file: Path, environment: dict[str, str]
) -> NoReturn:
    """Replace this process by a new launcher that tries each import in a fork first.

    That undoes an unsafe import and frees the device, whose memory the ranks need.
    """
    link.set_inheritable(True)
    os.execve(
        sys.executable,
        [sys.executable, *launcher_arguments(link.fileno(), config_file), "careful"],
        environment,
    )


def _read_config(file: Path, launcher: Launcher) -> LauncherConfig:
    """Return the config that the agent has written.

    If the agent speaks another protocol version, report that as the reason why we cannot start.
    Then ignore all orders, and exit when the agent closes the socket.
    """
    try:
        return decode_message(file.read_bytes(), LauncherConfig)
    except ProtocolVersionError as mismatch:
        launcher.report(Ready(describe_version_mismatch(agent=mismatch.theirs, job=VERSION)))
        while launcher.link.recv(MESSAGE_BYTES):
            pass
        sys.exit(1)


def _run_child(child: ForkedChild, config: LauncherConfig, cold: str | None) -> None:
    """Carry out a forked child's task. ``cold``: why ranks need a new interpreter, or None."""
    match child.task:
        case StandbyTask(ranks):
            received = wait_for_order(child.fds[0], Path(config.shm), ranks)
            # The launcher no longer needs this standby.
            if received is None:
                os._exit(0)
            order, pipes = received
            sys.exit(run_rank(config, order, pipes, cold=bool(cold)))
        case StartRank():
            sys.exit(run_rank(config, child.task, child.fds, cold=bool(cold)))
        case OpenStore():
            from keepstep.launcher.store_gate import serve_store

            os.setsid()
            serve_store(child.task, Path(config.shm), child.fds[0])
