"""Decides how many snapshots per rank fit into a node's memory, before any memory is taken.

It counts all ranks of the node, so that ranks that start together do not claim the same bytes. It leaves a tenth free on top.
"""

from __future__ import annotations

from pathlib import Path

from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.room import MARGIN, free_bytes
from keepstep.snapshot.slots import SLOTS

_EFFECTS = {
    2: "Training continues, but takes no snapshots while a checkpoint is being written",
    1: "Training continues, but takes snapshots only for checkpoints, so a failure loses the steps since the last checkpoint",
    0: "Training continues without snapshots and checkpoints, so a failure loses all steps since the last checkpoint",
}


def slots_that_fit(shm: Path, size: int, local_ranks: int) -> int:
    """Return how many slots of ``size`` bytes each local rank may have, at most SLOTS, including existing ones. Raises OSError."""
    held = sum(slot.stat().st_size for slot in shm.glob(NodeFiles(shm).snapshot("*", "*").name))
    room = free_bytes(shm) / MARGIN + held
    return max(0, min(SLOTS, int(room / max(1, local_ranks) // size)))


def shortage_warning(slots: int, size: int, shm: Path) -> str:
    """Return a warning for the user that only ``slots`` snapshots fit."""
    return (
        f"Memory has room for only {slots} of {SLOTS} snapshots of {size / 2**20:.0f} MiB per rank. {_EFFECTS[slots]}. "
        f"Enlarge shared memory ({shm.parent}) or the memory limit, or use more nodes"
    )
