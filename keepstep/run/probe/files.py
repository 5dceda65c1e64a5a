"""Counts the data files of a job and reads a sample of them, both within a time limit."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median_low
from time import perf_counter

from keepstep.protocol.trial_facts import PreflightProbe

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
