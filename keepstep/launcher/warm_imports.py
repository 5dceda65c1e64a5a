"""Import a framework before its job is known, and later make a fork look as if the job had imported it.

An import depends on more than code. It reads and sets variables, remembers the current and the temporary folder, sizes thread pools and
draws random seeds. We record these in the warm launcher and put them right in the fork.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import pkgutil
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.launcher.launcher import preload
from keepstep.launcher.side_effects import find_remembered_paths, recording_reads
from keepstep.launcher.warm_rules import THREADS

# /proc/<pid>/environ shows the memory that held the environment at the last exec. This variable reserves room there for a job's marks.
MARK_ROOM, MARK_ROOM_BYTES = "KEEPSTEP_ROOM_FOR_MARKS", 1024
_OPENBLAS = [f"{prefix}openblas_set_num_threads{suffix}" for prefix in ("", "scipy_") for suffix in ("", "64_")]
# C functions that size a thread pool, each with the variable that its library prefers to OMP_NUM_THREADS.
THREAD_SETTERS = {
    "omp_set_num_threads": "",
    **dict.fromkeys(("MKL_Set_Num_Threads", "mkl_serv_set_num_threads"), "MKL_NUM_THREADS"),
    **dict.fromkeys(_OPENBLAS, "OPENBLAS_NUM_THREADS"),
}


class WarmImports:
    """Imports ``framework``. Raises ImportError. ``environment``: before the import. ``read``: the variables that the import read."""

    def __init__(self, framework: str) -> None:
        self._framework, self._folders = framework, (os.getcwd(), os.environ["TMPDIR"])
        self.environment = dict(os.environ)
        self._path, began = list(sys.path), time.time_ns()
        self._packages = _packages(self._path)
        with recording_reads() as self.read:
            if (problem := preload(framework)) is not None:
                raise ImportError(problem)
        self._exported = {name: value for name, value in os.environ.items() if self.environment.get(name) != value}
        libraries = _libraries()
        files = {getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())} | libraries
        self._files = {file: _stamp(file) for file in files if isinstance(file, str) and os.path.isabs(file)}
        self._torn = any(stamp and began <= stamp[0] <= time.time_ns() for stamp in self._files.values())
        self._thread_setters = _thread_setters(libraries)
        self._remembered_paths = find_remembered_paths(self._folders)

    def outdated(self) -> bool:
        """Return whether a package was installed or removed, or a loaded file has changed, since the import began."""
        return self._torn or _packages(self._path) != self._packages or any(_stamp(file) != was for file, was in self._files.items())

    def enter_job(self, env: Mapping[str, str], cwd: str) -> None:
        """In a fork, take the job's environment and folders. Raises OSError."""
        os.chdir(cwd)
        _replace_environment(env)
        tempfile.tempdir = None
        cwd, tmp = os.getcwd(), tempfile.gettempdir()
        tempfile.tempdir = None  # a script may still choose another

        def moved(path: str) -> str:
            return path.replace(self._folders[0], cwd).replace(self._folders[1], tmp)

        os.environ.update({name: moved(value) for name, value in self._exported.items()})
        for attributes, name, path in self._remembered_paths:
            attributes[name] = moved(path)

    def renew(self) -> None:
        """In the job's launcher, size the thread pools, and draw the random values that no two jobs may share."""
        threads = int(os.environ[THREADS])
        for name, setter in self._thread_setters if threads > 1 else ():  # the import had one
            setter(min(threads, len(os.sched_getaffinity(0))) if name in _OPENBLAS else threads)
        if "multiprocessing" in sys.modules:
            sys.modules["multiprocessing"].current_process().authkey = os.urandom(32)
        if (after_fork := FRAMEWORKS[self._framework].after_fork) is not None:
            pkgutil.resolve_name(after_fork)()


def _replace_environment(env: Mapping[str, str]) -> None:
    """Replace all variables, and show KeepStep's own in /proc, where sweeps look for a job's processes. Raises OSError."""
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_void_p
    room = getenv(MARK_ROOM.encode())
    os.environ.clear()
    os.environ.update(env)
    marks = b"".join(os.fsencode(f"\0{name}={value}") for name, value in env.items() if name.startswith("KEEPSTEP_"))
    ctypes.memmove(room, marks.rjust(MARK_ROOM_BYTES), MARK_ROOM_BYTES)
    if marks not in Path("/proc/self/environ").read_bytes():
        raise OSError("/proc does not show the job's marks")


def _packages(path: list[str]) -> set[Path]:
    return {entry for folder in path for pattern in ("*-info", "*.pth") for entry in Path(folder).glob(pattern)}


def _stamp(file: str) -> tuple[int, int, int] | None:
    try:
        info = os.stat(file)
    except OSError:
        return None
    return info.st_mtime_ns, info.st_size, info.st_ino


def _libraries() -> set[str]:
    """Return the files of all loaded native code."""
    mappings = (line.split(maxsplit=5) for line in Path("/proc/self/maps").read_text().splitlines())
    return {fields[-1] for fields in mappings if "x" in fields[1] and fields[-1].startswith("/")}


def _thread_setters(libraries: set[str]) -> list[tuple[str, Callable[[int], None]]]:
    found = {}
    for file in libraries:
        with contextlib.suppress(OSError):
            library = ctypes.CDLL(file, os.RTLD_NOLOAD)
            for name, preferred in THREAD_SETTERS.items():
                if preferred not in os.environ and (setter := getattr(library, name, None)) is not None:
                    found[ctypes.cast(setter, ctypes.c_void_p).value] = name, setter  # a library also shows those of its dependencies
    return list(found.values())
