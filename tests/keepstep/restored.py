"""Reads saved state as a rank would, with a copy of every array."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from keepstep.snapshot.formats.layout import read_extents
from keepstep.snapshot.reading.reader import RestoredState, open_copies, open_snapshot
from keepstep.state.saved_arrays import load_tree
from keepstep.state.tree import LeafSpec, numpy_type


def materialize_array(spec: LeafSpec, data: memoryview) -> Any:
    """Return a new array with the bytes of ``data``."""
    if spec.kind == "torch":
        import torch

        out = torch.empty(spec.shape, dtype=getattr(torch, spec.dtype))
        if spec.size:
            # Copy as bytes, because the data may be read-only and unaligned.
            out.reshape(-1).view(torch.uint8).numpy()[...] = np.frombuffer(data, np.uint8)
        return out
    array = np.frombuffer(data, dtype=numpy_type(spec.dtype)).reshape(spec.shape).copy()
    return array[()] if spec.kind == "scalar" else array


def copied(state: RestoredState) -> RestoredState:
    return replace(state, shared=load_tree(state.shared), own=load_tree(state.own), ranks=load_tree(state.ranks))


def read_snapshot(shm: Path, rank: int, local_ranks: Sequence[int], step: int) -> RestoredState:
    return copied(open_snapshot(shm, rank, local_ranks, step))


def read_staged(folder: Path, rank: int, world_size: int) -> RestoredState:
    return copied(open_copies(folder.parent, folder.name, rank, world_size))


def locate(data: memoryview) -> dict[str, memoryview]:
    """Return the arrays in a safetensors file by path."""
    return {path: data[start:end] for path, (start, end) in read_extents(lambda at, size: data[at : at + size], len(data)).items()}
