"""A job that measures what its nodes offer, for ``keepstep study preflight``.

``python -m keepstep.run.probe`` runs in every rank. It counts the job's data files, and reads a
sample of them. It times all-reduces of growing size, so that a slow link never gets a large one.
All ranks must run the same collectives, so each decision rests on times that they have exchanged.
"""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median, median_low
from time import perf_counter

import numpy as np

from keepstep.frameworks.base import AllReduce
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.trial_facts import PreflightProbe, format_log_line
from keepstep.run.start import start
from keepstep.system.resource_limits import free_bytes

INPUTS = "inputs"
CODE_SUFFIXES = (
    ".py",
    ".pyc",
    ".pyi",
    ".ipynb",
    ".sh",
    ".so",
    ".c",
    ".cc",
    ".cpp",
    ".cu",
    ".h",
    ".md",
    ".yaml",
    ".yml",
    ".toml",
    ".cfg",
    ".lock",
)
WALK_S = 2.0
READ_S = 1.0
SAMPLED_FILES = 500
CHUNK = 1 << 18  # bytes per read
MOST_BYTES = 1 << 25  # we read at most so much of one file


def measure_files(work: Path, walk_s: float = WALK_S) -> PreflightProbe:
    """Count the data files in a job's folder for ``walk_s`` seconds, and time reading a sample."""
    deadline = perf_counter() + walk_s
    is_complete = True
    files: list[tuple[str, int]] = []
    visited_inodes: set[tuple[int, int]] = set()
    # Walk the inputs first, where every file is data. In the rest of the folder, code does not
    # count.
    for top, is_input in ((work / INPUTS, True), (work, False)):
        for file in _walk(str(top), is_input, visited_inodes):
            if file:
                files.append(file)
            if perf_counter() > deadline:
                is_complete = False
                break
    sizes = [size for _, size in files]
    probe = PreflightProbe(
        files=len(files),
        total_bytes=sum(sizes),
        median_file_bytes=median_low(sizes) if sizes else None,
    )
    files_per_second, bytes_per_second = _measure_read_speed(
        random.Random(0).sample(files, min(len(files), SAMPLED_FILES))
    )
    return replace(
        probe,
        walk_complete=is_complete,
        read_files_per_second=files_per_second,
        read_bytes_per_second=bytes_per_second,
    )


def _walk(
    top: str, is_input: bool, visited_inodes: set[tuple[int, int]]
) -> Iterator[tuple[str, int] | None]:
    """Yield (path, bytes) for each data file below ``top``, and None for any other entry.

    The Nones let the caller stop at any time. With ``is_input``, code counts as data too.
    """
    folders = [top]
    while folders:
        yield None
        with contextlib.suppress(OSError):
            folder = folders.pop()
            status = os.stat(folder)
            inode = (status.st_dev, status.st_ino)
            if inode in visited_inodes:  # inputs are links, and links may form a circle
                continue
            if os.path.exists(os.path.join(folder, "pyvenv.cfg")):  # a virtual environment
                continue
            visited_inodes.add(inode)
            with os.scandir(folder) as entries:
                for entry in entries:
                    yield _visit_entry(entry, is_input, folders)


def _visit_entry(
    entry: os.DirEntry[str], is_input: bool, folders: list[str]
) -> tuple[str, int] | None:
    """Return (path, bytes) for a data file, and else None. Append a folder to ``folders``."""
    with contextlib.suppress(OSError):
        if entry.name.startswith("."):
            return None
        if entry.is_dir():
            folders.append(entry.path)
        elif entry.is_file() and (is_input or not entry.name.endswith(CODE_SUFFIXES)):
            return entry.path, entry.stat().st_size
    return None


def _measure_read_speed(files: Sequence[tuple[str, int]]) -> tuple[float | None, float | None]:
    """Read files for up to READ_S. Return files and bytes per second, or None for nothing read."""
    started_at = perf_counter()
    deadline = started_at + READ_S
    files_read = 0.0  # a partly read file counts as a fraction
    total_bytes = 0
    for path, size in files:
        with contextlib.suppress(OSError):
            read_bytes = _read_uncached(path, deadline)
            files_read += min(1.0, read_bytes / size) if size else 1
            total_bytes += read_bytes
        if perf_counter() > deadline:
            break
    seconds = perf_counter() - started_at
    files_per_second = files_read / seconds if files_read else None
    bytes_per_second = total_bytes / seconds if total_bytes else None
    return files_per_second, bytes_per_second


def _read_uncached(path: str, deadline: float) -> int:
    """Read a file until its end, MOST_BYTES or the deadline, and return the bytes read."""
    with open(path, "rb", buffering=0) as file:
        # Drop the file from the page cache, which an earlier trial has filled.
        os.posix_fadvise(file.fileno(), 0, MOST_BYTES, os.POSIX_FADV_DONTNEED)
        read_bytes = 0
        while chunk := file.read(CHUNK):
            read_bytes += len(chunk)
            if read_bytes >= MOST_BYTES or perf_counter() > deadline:
                break
        return read_bytes


SIZES = tuple(4**power for power in range(8, 14))  # bytes, 64 KiB to 64 MiB
LONG_ENOUGH_S = 0.15  # beyond the latency. The next size would take four times as long
REPEATING_S = 1.0
MOST_REPEATS = 25
LIMIT_S = 5.0  # no larger size begins after this


def measure_network(all_reduce: AllReduce, rank: int, ranks: int) -> tuple[float, float | None]:
    """Return the latency in seconds, and the bus bandwidth in bytes per second.

    The bandwidth is None if the latency hides it. All ranks must call this together.
    """
    started_at = perf_counter()

    def time_all_reduce(size: int, long_enough_s: float) -> tuple[float, bool]:
        """Return the seconds of one all-reduce of ``size`` bytes, and whether to stop at this size.

        A size that takes less than ``long_enough_s`` is not worth repeating.
        """
        run = all_reduce(np.zeros(size // 4, np.float32)).run

        def timed() -> float:
            start = perf_counter()
            run()
            return perf_counter() - start

        run()  # compiles, connects, and brings the ranks in step
        # Decide by the medians over all ranks, so that they all take the same branch.
        own_times = [timed(), perf_counter() - started_at]
        once_s, elapsed_s = np.median(all_gather(all_reduce, rank, ranks, own_times), axis=0)
        if once_s < long_enough_s and elapsed_s < LIMIT_S:
            return float(once_s), False
        repeats = int(np.clip(REPEATING_S / once_s, 1, MOST_REPEATS))
        own_median_s = median(timed() for _ in range(repeats))
        typical_s = float(np.median(all_gather(all_reduce, rank, ranks, [own_median_s])))
        # Decide again, because the single slow run may have been a hiccup.
        return typical_s, typical_s >= long_enough_s or elapsed_s >= LIMIT_S

    latency, _ = time_all_reduce(size=4, long_enough_s=0.0)
    # Stop at the first size whose time is well above the latency, or at the largest size.
    for size in SIZES:
        long_enough_s = 0.0 if size == SIZES[-1] else latency + max(latency, LONG_ENOUGH_S)
        seconds, is_last = time_all_reduce(size, long_enough_s)
        if is_last:
            break
    # The bandwidth shows only if the transfer has taken at least as long as the latency.
    if seconds >= 2 * latency:
        # In a ring all-reduce, each rank sends so many bytes.
        bus_bytes = size * 2 * (ranks - 1) / ranks
        return latency, bus_bytes / (seconds - latency)
    return latency, None


def all_gather(
    all_reduce: AllReduce, rank: int, ranks: int, own: Sequence[float]
) -> list[list[float]]:
    """Return the ``own`` numbers of all ranks, with the precision of float32.

    Each rank fills its row of a table of zeros, and the all-reduce sums up the tables.
    """
    table = np.zeros((ranks, len(own)), np.float32)
    table[rank] = own
    run, read = all_reduce(table.ravel())
    rows: list[list[float]] = read(run()).reshape(table.shape).tolist()
    return rows


def main() -> None:
    """Measure files, shared memory and the network, and log one probe for each node."""
    config = read_environment()
    run = start()
    free_shm_bytes = free_bytes(config.shm or Path("/dev/shm"))
    all_reduce = run.adapter.open_all_reduce() if run.world_size > 1 else None
    # Only rank 0 measures the files, but all ranks must take part in the all-reduces.
    probe = measure_files(Path.cwd()) if run.rank == 0 else PreflightProbe()
    probe = replace(probe, ranks=run.world_size)
    if all_reduce:
        latency, bandwidth = measure_network(all_reduce, run.rank, run.world_size)
        probe = replace(probe, latency_seconds=latency, bus_bytes_per_second=bandwidth)
    # Each node has its own shared memory, so each logs a result. The study combines them.
    if run.local_rank == 0:
        probe = replace(probe, nodes=1, shared_memory_free_bytes=free_shm_bytes)
        os.write(2, format_log_line(probe).encode())  # 2 is stderr


if __name__ == "__main__":
    main()
