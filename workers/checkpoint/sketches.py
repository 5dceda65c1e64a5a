"""Carries the sketches of the step after a checkpoint from a node's memory to storage and back.

A sketch is a rank's small summary of a step. A resumed rank repeats that step and compares.

Each node adds one file to the checkpoint's folder. The manifest does not list it, so the checkpoint
is valid without it.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path

from keepstep.protocol.node_files import MAX_FILE_BYTES
from keepstep.protocol.verification import DELIVERED_SLOT, parse_sketch, read_sketches, write_sketch
from keepstep.snapshot.formats.checkpoint_format import rank_file
from workers.storage.folders import open_folder, read_small_file

PREFIX = "sketches-"  # the node's first rank follows
_SIZE = struct.Struct("<I")  # before each rank's sketch; 0: it has none


def store_sketches(shm: Path, url: str, step: int, ranks: Sequence[int], stored_count: int) -> int:
    """Add the ranks' sketches of the step after ``step`` to the checkpoint at ``url``.

    ``stored_count`` sketches are there already, so it writes only if more ranks have one now.
    Returns how many are stored afterward. Raises StateError, OSError.
    """
    sketches = [read_sketches(shm, rank).get(step) for rank in ranks]
    count = len(ranks) - sketches.count(None)
    if count <= stored_count:
        return stored_count
    folder = open_folder(url)
    # Check that the checkpoint still exists: in an object store, a write would recreate its folder.
    if folder.size(rank_file(ranks[0])) is None:
        raise FileNotFoundError(f"{url} was removed")
    packed = [sketch.pack() if sketch else b"" for sketch in sketches]
    # The file has each rank's sketch in turn, after its size. A rank without one gets the size 0.
    folder.write(
        f"{PREFIX}{ranks[0]}", [_SIZE.pack(len(data)) + data for data in packed], make_folder=False
    )
    return count


def deliver_sketches(url: str, shm: Path, ranks: Sequence[int]) -> None:
    """Copy each rank's sketch from the checkpoint at ``url`` into the node's shared memory.

    The rank checks whether it fits the restored state. Raises StateError, OSError, struct.error.
    """
    content = BytesIO(
        read_small_file(open_folder(url), f"{PREFIX}{ranks[0]}", len(ranks) * MAX_FILE_BYTES)
    )
    for rank in ranks:
        (size,) = _SIZE.unpack(content.read(_SIZE.size))
        sketch = parse_sketch(content.read(size))
        if sketch:
            write_sketch(shm, rank, DELIVERED_SLOT, sketch)
