"""Finds the places outside its folder where a job may write: the absolute paths in its command,
variables, script and configs.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Iterable

from workers.files.script_files import OUTSIDE, ScriptFiles
from workers.files.tree import is_below

MAX_TEXTS = 20  # files that are searched for paths
MAX_TEXT_BYTES = 256 << 10
MAX_PATHS = 200  # in one file; with more, it is a list of data
_WORD = re.compile(r"(?<![\w./+@~})-])[\w./+@~-]+")  # not the end of f"{folder}/data"
_KERNEL = tuple(f"{OUTSIDE}/{top}" for top in ("dev", "proc", "sys"))


def find_named_places(files: ScriptFiles, texts: Iterable[str]) -> set[str]:
    """Return the user's own files and folders that ``texts`` name, as in ``--out=/scratch/run``, or
    that a file named there names.
    """
    work = files.home / "work"
    in_work = {".", *os.listdir(work)}
    paths = [
        word.rpartition("=")[2].strip("'\"") for text in texts for word in (text, *text.split())
    ]
    given = set(paths)
    start_ns = files.read_start_ns(OUTSIDE)
    places: set[str] = set()
    searched: set[str] = set()
    for path in paths:  # grows with each file that is searched
        with contextlib.suppress(OSError, ValueError):
            name = files.resolve(work / path)
            info = files.stat(name) if name else None
            if (
                not name
                or not info
                or (is_below(name, OUTSIDE) and not _is_users(path, name, info))
            ):
                continue
            if (
                is_below(name, OUTSIDE)
                and path.startswith("/")
                and (stat.S_ISDIR(info.st_mode) or info.st_ctime_ns > start_ns)
            ):
                places.add(name)
            # A file of the system would lead to ever more places.
            if is_below(name, OUTSIDE) and path not in given:
                continue
            if (
                stat.S_ISREG(info.st_mode)
                and info.st_size <= MAX_TEXT_BYTES
                and name not in searched
                and len(searched) < MAX_TEXTS
            ):
                searched.add(name)
                paths += _read_paths(files, name, in_work)
    return places


def _is_users(path: str, name: str, info: os.stat_result) -> bool:
    is_hidden = "/." in f"{os.path.normpath(path)}{name}"  # as credentials are
    is_everyones = info.st_mode & stat.S_ISVTX or any(is_below(name, top) for top in _KERNEL)
    return info.st_uid == os.geteuid() and not is_hidden and not is_everyones


def _read_paths(files: ScriptFiles, name: str, in_work: set[str]) -> list[str]:
    """Raises ValueError if it is not text."""
    with files.open(name) as file:
        words = set(_WORD.findall(file.read(MAX_TEXT_BYTES).decode()))
    paths = [word for word in words if word.startswith("/") or word.partition("/")[0] in in_work]
    return sorted(paths) if len(paths) <= MAX_PATHS else []
