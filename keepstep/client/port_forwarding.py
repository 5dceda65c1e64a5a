"""The client's side of `keepstep port-forward`: all connections share one exec, as a tunnel."""

from __future__ import annotations

import asyncio
import socket
from base64 import b64decode
from collections.abc import Callable
from contextlib import closing

from keepstep.client.errors import ClientError
from keepstep.client.execs import CHUNK_BYTES, ExecHandle
from keepstep.common.tunnel import Tunnel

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
