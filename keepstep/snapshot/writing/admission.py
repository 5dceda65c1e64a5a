"""Decides how many snapshots per rank fit into a node's memory, before any memory is taken.

It counts all ranks of the node, so that ranks that start together do not claim the same bytes. It
leaves a tenth free on top.
"""

from __future__ import annotations

import contextlib
import math
import shutil
from collections.abc import Mapping
from pathlib import Path

from keepstep.protocol.node_files import SLOTS, NodeFiles
from keepstep.state.tree import StateError
from keepstep.system.resource_limits import MARGIN, free_bytes

# With rare snapshots, a third slot or a second copy of parity is not worth more bytes than this.
SPARE_COPY_BYTES = 32 * 10**6
_ONLY_CHECKPOINTS = "a failure loses the steps since the last checkpoint"
_EFFECTS = (  # by the number of slots in memory
    f"Checkpoints go through the node's disk instead, and {_ONLY_CHECKPOINTS}",
    f"The job takes snapshots only for checkpoints, so {_ONLY_CHECKPOINTS}",
    "The job takes no snapshots while a checkpoint is being written",
)
UNPROTECTED = (
    "to train without protection, set checkpoint.every_seconds and checkpoint.every_steps to null"
)


class NoRoomForSnapshots(StateError):
    """Not even one snapshot fits into memory or on disk, so there can be no checkpoint either.

    The script is not to blame.
    """


def count_fitting_slots(shm: Path, size: int, local_ranks: int) -> int:
    """Return how many slots of ``size`` bytes each local rank may have, at most SLOTS.

    That includes existing ones. Raises OSError.
    """
    node_bytes = size * max(1, local_ranks)
    slots = min(SLOTS, int(_capacity_bytes(shm) // node_bytes))
    # Without any slot, the job would fail. So for one slot, count cached files as free too.
    if slots == 0 and _capacity_bytes(shm, evict=True) >= node_bytes:
        return 1
    return slots


def fits_on_disk(shm: Path, size: int, local_ranks: int) -> bool:
    """Return whether the node's disk has room for one slot of ``size`` bytes per local rank."""
    disk = NodeFiles(shm).disk()
    if not disk.is_dir():
        return False
    capacity = shutil.disk_usage(disk).free / MARGIN + _count_slot_bytes(disk)
    return capacity >= size * max(1, local_ranks)


def check_parity_capacity(shm: Path, sizes: Mapping[int, int], parity: int) -> None:
    """Raise StateError unless ``parity`` more bytes leave memory for two slots per rank.

    A slot holds one snapshot, and ``sizes`` has its bytes by rank. The second slot matters more
    than parity: without it, any failure would send the job back to a checkpoint. Without parity,
    only the loss of a node would.
    """
    files = NodeFiles(shm)
    missing_slot_bytes = 0
    for rank, size in sizes.items():
        existing = [slot for slot in range(SLOTS) if files.snapshot(rank, slot).exists()]
        missing_slot_bytes += size * max(0, 2 - len(existing))
    wanted = (missing_slot_bytes + parity) * MARGIN
    missing = wanted - free_bytes(shm)
    if missing > 0:
        remedy = f"Enlarge shared memory ({shm.parent}) and the memory limit, or use more nodes"
        raise StateError(
            f"a node lacks {math.ceil(missing / 2**20):,} MiB of memory for it. {remedy}"
        )


def _capacity_bytes(shm: Path, evict: bool = False) -> float:
    """Return the bytes that the node's slots may take in all, including what they have now."""
    slot_bytes = _count_slot_bytes(shm)
    return free_bytes(shm, evict) / MARGIN + slot_bytes


def _count_slot_bytes(shm: Path) -> int:
    """Return the bytes that the existing slots of all ranks take."""
    total = 0
    for slot in shm.glob(NodeFiles(shm).snapshot("*", "*").name):
        with contextlib.suppress(FileNotFoundError):  # its rank has just dropped it
            status = slot.stat()
            # While its rank allocates it, only the blocks grow.
            total += max(status.st_size, status.st_blocks * 512)
    return total


def describe_shortage(shm: Path, size: int, local_ranks: int, wanted_slots: int) -> tuple[str, str]:
    """Return (what a snapshot needs and what the node has, the remedy), as sentences.

    ``size``: the bytes of one rank's snapshot.
    """
    # Show real amounts of memory: add the safety margin to the need, and undo its deduction by
    # ``_capacity_bytes``.
    needed_mib = size * max(1, local_ranks) * MARGIN / 2**20
    try:
        availability = f"{_capacity_bytes(shm, evict=True) * MARGIN / 2**20:,.0f} MiB are available"
    except OSError as error:
        availability = f"its folder cannot be read ({error.strerror})"
    return (
        f"One snapshot needs {needed_mib:,.0f} MiB of shared memory on this node, "
        f"and {availability}",
        f"Enlarge shared memory ({shm.parent}) and the memory limit to hold "
        f"{wanted_slots * needed_mib:,.0f} MiB, or use larger nodes. "
        f"Sharded state needs up to {needed_mib:,.0f} MiB more for backups",
    )


def no_capacity_error(shortage: tuple[str, str], error: OSError | None) -> NoRoomForSnapshots:
    """Return the error for a rank that cannot have one slot. ``error``: why writing it failed."""
    numbers, remedy = shortage
    cause = error.strerror if error else "the node's disk has no room for it either"
    return NoRoomForSnapshots(
        f"Cannot save the training state ({cause}). {numbers}. {remedy}.\nOr, {UNPROTECTED}"
    )


def shortage_warning(shortage: tuple[str, str], slots: int) -> str:
    """Return the warning that only ``slots`` snapshots fit into memory."""
    numbers, remedy = shortage
    return f"{numbers}. {_EFFECTS[slots]}. {remedy}"
