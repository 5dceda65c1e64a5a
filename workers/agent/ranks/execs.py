"""The commands of `keepstep job exec` on one node. A forwarded port counts as a command.

- A command starts at the first call for its input or output. The server has recorded it by then.
- It ends, with all that it has started, if its client is silent for ``LEASE_S``.
- Calls for input and output can be repeated. Output is read only on request, so a slow client slows
  the command and fills no memory.

We start a *parent* process in the job's runtime, which runs the command as its child. Over a
socket, the parent gets our orders, and sends back the exit code.

A forwarded connection gets data only if all sockets that listened on its port belong to the job,
and were the same before and after we connected. So no other process can have taken it.
"""

import asyncio
import contextlib
import os
import shlex
import socket
import subprocess
import termios
import threading
from glob import glob
from io import FileIO
from ipaddress import IPv6Address

from keepstep.common.secrets import EchoStreamMasker, SecretMask, StreamMasker
from keepstep.common.tunnel import Tunnel
from keepstep.common.validation import EXEC_LEASE_S as LEASE_S
from keepstep.launcher.launcher import START_SCRIPT
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    ExecExited,
    Interrupt,
    StartExec,
    decode_untrusted,
    encode_message,
)
from keepstep.system.process_tree import list_descendants
from keepstep.system.tcp_sockets import (
    LISTEN,
    IpAddress,
    TcpSocket,
    is_own_address,
    iter_tcp_sockets,
)
from workers.agent.node_context import NodeContext
from workers.agent.ranks.job_environment import JobEnvironment
from workers.agent.ranks.launcher_client import LauncherClient
from workers.agent.ranks.rank_environment import exec_environment
from workers.contract.orders import CHUNK_BYTES, WAIT_S, ExecInput, ExecOrder, ExecOutput, Terminal
from workers.system.background import run_in_thread
from workers.system.processes import list_group_processes

MAX_EXECS = 16  # of one job on one node
CUT_SHORT_EXIT_CODE = 125  # the exit code if the command's own is unknown
ENDED_MESSAGE = (
    "the command was ended, because the job left its node or its client was silent for "
    f"{LEASE_S:g} s; run it again"
)


class ExecManager:
    """Runs the commands of one job on this node.

    Every call raises ValueError with a message for the user if it is not possible.
    """

    def __init__(
        self, context: NodeContext, environment: JobEnvironment, launcher: LauncherClient
    ) -> None:
        self._context = context
        self._environment = environment
        self._launcher = launcher
        self._orders: dict[str, ExecOrder] = {}
        self._sessions: dict[str, _ExecSession | PortSession] = {}
        self._leases: dict[str, asyncio.TimerHandle] = {}

    def open(self, order: ExecOrder) -> str:
        """Accept a command without starting it. Returns it as text, with secrets masked."""
        self._require_rank_variables(order.rank)
        if len(self._orders) >= MAX_EXECS:
            raise ValueError(
                f"the node of rank {order.rank} already runs {MAX_EXECS} commands and "
                "forwarded ports in this job; end one of them"
            )
        self._orders[order.token] = order
        self._renew_lease(order.token)
        return shlex.join(map(self._context.mask.text, order.command))

    async def write(self, token: str, client_input: ExecInput) -> int:
        """Pass on input. Returns how many bytes the command has accepted since its start."""
        return await self._get_or_start_session(token).write(client_input)

    async def read(self, token: str, number: int) -> ExecOutput:
        """Return the piece of output with this ``number``: the next one, or the last one again."""
        return await self._get_or_start_session(token).read(number)

    def end(self, token: str) -> None:
        if self._orders.pop(token, None) is not None:
            self._leases.pop(token).cancel()
        session = self._sessions.pop(token, None)
        if session is not None:
            session.end()

    def close(self) -> None:
        for token in list(self._orders):
            self.end(token)

    def _require_rank_variables(self, rank: int) -> dict[str, str]:
        if rank not in self._environment.rank_variables:
            raise ValueError(f"rank {rank} has not started yet; try again when the job runs")
        return self._environment.rank_variables[rank]

    def _renew_lease(self, token: str) -> None:
        if token in self._leases:
            self._leases[token].cancel()
        self._leases[token] = asyncio.get_running_loop().call_later(LEASE_S, self.end, token)

    def _get_or_start_session(self, token: str) -> _ExecSession | PortSession:
        order = self._orders.get(token)
        if order is None:
            raise ValueError(ENDED_MESSAGE)
        if order.port and order.rank not in self._context.all_ranks:
            self.end(token)
            raise ValueError(f"rank {order.rank} has moved to another node")
        self._renew_lease(token)
        if token not in self._sessions and order.port:
            self._sessions[token] = PortSession(order.port, self._context.mark)
        elif token not in self._sessions:
            try:
                self._sessions[token] = _ExecSession(
                    order,
                    self._launcher,
                    self._context.mask,
                    exec_environment(self._require_rank_variables(order.rank)),
                )
            except OSError as error:
                raise ValueError(
                    f"the node of rank {order.rank} cannot start the command: {error}"
                ) from error
        return self._sessions[token]


class _ExecSession:
    """A started command. With a terminal, it has one stream of output, otherwise two."""

    def __init__(
        self, order: ExecOrder, launcher: LauncherClient, mask: SecretMask, env: dict[str, str]
    ) -> None:
        self._read_lock = asyncio.Lock()
        self._write_lock = asyncio.Lock()
        self._accepted_bytes = 0
        self._last_output = ExecOutput(-1)
        self._ended = False
        self._exit_code: int | None = None
        self._has_terminal = order.terminal is not None
        # A message for the user, if the parent ends without sending an exit code.
        self._why_cut_short = b""
        # A masker hides secrets in the output. The one for a terminal still shows typed keys at
        # once.
        masker_class = EchoStreamMasker if order.terminal else StreamMasker
        if order.terminal:
            env["TERM"] = order.terminal.term
        # The command's ends are closed in any case. Ours stay open, unless the start fails.
        with contextlib.ExitStack() as their_files, contextlib.ExitStack() as our_files:
            self._parent_socket, their_link = socket.socketpair(
                socket.AF_UNIX, socket.SOCK_SEQPACKET
            )
            our_files.enter_context(self._parent_socket)
            # The order must fit into the socket's buffer as one message.
            self._parent_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MESSAGE_BYTES)
            their_files.enter_context(their_link)
            our_fds, their_fds = _open_terminal(order.terminal) if order.terminal else _open_pipes()
            input_fd, *output_fds = our_fds
            self._stdin = our_files.enter_context(FileIO(input_fd, "w"))
            outputs = [our_files.enter_context(FileIO(fd, "r")) for fd in output_fds]
            for fd in set(their_fds):
                their_files.callback(os.close, fd)
            for fd in (*our_fds, self._parent_socket.fileno()):
                os.set_blocking(fd, False)
            self._outputs = [(file, masker_class(mask)) for file in outputs]
            # The order waits in the socket, with the command's stdin, stdout and stderr, until the
            # parent has started.
            start = StartExec(list(order.command), str(launcher.cwd), env)
            socket.send_fds(self._parent_socket, [encode_message(start)], their_fds)
            _start_parent(launcher, their_link, stderr_fd=their_fds[2])
            self._files = our_files.pop_all()

    async def write(self, client_input: ExecInput) -> int:
        """Pass on a resize, an interrupt and data. Return the bytes accepted since the start."""
        if client_input.terminal is not None and self._has_terminal and not self._stdin.closed:
            termios.tcsetwinsize(
                self._stdin, (client_input.terminal.rows, client_input.terminal.columns)
            )
        if client_input.interrupt:
            with contextlib.suppress(OSError):
                self._parent_socket.send(encode_message(Interrupt()))
        if client_input.data or client_input.close:
            async with self._write_lock:
                await self._write_stdin(client_input)
        return self._accepted_bytes

    async def _write_stdin(self, client_input: ExecInput) -> None:
        """Write as much as the command takes now.

        ``offset`` says where the data begins within all input. So a repeated call can skip the
        bytes that the command already has.
        """
        if client_input.offset > self._accepted_bytes:
            raise ValueError(
                f"offset: is {client_input.offset}, "
                f"but the command has only got {self._accepted_bytes} bytes; continue from there"
            )
        new_data = client_input.data[self._accepted_bytes - client_input.offset :]
        if new_data:
            try:
                await _wait_until_ready([self._stdin.fileno()], write=True)
                self._accepted_bytes += self._stdin.write(new_data) or 0
            except OSError, ValueError:  # the command has closed its input, so drop the data
                self._accepted_bytes += len(new_data)
        has_accepted_all = self._accepted_bytes >= client_input.offset + len(client_input.data)
        if client_input.close and has_accepted_all:
            self._stdin.close()

    async def read(self, number: int) -> ExecOutput:
        """Return the piece of output with this ``number``: the next one, or the last one again.

        A client asks for the last one again if our answer got lost. The piece with the exit code
        is the final one. Raises ValueError for any other number, and after ``end``.
        """
        async with self._read_lock:
            wants_next = number == self._last_output.number + 1
            if wants_next and self._last_output.exit_code is None:
                if self._exit_code is None and not self._ended:
                    # Wait for output, or for the exit code from the parent.
                    open_fds = [file.fileno() for file, _ in self._outputs if not file.closed]
                    await _wait_until_ready([self._parent_socket.fileno(), *open_fds])
                if self._ended:
                    raise ValueError(ENDED_MESSAGE)
                self._last_output = self._collect_output(number)
            elif number != self._last_output.number:
                raise ValueError(
                    f"number: is {number}, "
                    f"but the last piece of output was {self._last_output.number}; "
                    "only one client can read it"
                )
            return self._last_output

    def _collect_output(self, number: int) -> ExecOutput:
        """Return the output that is available, with the exit code once it is complete."""
        # Check the exit first. If the streams are empty after it, the output is complete.
        self._check_exit()
        chunks = [_read_available(file) for file, _ in self._outputs]
        # With a terminal, there is only one stream, so ``stderr`` is an empty list.
        if self._exit_code is None or any(chunks):
            stdout, *stderr = (
                masker.feed(chunk) for chunk, (_, masker) in zip(chunks, self._outputs, strict=True)
            )
            return ExecOutput(number, stdout, b"".join(stderr))
        # The maskers still hold back bytes that could have been the start of a secret.
        stdout, *stderr = (masker.end() for _, masker in self._outputs)
        return ExecOutput(number, stdout, b"".join(stderr) + self._why_cut_short, self._exit_code)

    def _check_exit(self) -> None:
        """Set the exit code, if the command's parent has sent it or has ended. Do not wait."""
        if self._exit_code is not None:
            return
        try:
            self._exit_code = decode_untrusted(
                self._parent_socket.recv(MESSAGE_BYTES), ExecExited
            ).code
        except BlockingIOError:
            return
        except OSError, ValueError:
            self._exit_code = CUT_SHORT_EXIT_CODE
            self._why_cut_short = (
                b"keepstep: the command was cut short, "
                b"because its parent process on the node ended; run it again\n"
            )

    def end(self) -> None:
        """Close the socket, which makes the parent kill the command.

        Files close when no call waits for them any more.
        """
        self._ended = True
        with contextlib.suppress(OSError):
            self._parent_socket.shutdown(socket.SHUT_RDWR)
        self._closing = asyncio.create_task(self._close())

    async def _close(self) -> None:
        async with self._read_lock, self._write_lock:
            self._files.close()


def _start_parent(launcher: LauncherClient, link: socket.socket, stderr_fd: int) -> None:
    """Start the process that runs the command as its child, and takes orders over ``link``."""
    parent = subprocess.Popen(
        launcher.runtime.command(START_SCRIPT, "exec", str(link.fileno())),
        pass_fds=[link.fileno()],
        env=launcher.variables,
        cwd=launcher.cwd,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=stderr_fd,
        start_new_session=True,
    )
    # Reap the process when it exits, so that it does not stay a zombie.
    threading.Thread(target=parent.wait, name="exec", daemon=True).start()


def _open_terminal(size: Terminal) -> tuple[list[int], list[int]]:
    """Return our descriptors, input first, and the command's three."""
    ours, theirs = os.openpty()
    termios.tcsetwinsize(ours, (size.rows, size.columns))
    return [ours, os.dup(ours)], [theirs] * 3


def _open_pipes() -> tuple[list[int], list[int]]:
    """Return our ends and the command's ends of stdin, stdout and stderr."""
    stdin_read, stdin_write = os.pipe()
    stdout_read, stdout_write = os.pipe()
    stderr_read, stderr_write = os.pipe()
    return [stdin_write, stdout_read, stderr_read], [stdin_read, stdout_write, stderr_write]


def _read_available(file: FileIO) -> bytes:
    """Return what can be read at once. Closes the file at its end."""
    data = b""
    while len(data) < CHUNK_BYTES and not file.closed:
        try:
            chunk = file.read(CHUNK_BYTES - len(data))
        except OSError:  # a terminal ends like this
            chunk = b""
        if chunk is None:  # the read would block
            break
        if not chunk:
            file.close()
        data += chunk
    return data


async def _wait_until_ready(fds: list[int], write: bool = False) -> None:
    """Wait until one of the files can be read or written, at most WAIT_S."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    add = loop.add_writer if write else loop.add_reader
    remove = loop.remove_writer if write else loop.remove_reader
    for fd in fds:
        add(fd, ready.set)
    try:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(ready.wait(), WAIT_S)
    finally:
        for fd in fds:
            remove(fd)


# A read holds a thread of the server, and tunnels stay open for days. So the client waits instead.
READ_WAIT_S = 0.05


class PortSession:
    """Connects a client to one port of the job's processes. ``mark``: theirs on this node."""

    def __init__(self, port: int, mark: str) -> None:
        self._port = port
        self._mark = mark
        self._tunnel = Tunnel(self._connect)
        self._accepted_bytes = 0
        self._last_output = ExecOutput(-1)
        self._read_lock = asyncio.Lock()
        self._connect_lock = asyncio.Lock()
        self._checked_listeners: set[TcpSocket] = set()

    async def write(self, client_input: ExecInput) -> int:
        """Accept the data that is new. Return the bytes accepted since the start."""
        if client_input.offset <= self._accepted_bytes:
            new_data = client_input.data[self._accepted_bytes - client_input.offset :]
            self._accepted_bytes += len(new_data)
            self._tunnel.feed(new_data)
        return self._accepted_bytes

    async def read(self, number: int) -> ExecOutput:
        """Return the next piece of output, or the last one again if ``number`` is not new."""
        async with self._read_lock:
            if number > self._last_output.number:
                # With only one stream, this is still below Ray's limit for a message.
                data = await self._tunnel.take(3 * CHUNK_BYTES, READ_WAIT_S)
                self._last_output = ExecOutput(number, data)
            return self._last_output

    def end(self) -> None:
        self._tunnel.close()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the job's listener. Raises OSError with a message for the user."""
        async with self._connect_lock:  # so that a burst of connections needs only one thread
            listeners = await run_in_thread(self._require_own_listeners)
            host = _choose_host(next(iter(listeners)).local[0])
            reader, writer = await asyncio.open_connection(host, self._port)
            if await run_in_thread(_list_listeners, self._port) != listeners:
                writer.close()
                raise OSError(f"the listener on port {self._port} has just changed; try again")
        return reader, writer

    def _require_own_listeners(self) -> set[TcpSocket]:
        """Return the port's listeners. Raises OSError unless there are some, and all are ours."""
        listeners = _list_listeners(self._port)
        if not listeners:
            raise OSError(
                f"nothing listens on port {self._port} on the rank's node; "
                "start your program there, or choose another rank"
            )
        if listeners != self._checked_listeners:  # the search reads all of /proc
            open_files = _list_open_files(self._mark)
            # Compare the user too, because anyone can give a process the job's mark.
            if not all(
                f"socket:[{listener.inode}]" in open_files and listener.user == os.geteuid()
                for listener in listeners
            ):
                raise OSError(
                    f"a process outside the job listens on port {self._port}; "
                    "start your program in the job, on another port"
                )
            self._checked_listeners = listeners
        return listeners


def _list_listeners(port: int) -> set[TcpSocket]:
    return {one for one in iter_tcp_sockets() if one.state == LISTEN and one.local[1] == port}


def _list_open_files(mark: str) -> set[str]:
    """Return what the job's processes have open. The agent, which listens for Ray, is left out."""
    open_files = set()
    # A container's processes are not below the agent, and a child may have lost the mark.
    for pid in {*list_group_processes(mark), *list_descendants(os.getpid())}:
        for link in glob(f"/proc/{pid}/fd/*"):
            with contextlib.suppress(OSError):
                open_files.add(os.readlink(link))
    return open_files


def _choose_host(bound: IpAddress) -> str:
    """Return an address at which a listener with this address answers."""
    if not bound.is_unspecified:
        return str(bound)
    # Many containers have no ::1, but a listener on :: usually takes IPv4 too.
    return "::1" if bound.version == 6 and is_own_address(IPv6Address("::1")) else "127.0.0.1"
