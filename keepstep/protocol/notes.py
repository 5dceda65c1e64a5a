"""Notes from a rank to its agent, which turns each one into an event. They are files in the node's shared memory.

A note has a reason, a key and a text. Only the first note with a given reason and key counts, across the ranks of a node and restarts in
place. So a rank may leave the same note again.
"""

from __future__ import annotations

import contextlib
import fnmatch
import json
import os
import zlib
from collections.abc import Collection
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles
from keepstep.reasons import EventReason


def leave_note(shm: Path, rank: int, reason: EventReason, key: str, text: str) -> None:
    """Leave ``text`` for the agent. If shared memory is full or gone, training continues without the event."""
    name = NodeFiles(shm).note(reason, f"{zlib.crc32(key.encode()):08x}").name
    fresh = shm / f".{name}.{rank}"
    with contextlib.suppress(OSError):
        fresh.write_text(json.dumps([rank, reason, text]))
        with contextlib.suppress(FileExistsError):
            os.link(fresh, shm / name)
        fresh.unlink()


def notes(shm: Path, known: Collection[str]) -> dict[str, tuple[int, EventReason, str]]:
    """Return (rank, reason, text) by note name, except for the ``known`` names."""
    found = {}
    with contextlib.suppress(OSError):
        for name in sorted(fnmatch.filter(os.listdir(shm), NodeFiles(shm).note("*", "*").name)):
            if name not in known:
                with contextlib.suppress(OSError, ValueError):
                    rank, reason, text = json.loads((shm / name).read_text())
                    found[name] = (int(rank), EventReason(reason), str(text))
    return found
