"""Watches for what no input may cause: foreign code, files outside a folder, and large allocations."""

import os
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from threading import get_ident
from typing import Any

import psutil

FORBIDDEN = {
    "exec",
    "import",
    "pickle.find_class",
    "os.system",
    "os.exec",
    "os.fork",
    "os.posix_spawn",
    "subprocess.Popen",
    "ctypes.dlopen",
}
SPARE_BYTES = 1 << 29
_watched: dict[int, tuple[str, list[Any]]] = {}  # by thread: its folder, and what it did


@contextmanager
def watch_side_effects(folder: Path) -> Iterator[list[Any]]:
    """Yield a list of this thread's forbidden events. Run a valid input first, for its imports. Large allocations raise MemoryError."""
    _install_hook()
    limits = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + SPARE_BYTES, limits[1]))
    events: list[Any] = []
    _watched[get_ident()] = str(folder), events
    try:
        yield events
    finally:
        _watched.clear()
        resource.setrlimit(resource.RLIMIT_AS, limits)


@cache
def _install_hook() -> None:
    sys.addaudithook(_record_event)


def _record_event(event: str, arguments: tuple[Any, ...]) -> None:
    if not _watched or get_ident() not in _watched:
        return
    folder, events = _watched[get_ident()]
    if event in FORBIDDEN or (event == "open" and _is_outside(str(arguments[0]), folder)):
        events.append((event, arguments[0]))


def _is_outside(path: str, folder: str) -> bool:
    path = os.path.normpath(path)
    return path.startswith(("/", "..")) and not path.startswith((folder, "/proc/", "/sys/")) and not folder.startswith(path)
