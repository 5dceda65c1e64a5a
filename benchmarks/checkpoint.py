"""Measure what a snapshot and a checkpoint cost, compared to a plain copy and a plain write of the same bytes.

``python benchmarks/checkpoint.py [--sizes 0 100 500 2000] [--pairs 12]``, or for a quick look ``--sizes 0 100 --pairs 3``. Sizes are in MB,
for a model with its AdamW state; 0 is the state of examples/char_lm.

- "snapshot" is a whole ``run.step`` that takes one and blocks until it is copied. scale.py measures copies in the background.
- "memory copy" copies one block into used pages of /dev/shm, as a snapshot does.
- ``torch.save`` writes to /dev/shm. For ``async_save``, only the part that blocks the caller counts.
- Before each measurement, other data fills the CPU caches, as a training step would. Every second round runs in reverse order, so that
  drift cancels out. Ratios compare measurements of one round.
- Checkpoints go to the system's temporary folder; set TMPDIR to test another file system. The benchmark needs up to eight times the largest
  size in memory, most of it in /dev/shm.
"""

from __future__ import annotations

import argparse
import ctypes
import mmap
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
import torch
from recovery import spread
from states import State, snapshots_of
from systems.system import end_in_order
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

from keepstep.snapshot.formats.slots import read_header, slot_path
from workers.checkpoint.pinned_snapshots import PIECE_BYTES
from workers.checkpoint.writer import commit_checkpoint, write_share

WARM_UP = 2  # rounds that do not count, until both slots have their memory
CACHES = 64 << 20  # bytes; larger than most CPU caches
STAGING = StagingOptions(use_pinned_memory=False, use_shared_memory=False, use_async_staging=False, use_non_blocking_copy=False)

Measure = Callable[[], float]  # seconds


class Stalls:
    """Different ways to copy one state to a folder in /dev/shm."""

    def __init__(self, state: State, step: Callable[[], None], shm: Path) -> None:
        self._state, self._step, self._shm = state, step, shm
        tensors = state.tensors
        self.size, self.arrays = sum(t.nbytes for t in tensors), len(tensors)
        self._source = torch.ones(self.size, dtype=torch.uint8)
        with open(shm / "copy", "w+b") as file:
            os.posix_fallocate(file.fileno(), 0, self.size)
            self._copy = ctypes.c_char.from_buffer(mmap.mmap(file.fileno(), self.size))
        self._stager = DefaultStager(STAGING)
        self.methods: dict[str, Measure] = {
            "memory copy": self.memory_copy,
            "snapshot": self.snapshot,
            "torch.save": self.torch_save,
            "async_save": self.async_save,
        }

    def memory_copy(self) -> float:
        begun = time.perf_counter()
        ctypes.memmove(ctypes.addressof(self._copy), self._source.data_ptr(), self.size)
        return time.perf_counter() - begun

    def snapshot(self) -> float:
        begun = time.perf_counter()
        self._step()
        return time.perf_counter() - begun

    def torch_save(self) -> float:
        path = self._shm / "saved.pt"
        begun = time.perf_counter()
        torch.save(self._state.tree, path)
        seconds = time.perf_counter() - begun
        path.unlink()
        return seconds

    def async_save(self) -> float:
        path = self._shm / "saved"
        begun = time.perf_counter()
        written = dcp.async_save(self._state.tree, checkpoint_id=path, async_stager=self._stager)
        seconds = time.perf_counter() - begun
        written.result()
        shutil.rmtree(path)
        return seconds


class Writes:
    """Different ways to write the newest snapshot in ``shm``, which is pinned, to the folder ``storage``."""

    def __init__(self, shm: Path, storage: Path, step: int) -> None:
        self._shm, self._storage, self._step = shm, storage, step
        path = next(path for path in (slot_path(shm, 0, i) for i in range(2)) if (found := read_header(path)) and found.step == step)
        with open(path, "rb") as file:
            self._data = memoryview(mmap.mmap(file.fileno(), found.end, prot=mmap.PROT_READ))
        self.methods: dict[str, Measure] = {"plain write": self.plain, "checkpoint": self.checkpoint}

    def plain(self) -> float:
        path = self._storage / "plain"
        begun = time.perf_counter()
        with open(path, "wb", buffering=0) as file:
            for start in range(0, len(self._data), PIECE_BYTES):
                file.write(self._data[start : start + PIECE_BYTES])
            os.fsync(file.fileno())
        seconds = time.perf_counter() - begun
        path.unlink()
        return seconds

    def checkpoint(self) -> float:
        url = str(self._storage / "job")
        begun = time.perf_counter()
        share = write_share(self._shm, url, self._step, attempt=0, generation=0, node_index=0, node_count=1, ranks=[0])
        commit_checkpoint(url, "bench", 0, 0, self._step, 1, [share], started_at=begun, now=time.perf_counter())
        seconds = time.perf_counter() - begun
        shutil.rmtree(url)
        return seconds


def in_turns(methods: dict[str, Measure], pairs: int, warm_up: int) -> dict[str, list[float]]:
    """Run the methods in turns. Return the seconds of each method by round."""
    caches = np.zeros(CACHES, np.uint8)
    seen: dict[str, list[float]] = {name: [] for name in methods}
    for turn in range(-warm_up, pairs):
        for name in reversed(methods) if turn % 2 else methods:
            caches += 1
            seconds = methods[name]()
            if turn >= 0:
                seen[name].append(seconds)
    return seen


def cells(seen: dict[str, list[float]]) -> str:
    """Format the milliseconds of each method, and how they compare to the first."""
    (_, first), *others = seen.items()
    columns = [spread((s * 1000 for s in first), 2)]
    for _, seconds in others:
        columns += [spread((s * 1000 for s in seconds), 2), spread((a / b for a, b in zip(seconds, first, strict=True)), 2)]
    return " | ".join(columns)


def measure(megabytes: int | None, pairs: int, shm: Path, storage: Path) -> tuple[str, str]:
    """Return the rows for both tables."""
    state = State(megabytes)
    with snapshots_of(state, shm) as run:
        stalls = Stalls(state, run.step, shm)
        stalled = in_turns(stalls.methods, pairs, WARM_UP)
    written = in_turns(Writes(shm, storage, run.steps).methods, pairs, 1)
    label = f"{stalls.size / 1e6:.0f} MB in {stalls.arrays} arrays"
    rows = f"| {label} | {cells(stalled)} |", f"| {label} | {cells(written)} |"
    print("\n".join(rows), flush=True)
    return rows


def table(methods: Iterable[str], rows: Iterable[str]) -> str:
    first, *others = methods
    headers = ["", f"{first}, ms", *(head for method in others for head in (f"{method}, ms", f"times {first}"))]
    return "\n".join([f"| {' | '.join(headers)} |".replace("|  |", "| |"), "|---" * len(headers) + "|", *rows])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="+", default=[0, 100, 500, 2000], help="MB; 0 is the state of examples/char_lm")
    parser.add_argument("--pairs", type=int, default=12)
    args = parser.parse_args()
    end_in_order()
    torch.set_num_threads(1)
    rows = []
    for size in args.sizes:
        with (
            tempfile.TemporaryDirectory(prefix="ks-bench-", dir="/dev/shm") as shm,
            tempfile.TemporaryDirectory(prefix="ks-bench-") as storage,
        ):
            rows.append(measure(size or None, args.pairs, Path(shm), Path(storage)))
    stalls, writes = zip(*rows, strict=True)
    print(f"\nSnapshot; median / min / max of {args.pairs}\n")
    print(table(("memory copy", "snapshot", "torch.save", "async_save"), stalls))
    print("\nCheckpoint in storage\n")
    print(table(("plain write", "checkpoint"), writes))


if __name__ == "__main__":
    main()
