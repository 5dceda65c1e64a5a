"""The client's side of a command that runs beside a rank.

It polls over plain HTTP, so the client needs no WebSocket library, and proxies need no setting.

For `keepstep port-forward`, all connections share one such command, as a tunnel.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import queue
import socket
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Any

from typing_extensions import Self

from keepstep.client.errors import ClientError, ServerDown
from keepstep.common.tunnel import Tunnel
from keepstep.common.validation import EXEC_LEASE_S

if TYPE_CHECKING:
    from keepstep.client.transport import HttpTransport
    from keepstep.schemas import ExecOutput


CHUNK_BYTES = 32 * 1024
RETRY_S = 0.5


class ExecHandle:
    """A command in a job.

    Use it in a ``with`` block: it runs from the start of the block, and is killed at the end. One
    thread may write while another reads. ``interrupt`` and ``resize`` also work in signal handlers.
    """

    def __init__(self, transport: HttpTransport, path: str, job_id: str) -> None:
        self.job_id = job_id
        self._transport = transport
        self._path = path
        self._accepted_bytes = 0
        # The background thread sends these interrupts and resizes. None ends the thread.
        self._control_messages = queue.SimpleQueue[dict[str, Any] | None]()

    def __enter__(self) -> Self:
        threading.Thread(
            target=self._send_controls_and_heartbeats, name="keepstep-exec", daemon=True
        ).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._control_messages.put(None)
        # If this request fails, the node still kills the command once its client stays silent.
        with contextlib.suppress(ClientError):
            self._transport.post(self._path, {"kill": True}, timeout=3.0)

    def output(self) -> Iterator[ExecOutput]:
        """Yield the output piece by piece. The last piece has the exit code."""
        for piece in self.poll_output():
            if piece["stdout"] or piece["stderr"] or piece["exit_code"] is not None:
                yield piece
            if piece["exit_code"] is not None:
                return

    def poll_output(self) -> Iterator[ExecOutput]:
        """Yield each answer of the node, without end. An answer may be empty."""
        for number in itertools.count():
            yield _retry_during_outage(self._transport.get, self._path, number=number)

    def write(self, data: bytes) -> None:
        """Send input, and wait until the command has accepted it."""
        # The command may accept only a part of a chunk. Each answer has the number of bytes that it
        # has accepted since it started, so we continue from that offset.
        start_offset = self._accepted_bytes
        while unsent := data[self._accepted_bytes - start_offset :]:
            encoded = b64encode(unsent[:CHUNK_BYTES]).decode()
            self._accepted_bytes = self._post_input(
                {"offset": self._accepted_bytes, "data": encoded}
            )

    def close_input(self) -> None:
        self._post_input({"offset": self._accepted_bytes, "close": True})

    def interrupt(self) -> None:
        """Send SIGINT."""
        self._control_messages.put({"interrupt": True})

    def resize(self, rows: int, columns: int) -> None:
        self._control_messages.put({"terminal": {"rows": rows, "columns": columns}})

    def _post_input(self, body: dict[str, Any]) -> int:
        """Send a message, and return how many bytes of input the command has accepted in all."""
        return int(_retry_during_outage(self._transport.post, self._path, body)["accepted"])

    def _send_controls_and_heartbeats(self) -> None:
        """Send the queued interrupts and resizes, and a heartbeat whenever there are none.

        The node kills a command whose client is silent for ``EXEC_LEASE_S``. Without heartbeats,
        that would happen whenever the caller pauses in reading the output.
        """
        # An error only ends this thread. The caller learns of the problem when it reads ``output``.
        with contextlib.suppress(ClientError):
            while True:
                try:
                    body = self._control_messages.get(timeout=EXEC_LEASE_S / 5)
                except queue.Empty:
                    body = {}  # the heartbeat
                if body is None:
                    return
                self._post_input(body)


def _retry_during_outage(call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Repeat a call while the server is away, as long as the command can still run."""
    deadline = time.monotonic() + EXEC_LEASE_S
    while True:
        try:
            return call(*arguments, **options)
        except ServerDown as error:
            if time.monotonic() > deadline:
                raise ServerDown(
                    f"{error.what}; the node kills the command after {EXEC_LEASE_S:g} s without "
                    "contact",
                    nothing_listens=False,
                ) from error
        time.sleep(RETRY_S)


# Between polls of a quiet tunnel. The pause doubles, and data from our side ends it at once.
SHORTEST_PAUSE_S = 0.002
LONGEST_PAUSE_S = 1.0


async def forward_connections(
    listener: socket.socket,
    handle: ExecHandle,
    reopen: Callable[[], ExecHandle],
    report: Callable[[str], None],
) -> None:
    """Forward each connection of ``listener`` through an exec with a ``port``, until cancelled.

    When that exec ends, as when the job moves, its connections are cut. The next connection then
    calls ``reopen`` for a new one. ``report`` gets each problem as text.
    """
    listener.setblocking(False)
    tunnel = Tunnel(report=report)
    exchange = asyncio.create_task(_exchange_frames(tunnel, handle, report))
    while True:
        accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
        if exchange.done():
            try:
                handle = await asyncio.to_thread(reopen)
            except ClientError as error:
                report(str(error))
                accepted.close()
                continue
            tunnel = Tunnel(report=report)
            exchange = asyncio.create_task(_exchange_frames(tunnel, handle, report))
        tunnel.forward(accepted)


async def _exchange_frames(
    tunnel: Tunnel, handle: ExecHandle, report: Callable[[str], None]
) -> None:
    """Send and receive in turns, so that the server has one request at a time."""
    pause_s = SHORTEST_PAUSE_S
    next_piece = handle.poll_output().__next__
    with handle, closing(tunnel):
        try:
            while True:
                sent = await tunnel.take(4 * CHUNK_BYTES, pause_s)
                await asyncio.to_thread(handle.write, sent)
                received = b64decode((await asyncio.to_thread(next_piece))["stdout"])
                tunnel.feed(received)
                pause_s = (
                    SHORTEST_PAUSE_S if sent or received else min(2 * pause_s, LONGEST_PAUSE_S)
                )
        except ClientError as error:
            report(f"lost contact with the job, so the next connection starts over ({error})")
