"""Measures the CPU time of writing, reading back and staging a checkpoint, against plain system calls on the same bytes.

    python benchmarks/data_paths.py [--mib 256] [--ranks 2] [--rounds 4] [--folder DIR]

The plain side has one file and one thread for each rank. Reads start with an empty page cache. Each round runs all paths.
The best run of each path counts: a virtual machine gives idle pages back to its host, and their next use costs several times as much.
"""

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
from itertools import chain
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.writing.writer import SnapshotWriter
from workers.checkpoint.catalog import stage_checkpoint, verify_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share

PIECE = 8 << 20
REPEATS = 3  # in a row
ARRAYS = 32  # of each rank
PAIRS = {"write": "plain write", "read back": "plain read", "staging": "plain read into new memory"}


class Cost(NamedTuple):
    cpu_s: float
    longest_wait_s: float  # of another thread, which needs the GIL every 10 ms


def measure(work: Callable[[], object]) -> Cost:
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
        self.shm, self.disk, self.ranks, self.url = shm, disk, range(ranks), ""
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
        return measure(work)

    def remove(self, folder: Path, pattern: str) -> None:
        for path in folder.glob(pattern):
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def measure_path(self, name: str) -> Cost:
        """Free what the path's last run has left, so that this one gets the same pages, and run it."""
        match name:
            case "plain write":
                self.remove(self.disk, "plain-*")
                return measure(lambda: self.for_each_rank(self.write_plainly))
            case "write":
                self.remove(self.disk, "job")
                return measure(self.write)
            case "plain read":
                return self.measure_read(lambda: self.for_each_rank(self.read_plainly))
            case "read back":
                return self.measure_read(lambda: verify_checkpoint(self.url))
            case "staging":
                self.remove(self.shm, "staged")
                return self.measure_read(lambda: stage_checkpoint(self.url, self.shm, "staged", self.ranks, len(self.ranks)))
        memory = [mmap.mmap(-1, share.nbytes, mmap.MAP_PRIVATE) for share in self.data]
        return self.measure_read(lambda: self.for_each_rank(lambda rank: self.read_into(rank, memory[rank])))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--folder", help="on the storage to measure")
    options = parser.parse_args()
    size, costs = options.mib << 20, defaultdict(list)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as shm, tempfile.TemporaryDirectory(dir=options.folder) as disk:
        paths = Paths(Path(shm), Path(disk), size, options.ranks)
        for _ in range(options.rounds):
            for name in chain.from_iterable(PAIRS.items()):
                costs[name] += [paths.measure_path(name) for _ in range(REPEATS)]
    print("| path | CPU s per GB: best (median) | plain | ratio of the best | longest wait of another thread |\n|---|---|---|---|---|")
    for name, plain in PAIRS.items():
        ours, theirs = ([cost.cpu_s * 1e9 / size for cost in costs[each]] for each in (name, plain))
        times = " | ".join(f"{min(side):.2f} ({median(side):.2f})" for side in (ours, theirs))
        wait_ms = 1000 * median(cost.longest_wait_s for cost in costs[name])
        print(f"| {name} | {times} | {min(ours) / min(theirs):.2f} | {wait_ms:.0f} ms |")


if __name__ == "__main__":
    main()
