"""Receive the own state of the previous node's ranks after each of their snapshots. ``keepstep.snapshot.neighbor`` sends it.

We keep the newest messages in this process, and write them to shared memory only when ranks stop. They are verified when they are used.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque

from keepstep.snapshot.neighbor import MAX_BYTES
from keepstep.snapshot.slots import PACKED_HEADER, SLOTS, Header, parse_header


class Inbox:
    def __init__(self) -> None:
        self._received: dict[int, deque[tuple[Header, bytes]]] = defaultdict(lambda: deque(maxlen=SLOTS))  # by rank
        self._arrived_at: dict[int, float] = {}

    def newest(self, rank: int, generation: int) -> tuple[int, float]:
        """Return the newest step that ``rank`` has sent in ``generation``, and the monotonic time of its arrival. Both are 0 if none."""
        header = messages[-1][0] if (messages := self._received.get(rank)) else None
        return (header.step, self._arrived_at[rank]) if header and header.generation == generation else (0, 0.0)

    def take(self, generation: int) -> list[tuple[Header, bytes]]:
        """Empty the inbox. Return (header, own arrays and description) of the newest snapshots of ``generation``."""
        found = [message for messages in self._received.values() for message in messages if message[0].generation == generation]
        self._received.clear()
        return found

    async def receive(self, reader: asyncio.StreamReader) -> None:
        """Read the stream of one rank to its end. Raises EOFError, OSError."""
        while (header := parse_header(await reader.readexactly(PACKED_HEADER))) and header.sound and header.own_bytes <= MAX_BYTES:
            data = await reader.readexactly(header.own_bytes)
            self._received[header.rank].append((header, data))
            self._arrived_at[header.rank] = time.monotonic()
