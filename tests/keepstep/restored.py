"""Reads saved state as a rank would, with a copy of every array."""

import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.reader import RestoredState, open_copies, open_snapshot
from keepstep.snapshot.slots import list_snapshots
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.saved_arrays import load_tree


def copied(state: RestoredState) -> RestoredState:
    return replace(state, shared=load_tree(state.shared), own=load_tree(state.own), ranks=load_tree(state.ranks))


def read_snapshot(shm: Path, rank: int, local_ranks: Sequence[int], step: int) -> RestoredState:
    return copied(open_snapshot(shm, rank, local_ranks, step))


def read_staged(folder: Path, rank: int, world_size: int) -> RestoredState:
    return copied(open_copies(folder.parent, folder.name, rank, world_size))


def round_trip(tree: Any) -> Any:
    """Save a tree in a snapshot, verify its checksums, and read it again."""
    with tempfile.TemporaryDirectory() as folder:
        SnapshotWriter(Path(folder), RankPosition(0, 1, 0, 1, 0), 0).write(1, {}, tree, pin=False)
        assert list_snapshots(Path(folder), [0], verify=True)[0].valid
        return read_snapshot(Path(folder), 0, [0], 1).own
