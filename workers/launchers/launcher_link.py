"""The agent's side of a launcher: its process and the socket for orders and answers.

We call ``on_exit`` once per start, when the launcher closes its socket. It does so at its death at
the latest.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
from collections import deque
from collections.abc import Callable
from pathlib import Path

from keepstep.launcher.launcher import launcher_arguments
from keepstep.protocol import VERSION, ProtocolVersionError, describe_version_mismatch
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    LauncherConfig,
    LauncherOrder,
    LauncherReport,
    Ready,
    decode_untrusted,
    encode_message,
)
from keepstep.protocol.node_files import NodeFiles
from workers.preparation.runtime import PreparedRuntime
from workers.system.processes import AGENT_MARK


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

    def start(self, runtime: PreparedRuntime, config: LauncherConfig, env: dict[str, str]) -> None:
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
            self.process = subprocess.Popen(
                runtime.command(*launcher_arguments(theirs.fileno(), files.launcher_config())),
                pass_fds=[theirs.fileno()],
                # The job's processes inherit this variable. It names their agent, even if we are
                # not their ancestor.
                env=env | {AGENT_MARK: str(os.getpid())},
                cwd=config.cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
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
