"""Receive the own state of the previous node's ranks after each of their snapshots. ``keepstep.snapshot.neighbor`` sends it.

We keep the newest messages in this process, and write them to shared memory only when ranks stop. They are verified when they are used.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import secrets
import socket
from collections import defaultdict, deque

from keepstep.snapshot.neighbor import MAX_BYTES, InboxAddress, family_of
from keepstep.snapshot.slots import PACKED_HEADER, SLOTS, Header, parse_header

TOKEN_S = 2.0  # for a new connection to send the token
MAX_STRANGERS = 256  # connections that have not sent it yet
BACKLOG = 4096  # the kernel answers the neighbors' probes even while this process is stalled


class Inbox:
    """Listens on a free port of ``host``. Raises OSError."""

    def __init__(self, host: str) -> None:
        self._listener = socket.create_server((host, 0), family=family_of(host), backlog=BACKLOG)
        self.address = InboxAddress(host, self._listener.getsockname()[1], secrets.token_hex(16))
        self._received: dict[int, deque[tuple[Header, bytes]]] = defaultdict(lambda: deque(maxlen=SLOTS))  # by rank
        self._strangers = 0

    async def serve(self) -> None:
        """Receive until cancelled."""
        server = await asyncio.start_server(self._receive, sock=self._listener, backlog=BACKLOG)
        with contextlib.closing(server):
            await asyncio.Event().wait()

    def take(self, generation: int) -> list[tuple[Header, bytes]]:
        """Empty the inbox. Return (header, own arrays and description) of the newest snapshots of ``generation``."""
        found = [message for messages in self._received.values() for message in messages if message[0].generation == generation]
        self._received.clear()
        return found

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            if not await self._knows_token(reader):
                return
            while (header := parse_header(await reader.readexactly(PACKED_HEADER))) and header.sound and header.own_bytes <= MAX_BYTES:
                data = await reader.readexactly(header.own_bytes)
                self._received[header.rank].append((header, data))

    async def _knows_token(self, reader: asyncio.StreamReader) -> bool:
        if self._strangers >= MAX_STRANGERS:
            return False
        token = self.address.token.encode()
        self._strangers += 1
        try:
            return hmac.compare_digest(await asyncio.wait_for(reader.readexactly(len(token)), TOKEN_S), token)
        finally:
            self._strangers -= 1
