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
CODE = (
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
SAMPLED = 500  # files
# Read at once, and from one file.
CHUNK = 1 << 18
MOST_BYTES = 1 << 25


def measure_files(work: Path, walk_s: float = WALK_S) -> PreflightProbe:
    """Return a ``PreflightProbe`` with the fields about files."""
    deadline = perf_counter() + walk_s
    is_complete = True
    files: list[tuple[str, int]] = []
    seen: set[tuple[int, int]] = set()
    for top, is_input in ((work / INPUTS, True), (work, False)):
        for file in _walk(str(top), is_input, seen):
            files += [file] if file else []
            if perf_counter() > deadline:
                is_complete = False
                break
    sizes = [size for _, size in files]
    probe = PreflightProbe(
        files=len(files),
        total_bytes=sum(sizes),
        median_file_bytes=median_low(sizes) if sizes else None,
    )
    per_file, per_byte = _read_speed(random.Random(0).sample(files, min(len(files), SAMPLED)))
    return replace(
        probe,
        walk_complete=is_complete,
        read_files_per_second=per_file,
        read_bytes_per_second=per_byte,
    )


def _walk(top: str, is_input: bool, seen: set[tuple[int, int]]) -> Iterator[tuple[str, int] | None]:
    """Yield (path, bytes) for each data file and None for any other entry, so that the caller can
    stop at any time.
    """
    folders = [top]
    while folders:
        yield None
        with contextlib.suppress(OSError):
            status = os.stat(folder := folders.pop())
            if (status.st_dev, status.st_ino) in seen or os.path.exists(
                os.path.join(folder, "pyvenv.cfg")
            ):
                continue
            # Inputs are links, and links may form a circle.
            seen.add((status.st_dev, status.st_ino))
            with os.scandir(folder) as entries:
                for entry in entries:
                    yield _visit(entry, is_input, folders)


def _visit(entry: os.DirEntry[str], is_input: bool, folders: list[str]) -> tuple[str, int] | None:
    with contextlib.suppress(OSError):
        if entry.name.startswith("."):
            return None
        if entry.is_dir():
            folders.append(entry.path)
        elif entry.is_file() and (is_input or not entry.name.endswith(CODE)):
            return entry.path, entry.stat().st_size
    return None


def _read_speed(files: Sequence[tuple[str, int]]) -> tuple[float | None, float | None]:
    """Return files and bytes per second."""
    begun = perf_counter()
    count = 0.0
    total = 0
    for path, size in files:
        with contextlib.suppress(OSError):
            read = _read(path, begun + READ_S)
            count, total = count + (min(1.0, read / size) if size else 1), total + read
        if perf_counter() > begun + READ_S:
            break
    seconds = perf_counter() - begun
    return (count / seconds if count else None), (total / seconds if total else None)


def _read(path: str, deadline: float) -> int:
    with open(path, "rb", buffering=0) as file:
        # An earlier trial has filled the cache.
        os.posix_fadvise(file.fileno(), 0, MOST_BYTES, os.POSIX_FADV_DONTNEED)
        read = 0
        while chunk := file.read(CHUNK):
            read += len(chunk)
            if read >= MOST_BYTES or perf_counter() > deadline:
                break
        return read
