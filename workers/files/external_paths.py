"""Finds the places outside its folder where a job may write.

These are the absolute paths in its command, variables, script and configs. A file's *name* is
where its path leads after all links. Outside the job's folder, a name begins with OUTSIDE.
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
_KERNEL_FOLDERS = tuple(f"{OUTSIDE}/{top}" for top in ("dev", "proc", "sys"))


def find_named_places(files: ScriptFiles, texts: Iterable[str]) -> set[str]:
    """Return the user's own files and folders outside the job's folder that ``texts`` name.

    An example is ``--out=/scratch/run``. If a text names a small file, such as the script or a
    config, the paths in that file count too.
    """
    work = files.home / "work"
    names_in_work = {".", *os.listdir(work)}
    # Any text, and any word in it, may be a path. Of "--out=PATH", we take the value.
    paths = [
        word.rpartition("=")[2].strip("'\"") for text in texts for word in (text, *text.split())
    ]
    named_directly = set(paths)
    # ``files`` identifies each file by its name. OUTSIDE is the prefix of the names outside the
    # job's folder.
    job_start_ns = files.read_start_ns(OUTSIDE)
    places: set[str] = set()
    searched: set[str] = set()
    for path in paths:  # grows with each file that is searched
        with contextlib.suppress(OSError, ValueError):
            name = files.resolve(work / path)
            info = files.stat(name) if name else None
            if not name or not info:
                continue
            if is_below(name, OUTSIDE):
                if not _belongs_to_user(path, name, info):
                    continue
                # A file that has not changed since the job's start is only an input.
                job_may_write = stat.S_ISDIR(info.st_mode) or info.st_ctime_ns > job_start_ns
                if path.startswith("/") and job_may_write:
                    places.add(name)
                # Don't search an outside file that only another file names. That would lead to
                # ever more places.
                if path not in named_directly:
                    continue
            is_small_file = stat.S_ISREG(info.st_mode) and info.st_size <= MAX_TEXT_BYTES
            if is_small_file and name not in searched and len(searched) < MAX_TEXTS:
                searched.add(name)
                paths += _read_paths(files, name, names_in_work)
    return places


def _belongs_to_user(path: str, name: str, info: os.stat_result) -> bool:
    """Return whether our user owns a file or folder, and it is neither hidden nor shared.

    ``path`` is as the job has written it, and ``name`` is where that leads.
    """
    is_hidden = "/." in f"{os.path.normpath(path)}{name}"  # as credentials are
    is_shared = info.st_mode & stat.S_ISVTX or any(is_below(name, top) for top in _KERNEL_FOLDERS)
    return info.st_uid == os.geteuid() and not is_hidden and not is_shared


def _read_paths(files: ScriptFiles, name: str, names_in_work: set[str]) -> list[str]:
    """Return the words in a file that are absolute paths, or lead into the working directory.

    Raises ValueError if it is not text.
    """
    with files.open(name) as file:
        words = set(_WORD.findall(file.read(MAX_TEXT_BYTES).decode()))
    paths = [
        word for word in words if word.startswith("/") or word.partition("/")[0] in names_in_work
    ]
    # A file with more paths than this is a list of data, not a script or a config.
    return sorted(paths) if len(paths) <= MAX_PATHS else []
