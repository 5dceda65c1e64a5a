"""Starts a node's launcher, gives it orders, and tracks whether it can start ranks.

A *cold* start of a rank needs a new interpreter instead of a fork. The launcher runs a rendezvous
store for each generation whose rank 0 is on its node.

Start with ``LauncherClient``. Its ``LauncherLink`` calls ``on_exit`` once per start, when the
launcher closes its socket, which is at its death at the latest.
"""

import asyncio
import contextlib
import os
import secrets
import socket
import subprocess
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.launcher.command.command_line import rank_command
from keepstep.launcher.command.program import parse_python
from keepstep.launcher.launcher import launcher_arguments
from keepstep.protocol import VERSION, ProtocolVersionError, describe_version_mismatch, messages
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    LauncherConfig,
    LauncherOrder,
    LauncherReport,
    OpenStore,
    Ready,
    decode_untrusted,
    encode_message,
)
from keepstep.protocol.node_files import NodeFiles, read_job_text
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ErrorReport
from keepstep.run.errors import read_error
from keepstep.system.process_tree import adopt_orphans, end_orphans
from workers.agent.node_context import NodeContext
from workers.agent.ranks.job_environment import JobEnvironment
from workers.preparation.runtime import NODE_RUNTIME, PreparedRuntime
from workers.system.caller import has_pressed_ctrl_c
from workers.system.network import PortBlock
from workers.system.processes import AGENT_MARK, end_group


def read_report(data: bytes) -> LauncherReport:
    """Decode a launcher's report.

    An invalid one, or one of another version, becomes the problem that prevents the start.
    """
    try:
        return decode_untrusted(data, LauncherReport)
    except ProtocolVersionError as mismatch:
        return Ready(describe_version_mismatch(agent=VERSION, job=mismatch.theirs))
    except ValueError as error:
        return Ready(f"the job's Python sent an invalid message: {error}", bad_command=True)


class LauncherLink:
    """Starts a launcher, and exchanges orders and reports with it over a socket.

    ``on_report`` gets each report, ``on_exit`` the launcher's exit code.
    """

    def __init__(
        self, on_report: Callable[[LauncherReport], None], on_exit: Callable[[int], None]
    ) -> None:
        self._on_report = on_report
        self._on_exit = on_exit
        self._socket: socket.socket | None = None
        self._unsent = deque[tuple[bytes, tuple[int, ...]]]()  # orders with their file descriptors
        self._closed = asyncio.Event()
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def is_open(self) -> bool:
        return self._socket is not None

    def start(
        self,
        runtime: PreparedRuntime,
        config: LauncherConfig,
        env: dict[str, str],
        streams: tuple[int, ...] = (),
    ) -> None:
        """Start the launcher in ``config.cwd``. Raises OSError."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        # With SEQPACKET, a whole message must fit into the send buffer.
        for end in (ours, theirs):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MESSAGE_BYTES)
        ours.setblocking(False)
        files = NodeFiles(Path(config.shm))
        # Create the file first, so that only our user can ever read it.
        files.launcher_config().touch(mode=0o600)
        files.launcher_config().write_bytes(encode_message(config))
        with theirs, open(files.launcher_output(), "ab") as log:
            stdin, stdout, stderr = streams or (subprocess.DEVNULL, log.fileno(), log.fileno())
            self.process = subprocess.Popen(
                runtime.command(*launcher_arguments(theirs.fileno(), files.launcher_config())),
                pass_fds=[theirs.fileno()],
                # The job's processes inherit this variable. It names their agent, even if we are
                # not their ancestor.
                env=env | {AGENT_MARK: str(os.getpid())},
                cwd=config.cwd,
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )
        self._socket = ours
        self._closed.clear()
        asyncio.get_running_loop().add_reader(ours.fileno(), self._receive)

    def send(self, order: LauncherOrder, fds: tuple[int, ...] = ()) -> None:
        """Send an order, or queue it until the launcher can take it.

        Raises ConnectionError if the launcher is gone.
        """
        if self._socket is None:
            raise ConnectionError("the job's Python has exited")
        message = encode_message(order)
        # The socket fills up if many large orders arrive while the launcher forks the first rank.
        # We queue copies of the descriptors, because the caller closes its own.
        if self._unsent or not self._try_send(message, fds):
            if not self._unsent:
                asyncio.get_running_loop().add_writer(self._socket.fileno(), self._send_queued)
            self._unsent.append((message, tuple(map(os.dup, fds))))

    def _try_send(self, message: bytes, fds: tuple[int, ...]) -> bool:
        """Send a message without waiting. Return False only if the socket is full."""
        assert self._socket is not None
        try:
            socket.send_fds(self._socket, [message], list(fds))
        except BlockingIOError:
            return False
        except OSError:  # the launcher has exited; `_receive` handles that
            return True
        return True

    def _send_queued(self) -> None:
        assert self._socket is not None
        while self._unsent:
            message, fds = self._unsent[0]
            if not self._try_send(message, fds):
                break
            self._unsent.popleft()
            for fd in fds:
                os.close(fd)
        if not self._unsent:
            asyncio.get_running_loop().remove_writer(self._socket.fileno())

    async def kill(self, wait_s: float) -> list[int]:
        """Kill a launcher that does not respond, and its ranks with it.

        Returns its pid if it does not end.
        """
        process = self.process
        assert process is not None
        process.kill()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._closed.wait(), wait_s)
        # The next launcher may have started meanwhile. Then the open socket is that one's, and the
        # killed launcher has ended.
        is_stuck = self.is_open and self.process is process
        return [process.pid] if is_stuck else []

    def close(self) -> None:
        """Close the socket, which makes the launcher end itself and its children.

        Waits for that.
        """
        self._close_socket()
        if self.process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(5)
            self.process.kill()
            self.process.wait()

    def _receive(self) -> None:
        """Pass on all reports that have arrived. At the end of the stream, report the exit."""
        while self._socket is not None:
            try:
                data = self._socket.recv(MESSAGE_BYTES)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if data:
                self._on_report(read_report(data))
                continue
            # The launcher has closed its socket. Make sure that it ends, so that ``wait`` returns.
            self._close_socket()
            assert self.process is not None
            self.process.kill()
            self._on_exit(self.process.wait())

    def _close_socket(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            asyncio.get_running_loop().remove_writer(self._socket.fileno())
            for _, fds in self._unsent:
                for fd in fds:
                    os.close(fd)
            self._unsent.clear()
            self._socket.close()
            self._socket = None
            self._closed.set()


OPEN_TIMEOUT_S = 10.0


class RendezvousStores:
    """Opens the stores, and tracks their ports.

    ``send`` sends an order to the launcher and raises ConnectionError if it is gone.
    ``secret`` signs what ranks write to a store.
    """

    def __init__(self, send: Callable[[LauncherOrder], None]) -> None:
        self.secret = secrets.token_hex(16)
        self._send = send
        self._ports: dict[int, asyncio.Future[int]] = {}
        self._port_blocks: dict[int, PortBlock] = {}

    def __contains__(self, generation: int) -> bool:
        return generation in self._ports

    async def open(self, generation: int, host: str) -> int:
        """Start the generation's store if necessary, and return its port once it listens.

        Raises ConnectionError, TimeoutError.
        """
        if generation not in self._ports:
            # Reserve a block of ports, because some libraries also use those after the store's
            # port.
            block = PortBlock(host)
            try:
                self._send(OpenStore(generation, host, block.port))
            except ConnectionError:
                block.free()
                raise
            self._port_blocks[generation] = block
            self._ports[generation] = asyncio.get_running_loop().create_future()
        # All callers share this future, so the timeout of one must not cancel it.
        return await asyncio.wait_for(asyncio.shield(self._ports[generation]), OPEN_TIMEOUT_S)

    def mark_listening(self, generation: int, port: int) -> None:
        """Record that the generation's store is listening, which ends the wait in ``open``."""
        pending_port = self._ports.get(generation)
        if pending_port is not None and not pending_port.done():
            pending_port.set_result(port)

    def mark_ended(self, generation: int) -> None:
        """Forget a store that has exited, so that the next ``open`` starts a new one."""
        if generation in self._port_blocks:
            self._port_blocks.pop(generation).free()
        port = self._ports.pop(generation, None)
        if port is not None and not port.done():
            port.set_exception(ConnectionError("the rendezvous store exited before it was ready"))

    def clear(self) -> None:
        """Forget all stores, because the launcher has exited and they with it."""
        for port in self._ports.values():
            port.cancel()
        self._ports.clear()
        for block in self._port_blocks.values():
            block.free()
        self._port_blocks.clear()


STOP_S = 10.0  # if the launcher has not ended its ranks by then, we kill it
MAX_EARLY_EXITS = 3
OUTPUT_CHARACTERS = 500  # that we quote from a launcher that never got ready


class RankListener(Protocol):
    """Learns what happens to the ranks of a launcher."""

    @property
    def living(self) -> bool: ...
    def on_forked(self, number: int, generation: int, pid: int) -> None: ...
    def on_exited(self, number: int, pid: int, at: float, code: int) -> None: ...
    def restart_if_store_is_gone(self) -> None: ...
    def on_launcher_lost(self) -> None: ...


class LauncherClient:
    """The agent's handle on its launcher. After that has exited, ``start`` starts the next one."""

    def __init__(self, context: NodeContext, environment: JobEnvironment) -> None:
        self._context = context
        self._environment = environment
        self._link = LauncherLink(self._on_report, self._on_exit)
        self._listener: RankListener | None = None  # until ``report_to``
        self.stores = RendezvousStores(self._link.send)

        # How it starts
        self.runtime = NODE_RUNTIME
        self.cwd = Path()
        self.variables: dict[str, str] = {}

        # Whether it works
        self.ready = False
        self.problem: str | None = None
        self.error: ErrorReport | None = None  # the exception behind ``problem``
        self.job_is_at_fault = False  # its command is bad, or its runtime lacks the framework
        self._early_exits = 0  # of launchers that were never ready
        self._failed_stores = 0  # in a row

        # The processes below it
        self._expects_ranks = False
        self._starts_ranks_cold = False  # each rank needs a new interpreter
        self._pending_kills: dict[int, asyncio.Future[list[int]]] = {}  # by generation
        # Our children from before we adopted orphans. None if we adopt none.
        self._children_to_spare: frozenset[int] | None = None
        self.survivors: list[int] = []  # the pids that ``close`` could not end

    @property
    def is_alive(self) -> bool:
        return self._link.is_open

    @property
    def pid(self) -> int | None:
        """The pid of the newest launcher."""
        return self._link.process.pid if self._link.process is not None else None

    @property
    def may_have_ranks(self) -> bool:
        return self.is_alive and self._expects_ranks

    @property
    def runs_script_in_fork(self) -> bool:
        """Whether ranks run the script in the interpreter that they inherit from the launcher."""
        return self._runs_python and not self._starts_ranks_cold

    @property
    def _runs_python(self) -> bool:
        spec = self._context.spec
        command = rank_command(spec.framework, spec.command)
        return parse_python(command, self.runtime.python) is not None

    @property
    def _has_untried_runtime(self) -> bool:
        """Whether a launcher that fails to start shows a fault of the job, and not of the node.

        The job has brought its runtime, and no generation has run in it. The caller of a job in
        place may have activated another one since.
        """
        spec = self._context.spec
        return bool(spec.in_place) or (spec.runtime is not None and spec.first_generation == 0)

    # start and end

    def report_to(self, listener: RankListener) -> None:
        self._listener = listener

    def adopt_orphans(self) -> None:
        """Become the parent of all that a launcher leaves behind, so that we can end it."""
        self._children_to_spare = adopt_orphans()

    def start(self, runtime: PreparedRuntime, cwd: Path) -> None:
        """Start a launcher. It is ``ready`` once it has imported the framework. Raises OSError."""
        spec = self._context.spec
        config = messages.LauncherConfig(
            spec.framework,
            list(spec.command),
            str(cwd),
            str(self._context.shm),
            list(self._environment.secrets.values),
            nodes=spec.resources.nodes,
            processes_per_node=spec.resources.processes_per_node,
            gpus_per_node=spec.resources.gpus_per_node,
        )
        variables = self._environment.prepare_launcher(runtime, cwd)
        caller = self._context.caller
        # So ranks inherit the caller's stdin, and the user sees what preloaded libraries print.
        self._link.start(runtime, config, variables, caller.streams if caller else ())
        self.runtime = runtime
        self.cwd = cwd
        self.variables = variables
        self._expects_ranks = False

    def give_up(self, problem: str) -> None:
        """Report that this node cannot start ranks."""
        self.ready = False
        self.problem = problem
        self._context.notify_change()

    async def kill(self) -> list[int]:
        """Kill the launcher and its ranks. Return its pid if it does not end."""
        if self._link.process is None:
            return []
        return await self._link.kill(STOP_S)

    def close(self) -> None:
        """End the launcher and everything below it."""
        self._link.close()
        self.survivors = self._end_leftovers()

    def _end_leftovers(self) -> list[int]:
        """End what a launcher has left behind. Return the pids that did not end."""
        survivors = end_group(f"{self._context.spec.key}.{self._context.index}")
        if self._children_to_spare is not None:
            end_orphans(self._children_to_spare)
        return survivors

    # orders

    def expect_ranks(self) -> None:
        """Record that a launch begins. Even one that fails halfway needs ``kill_ranks``."""
        self._expects_ranks = True

    def start_rank(self, start: messages.StartRank, pipes: tuple[int, ...]) -> None:
        """Ask for a rank's process. Raises ConnectionError if the launcher has exited."""
        if start.cold:
            self._starts_ranks_cold = True
        self._link.send(start, pipes)

    def terminate_ranks(self, spared: list[int]) -> None:
        with contextlib.suppress(ConnectionError):  # the launcher has exited, and its ranks with it
            if self._context.caller and has_pressed_ctrl_c():
                self._link.send(messages.PassOnInterrupt())
            self._link.send(messages.Terminate(spared=spared))

    async def kill_ranks(self, generation: int) -> list[int]:
        """Kill every process of every rank. Return the pids that are stuck in the kernel.

        Raises TimeoutError if the launcher does not answer, and CancelledError if it exits.
        """
        # A repeated call waits for the answer to the same order.
        if generation not in self._pending_kills:
            self._pending_kills[generation] = asyncio.get_running_loop().create_future()
            self._link.send(messages.Kill(generation))
        return await asyncio.wait_for(asyncio.shield(self._pending_kills[generation]), STOP_S)

    # reports

    def _on_report(self, report: messages.LauncherReport) -> None:
        match report:
            case messages.Ready():
                self._on_ready(report)
            case messages.Forked(rank, generation, pid) if self._listener:
                self._listener.on_forked(rank, generation, pid)
            case messages.Exited(rank, pid, at, code) if self._listener:
                self._listener.on_exited(rank, pid, at, code)
            case messages.Crashed():
                self._give_up_with_error("the job's Python crashed", self._take_error())
            case messages.StoreOpened(generation, 0):  # port 0 means that it could not start
                self.stores.mark_ended(generation)
                self._count_failed_store()
            case messages.StoreOpened(generation, port):
                self._failed_stores = 0
                self.stores.mark_listening(generation, port)
            case messages.StoreEnded(generation):
                self.stores.mark_ended(generation)
                if self._listener:
                    self._listener.restart_if_store_is_gone()
            case messages.Killed(generation, stuck):
                kill = self._pending_kills.pop(generation, None)
                if kill is not None and not kill.done():
                    kill.set_result(stuck)

    def _on_ready(self, report: messages.Ready) -> None:
        """Record the outcome of the launcher's start, and tell the user what slows restarts."""
        spec = self._context.spec
        self.ready = report.problem is None
        self.problem = report.problem
        self.job_is_at_fault = report.bad_command or (self._has_untried_runtime and not self.ready)
        # This says why each rank needs a new interpreter. It is None if ranks can be forked.
        why_cold = report.cold
        if FRAMEWORKS[spec.framework].preload and not self._runs_python:
            why_cold = "the command does not run a script with the runtime's own `python`"
        for text in self._explain_slow_starts(report, why_cold):
            self._context.notes.add(0, EventReason.COLD_START, text)
        self._starts_ranks_cold = why_cold is not None
        self._context.notify_change()

    def _explain_slow_starts(self, report: messages.Ready, why_cold: str | None) -> list[str]:
        """Return sentences for the user. Only the first node says what holds for all nodes."""
        if self._context.index != 0:
            return []
        texts = []
        # These are the libraries that the launcher could not import in advance.
        for library, reason in report.left_to_ranks.items():
            texts.append(f"each start of the ranks has to import {library} again: {reason}")
        # Don't repeat it if ranks already started cold under the previous launcher.
        if why_cold is not None and not self._starts_ranks_cold:
            effect = "each start of the ranks has to repeat the script's imports"
            texts.append(f"{effect}, because they need a new interpreter: {why_cold}")
        return texts

    def _on_exit(self, code: int) -> None:
        """Clean up after a launcher. Its ranks and its stores have died with it."""
        self._count_early_exit(code)
        self.ready = False
        self._end_leftovers()
        if self._listener:
            self._listener.on_launcher_lost()
        self.stores.clear()
        for kill in self._pending_kills.values():
            kill.cancel()
        self._pending_kills.clear()
        self._context.notify_change()

    def _count_early_exit(self, code: int) -> None:
        """Count the launchers in a row that exit before they are ready.

        Give up after MAX_EARLY_EXITS, because the environment or the framework is broken.
        """
        self._early_exits = 0 if self.ready else self._early_exits + 1
        if self._early_exits >= MAX_EARLY_EXITS and self.problem is None:
            output = ""
            with contextlib.suppress(OSError):  # a cleaner of /dev/shm may have deleted the file
                output = read_job_text(self._context.shm_files.launcher_output())
            last_output = output.strip()[-OUTPUT_CHARACTERS:] or "no output"
            if self._context.caller:
                last_output = "see its output above"
                self.job_is_at_fault = True
            exits = f"the job's Python exited {self._early_exits} times before it was ready"
            self.problem = f"{exits}, at last with {code}: {last_output}"

    def _count_failed_store(self) -> None:
        """Count a rendezvous store that could not start.

        Give up after MAX_EARLY_EXITS in a row, or at once if the cause is a bug of KeepStep.
        """
        error = self._take_error()
        self._failed_stores += 1
        if self._listener and self._listener.living:
            return  # the store was for the next generation, so the running ranks can go on
        if self._failed_stores >= MAX_EARLY_EXITS or (error and error.is_internal):
            self._give_up_with_error("its rendezvous store exited at its start", error)

    def _take_error(self) -> ErrorReport | None:
        """Read and remove the error that the launcher has left in shared memory, if any."""
        file = self._context.shm_files.launcher_error()
        error = read_error(file)
        with contextlib.suppress(OSError):
            file.unlink()
        return error

    def _give_up_with_error(self, problem: str, error: ErrorReport | None) -> None:
        self.error = self._context.mask.message(error) if error else None
        self.give_up(f"{problem}: {self.error.summary}" if self.error else problem)
