"""Measures the CPU time of writing, reading back and staging a checkpoint, against plain system calls on the same bytes.

    python benchmarks/data_paths.py [--mib 256] [--ranks 2] [--rounds 15] [--folder DIR]

The plain side has one file and one thread for each rank. Each round runs all paths, so a busy machine affects both sides of a ratio.
Reads start with an empty page cache.
"""

from __future__ import annotations

import argparse
import mmap
import os
import shutil
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.writing.writer import SnapshotWriter
from workers.checkpoint.catalog import stage_checkpoint, verify_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share

PIECE = 8 << 20
ARRAYS = 32  # of each rank
PAIRS = {"write": "plain write", "read back": "plain read", "staging": "plain read into new memory"}


class Cost(NamedTuple):
    cpu_s: float
    longest_wait_s: float  # of another thread, which needs the GIL every 10 ms


def measure(work: Callable[[], object], size: int) -> Cost:
    # A virtual machine gives idle pages back to its host. Their next use costs several times as much, at random.
    mmap.mmap(-1, 2 * size, mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()
    done, waits = threading.Event(), [0.0]

    def watch() -> None:
        last = time.perf_counter()
        while not done.wait(0.01):
            waits.append(time.perf_counter() - last - 0.01)
            last = time.perf_counter()

    watcher = threading.Thread(target=watch)
    watcher.start()
    began = time.process_time()
    problem = work()
    cpu_s = time.process_time() - began
    done.set()
    watcher.join()
    assert problem is None, problem
    return Cost(cpu_s, max(waits))


class Paths:
    """The pinned snapshots of ``ranks`` ranks on one node, and the ways in which their bytes move."""

    def __init__(self, shm: Path, disk: Path, size: int, ranks: int) -> None:
        self.shm, self.disk, self.size, self.ranks, self.url = shm, disk, size, range(ranks), ""
        self.data = [np.random.default_rng(rank).integers(0, 1 << 62, size // 8 // ranks) for rank in self.ranks]
        for rank, share in enumerate(self.data):
            tree = {str(number): array for number, array in enumerate(np.array_split(share, ARRAYS))}
            SnapshotWriter(shm, RankPosition(rank, ranks, rank, ranks, 0), 0).write(1, {}, tree, pin=True)

    def for_each_rank(self, work: Callable[[int], None]) -> None:
        with ThreadPoolExecutor(len(self.ranks)) as threads:
            list(threads.map(work, self.ranks))

    def write_plainly(self, rank: int) -> None:
        view = memoryview(self.data[rank]).cast("B")
        with open(self.disk / f"plain-{rank}", "wb", buffering=0) as file:
            for start in range(0, len(view), PIECE):
                file.write(view[start : start + PIECE])
            os.fsync(file.fileno())

    def write(self) -> None:
        job = str(self.disk / "job")
        share = write_share(self.shm, job, 1, 1, 0, 0, 1, self.ranks)
        self.url = commit_checkpoint(job, "bench", 1, 0, 1, len(self.ranks), [share], 0.0, 1.0).url

    def read_plainly(self, rank: int) -> None:
        piece = bytearray(PIECE)
        with open(self.disk / f"plain-{rank}", "rb", buffering=0) as file:
            while file.readinto(piece):
                pass

    def read_into(self, rank: int, memory: mmap.mmap) -> None:
        with open(self.disk / f"plain-{rank}", "rb", buffering=0) as file, memoryview(memory) as view:
            for start in range(0, len(view), PIECE):
                file.readinto(view[start : start + PIECE])

    def measure_read(self, work: Callable[[], object]) -> Cost:
        for path in filter(Path.is_file, self.disk.rglob("*")):
            with open(path) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return measure(work, self.size)

    def run_round(self) -> dict[str, Cost]:
        memory = [mmap.mmap(-1, share.nbytes, mmap.MAP_PRIVATE) for share in self.data]
        costs = {"plain write": measure(lambda: self.for_each_rank(self.write_plainly), self.size)}
        costs["plain read"] = self.measure_read(lambda: self.for_each_rank(self.read_plainly))
        costs["plain read into new memory"] = self.measure_read(lambda: self.for_each_rank(lambda rank: self.read_into(rank, memory[rank])))
        for rank in self.ranks:
            memory[rank].close()
            (self.disk / f"plain-{rank}").unlink()
        costs["write"] = measure(self.write, self.size)
        costs["read back"] = self.measure_read(lambda: verify_checkpoint(self.url))
        costs["staging"] = self.measure_read(lambda: stage_checkpoint(self.url, self.shm, "staged", self.ranks, len(self.ranks)))
        shutil.rmtree(self.shm / "staged")
        shutil.rmtree(self.disk / "job")
        return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--folder", help="on the storage to measure")
    options = parser.parse_args()
    size, costs = options.mib << 20, defaultdict(list)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as shm, tempfile.TemporaryDirectory(dir=options.folder) as disk:
        paths = Paths(Path(shm), Path(disk), size, options.ranks)
        paths.run_round()  # imports, and the first use of the memory
        for _ in range(options.rounds):
            for name, cost in paths.run_round().items():
                costs[name].append(cost)
    print("| path | CPU s per GB | plain | ratio: median (range) | longest wait of another thread |\n|---|---|---|---|---|")
    for name, plain in PAIRS.items():
        ratios = [ours.cpu_s / theirs.cpu_s for ours, theirs in zip(costs[name], costs[plain], strict=True)]
        ours_s, plain_s = (median(cost.cpu_s for cost in costs[each]) * 1e9 / size for each in (name, plain))
        ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        wait_ms = 1000 * median(cost.longest_wait_s for cost in costs[name])
        print(f"| {name} | {ours_s:.2f} | {plain_s:.2f} | {ratio} | {wait_ms:.0f} ms |")


if __name__ == "__main__":
    main()
