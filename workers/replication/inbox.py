"""Receive the own state of the previous node's ranks after each of their snapshots.

``keepstep.snapshot.writing.neighbor`` sends it. We keep the newest messages in this process, and
turn them into copies when ranks stop. They are verified when they are used. Each also has a backup
in shared memory, for the attempt that follows if this process is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import defaultdict, deque
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, read_rank_file
from keepstep.snapshot.formats.slots import PACKED_HEADER, SLOTS, SlotHeader, parse_header
from keepstep.snapshot.writing.neighbor import MAX_BYTES
from workers.system.descriptors import closing_fd
from workers.system.private_files import is_own_folder, remove_own


class SnapshotInbox:
    """Keeps the newest snapshots that each rank of the previous node has sent."""

    def __init__(self, shm: Path | None = None) -> None:
        self._shm = shm
        # By rank.
        self._received: dict[int, deque[tuple[SlotHeader, bytes]]] = defaultdict(
            lambda: deque(maxlen=SLOTS)
        )
        self._arrived_at: dict[int, float] = {}

    def newest(self, rank: int, generation: int) -> tuple[int, float]:
        """Return the newest step that ``rank`` has sent in ``generation``, and when it arrived.

        That time is monotonic. Both are 0 if it has sent none.
        """
        messages = self._received.get(rank)
        if messages:
            header, _ = messages[-1]
            if header.generation == generation:
                return header.step, self._arrived_at[rank]
        return 0, 0.0

    def take(self, generation: int) -> list[tuple[SlotHeader, bytes]]:
        """Empty the inbox.

        Return (header, own arrays and description) of the newest snapshots of ``generation``.
        """
        snapshots = [
            (header, data)
            for messages in self._received.values()
            for header, data in messages
            if header.generation == generation
        ]
        self._received.clear()
        if self._shm:
            for path in _list_backups(self._shm):
                remove_own(path)
        return snapshots

    async def receive(self, reader: asyncio.StreamReader) -> None:
        """Read the stream of one rank to its end. Raises EOFError, OSError."""
        while True:
            header = parse_header(await reader.readexactly(PACKED_HEADER))
            # Only a valid header says where the next message begins, and ranks send no more than
            # MAX_BYTES. So give up this stream.
            if not header or not header.valid or header.own_bytes > MAX_BYTES:
                return
            data = await reader.readexactly(header.own_bytes)
            self._received[header.rank].append((header, data))
            self._arrived_at[header.rank] = time.monotonic()
            # If a cleaner has removed the folder, another user may have taken its name.
            if self._shm is not None and is_own_folder(self._shm.parent):
                _write_backup(self._shm, header, data)


def read_backups(shm: Path, generation: int) -> list[tuple[SlotHeader, bytes]]:
    """Return the snapshots of ``generation`` from the backup files of a killed agent's inbox.

    Each is (its header, the bytes of the sending rank's own state). Unreadable files are skipped.
    """
    snapshots = []
    for path in _list_backups(shm):
        with contextlib.suppress(OSError):
            message = read_rank_file(path, PACKED_HEADER + MAX_BYTES)
            header = parse_header(message)
            if header and header.valid and header.generation == generation:
                snapshots.append(
                    (header, message[PACKED_HEADER : PACKED_HEADER + header.own_bytes])
                )
    return snapshots


def _list_backups(shm: Path) -> list[Path]:
    return list(shm.glob(NodeFiles(shm).inbox("*", "*").name))


def _write_backup(shm: Path, header: SlotHeader, data: bytes) -> None:
    """Write a received snapshot to one of the rank's backup files, in turn. Ignores errors."""
    path = NodeFiles(shm).inbox(header.rank, header.sequence % SLOTS)
    flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
    with contextlib.suppress(OSError), closing_fd(os.open(path, flags, 0o600)) as file:
        os.pwritev(file, [header.pack(), data], 0)
