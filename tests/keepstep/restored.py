"""Reads saved state as a rank would, with a copy of every array."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from keepstep.snapshot.formats.layout import extents
from keepstep.snapshot.reading.reader import Restored, open_copies, open_snapshot
from keepstep.state.saved_arrays import loaded


def copied(state: Restored) -> Restored:
    return replace(state, shared=loaded(state.shared), own=loaded(state.own), ranks=loaded(state.ranks))


def read_snapshot(shm: Path, rank: int, local_ranks: Sequence[int], step: int) -> Restored:
    return copied(open_snapshot(shm, rank, local_ranks, step))


def read_staged(folder: Path, rank: int, world_size: int) -> Restored:
    return copied(open_copies(folder.parent, folder.name, rank, world_size))


def locate(data: memoryview) -> dict[str, memoryview]:
    """Return the arrays in a safetensors file by path."""
    return {path: data[start:end] for path, (start, end) in extents(lambda at, size: data[at : at + size], len(data)).items()}
