"""Reads saved state as a rank would, with a copy of every array."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from keepstep.snapshot.formats.layout import read_extents
from keepstep.snapshot.reading.reader import RestoredState, open_copies, open_snapshot
from keepstep.state.saved_arrays import load_tree


def copied(state: RestoredState) -> RestoredState:
    return replace(state, shared=load_tree(state.shared), own=load_tree(state.own), ranks=load_tree(state.ranks))


def read_snapshot(shm: Path, rank: int, local_ranks: Sequence[int], step: int) -> RestoredState:
    return copied(open_snapshot(shm, rank, local_ranks, step))


def read_staged(folder: Path, rank: int, world_size: int) -> RestoredState:
    return copied(open_copies(folder.parent, folder.name, rank, world_size))


def locate(data: memoryview) -> dict[str, memoryview]:
    """Return the arrays in a safetensors file by path."""
    return {path: data[start:end] for path, (start, end) in read_extents(lambda at, size: data[at : at + size], len(data)).items()}
