"""Watches what an import does to a launcher, or keeps it away from the launcher."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import signal
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterator, KeysView
from pathlib import PosixPath
from typing import IO, Any, TypeVar

from keepstep.patches.python import VARIABLE_READS

T = TypeVar("T")
FORK_LIMIT_S = 300
_BATCH = 200  # objects whose references we list at once
ARGV = "sys.argv"  # among the names of variables
_SCRIPT = f"{ARGV}[0]"
_WHOLE_ARGV = f"{ARGV}[:]"


def argv_variables(argv: list[str]) -> dict[str, str]:
    """Return what an import can learn from ``sys.argv``, by the names that
    ``record_environment_reads`` uses.
    """
    return {ARGV: repr(argv[1:]), _SCRIPT: repr(argv[:1]), _WHOLE_ARGV: repr(argv)} | {
        f"{word!r} in {ARGV}": "" for word in argv
    }


def call_in_fork(function: Callable[[], T], crashed: str) -> T | str:
    """Call ``function`` in a fork and return its result, which must fit JSON.

    Return ``crashed`` if there is none.
    """
    # Unlike a pipe, it needs no wait for what the fork leaves running.
    with _open_memory_file() as file:
        sys.stdout.flush()
        pid = os.fork()
        if pid == 0:
            try:
                signal.alarm(FORK_LIMIT_S)
                print(json.dumps(function()), file=file, flush=True)
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        file.seek(0)
        text = file.read()
        return json.loads(text) if text else crashed


def _open_memory_file() -> IO[str]:
    if hasattr(os, "memfd_create"):  # some of conda's builds of Python lack it
        return open(os.memfd_create("result"), "w+")
    return tempfile.TemporaryFile("w+", dir="/dev/shm")


@contextlib.contextmanager
def record_environment_reads() -> Iterator[dict[str, set[str]]]:
    """Yield the names that Python code looks up in ``os.environ``, each with the modules whose
    import does that.

    ARGV is among them if the code takes arguments from ``sys.argv``.
    """
    read: dict[str, set[str]] = {}
    kind: Any = type(os.environ)
    original = kind.__getitem__
    copies = set()

    def keys(environ: Any) -> KeysView[Any]:
        frame = sys._getframe(1)
        # dict(os.environ) gets the keys and all values in one instruction.
        copies.add((frame.f_code, frame.f_lasti))
        return KeysView(environ)

    def recording(environ: object, name: str | bytes) -> object:
        frame = sys._getframe(1)
        # A copy is mostly for a subprocess.
        if frame.f_code.co_name != "__iter__" and (frame.f_code, frame.f_lasti) not in copies:
            while frame.f_code.co_name != "<module>" and frame.f_back:
                frame = frame.f_back
            read.setdefault(os.fsdecode(name), set()).add(frame.f_globals.get("__name__", ""))
        return original(environ, name)

    class Arguments(list[str]):
        def __getitem__(self, index: Any) -> Any:
            read[_SCRIPT if index == 0 else ARGV] = set()
            return super().__getitem__(index)

        def __contains__(self, word: object) -> bool:
            read[f"{word!r} in {ARGV}"] = set()
            return super().__contains__(word)

        def __iter__(self) -> Iterator[str]:
            read[_WHOLE_ARGV] = set()
            return super().__iter__()

    VARIABLE_READS.replace(sys, argv=Arguments(sys.argv))
    arguments = weakref.ref(sys.argv)
    try:
        with VARIABLE_READS.replace(kind, __getitem__=recording, keys=keys):
            yield read
    finally:
        sys.argv = sys.argv.copy()  # with the import's changes
        if arguments() is not None:  # a module keeps the list
            read[_WHOLE_ARGV] = set()


def find_classes() -> dict[int, type]:
    """Return all classes, by the id of the dict that has their attributes."""
    classes = (one for one in gc.get_objects() if issubclass(type(one), type))
    return {id(attributes): one for one in classes for attributes in gc.get_referents(vars(one))}


def find_path_holders(cwd: str, tmp: str) -> Iterator[tuple[object, list[Any]]]:
    """Yield each object that refers to paths below these folders, with those paths.

    They may be part of a text, such as a URL.
    """
    objects = gc.get_objects()
    seen = set()
    whole_paths = [one for one in objects if type(one) is PosixPath]
    # We replace such a path, not its parts.
    skipped = set(map(id, (*whole_paths, *gc.get_referents(*whole_paths))))
    while batch := objects[-_BATCH:]:
        del objects[-_BATCH:]
        found = set()
        for one in gc.get_referents(*batch):
            kind = type(one)
            if kind is str or kind is PosixPath:
                if cwd in (text := str(one)) or tmp in text:
                    found.add(id(one))
            elif (kind is tuple or kind is dict) and not gc.is_tracked(one) and id(one) not in seen:
                seen.add(id(one))
                # The collector does not list containers that have only plain values.
                objects.append(one)
        for holder in batch if found else ():
            if id(holder) not in skipped and (
                paths := [one for one in gc.get_referents(holder) if id(one) in found]
            ):
                yield holder, paths
