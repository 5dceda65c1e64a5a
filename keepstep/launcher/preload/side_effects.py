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
# Reads of ``sys.argv`` are recorded under these names, beside the names of environment variables.
ARGV = "sys.argv"
_SCRIPT = f"{ARGV}[0]"
_WHOLE_ARGV = f"{ARGV}[:]"


def argv_variables(argv: list[str]) -> dict[str, str]:
    """Return what an import can learn from ``sys.argv``, in the form of environment variables.

    The names are those that ``record_environment_reads`` records.
    """
    slices = {ARGV: repr(argv[1:]), _SCRIPT: repr(argv[:1]), _WHOLE_ARGV: repr(argv)}
    membership_tests = {f"{word!r} in {ARGV}": "" for word in argv}
    return slices | membership_tests


def call_in_fork(function: Callable[[], T], crashed: str) -> T | str:
    """Call ``function`` in a fork and return its result, which must fit JSON.

    Return ``crashed`` if the function raises, the fork dies, or it takes over ``FORK_LIMIT_S``.
    """
    # Use a file: with a pipe, we would have to wait for any process that the fork leaves running.
    with _open_memory_file() as file:
        # The fork would inherit our buffered output, and could print it a second time.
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
    """Record which environment variables Python code looks up during the block.

    The yielded dict gets each variable's name, with the modules whose import has read it. Reads of
    ``sys.argv`` appear under the names of ``argv_variables``, without modules.
    """
    readers_by_name: dict[str, set[str]] = {}
    environ_class: Any = type(os.environ)
    original_getitem = environ_class.__getitem__
    copy_sites = set()

    def keys(environ: Any) -> KeysView[Any]:
        frame = sys._getframe(1)
        # dict(os.environ) gets the keys and all values in one instruction. Remember that
        # instruction, so that ``recording_getitem`` can tell a copy from a real read.
        copy_sites.add((frame.f_code, frame.f_lasti))
        return KeysView(environ)

    def recording_getitem(environ: object, name: str | bytes) -> object:
        frame = sys._getframe(1)
        # Copying all variables does not count as a read, because a copy is mostly for a subprocess.
        # ``os.environ.items()`` and ``values()`` look up each variable from their ``__iter__``.
        is_copying = (
            frame.f_code.co_name == "__iter__" or (frame.f_code, frame.f_lasti) in copy_sites
        )
        if not is_copying:
            # Attribute the read to the module that is being imported.
            while frame.f_code.co_name != "<module>" and frame.f_back:
                frame = frame.f_back
            readers_by_name.setdefault(os.fsdecode(name), set()).add(
                frame.f_globals.get("__name__", "")
            )
        return original_getitem(environ, name)

    class RecordingArgv(list[str]):
        def __getitem__(self, index: Any) -> Any:
            readers_by_name[_SCRIPT if index == 0 else ARGV] = set()
            return super().__getitem__(index)

        def __contains__(self, word: object) -> bool:
            readers_by_name[f"{word!r} in {ARGV}"] = set()
            return super().__contains__(word)

        def __iter__(self) -> Iterator[str]:
            readers_by_name[_WHOLE_ARGV] = set()
            return super().__iter__()

    # Put the recorders in place. ``replace`` sets attributes, and undoes that at the end of a
    # ``with`` block.
    VARIABLE_READS.replace(sys, argv=RecordingArgv(sys.argv))
    argv_reference = weakref.ref(sys.argv)
    try:
        with VARIABLE_READS.replace(environ_class, __getitem__=recording_getitem, keys=keys):
            yield readers_by_name
    finally:
        sys.argv = sys.argv.copy()  # a plain list again, with the import's changes
        # If the recording list is still alive, a module has kept it, and may read any argument.
        if argv_reference() is not None:
            readers_by_name[_WHOLE_ARGV] = set()


def find_classes() -> dict[int, type]:
    """Return all classes, by the id of the dict that has their attributes."""
    classes = (item for item in gc.get_objects() if issubclass(type(item), type))
    return {id(attributes): item for item in classes for attributes in gc.get_referents(vars(item))}


def find_path_holders(cwd: str, tmp: str) -> Iterator[tuple[object, list[Any]]]:
    """Yield each object in this process that refers to paths in ``cwd`` or ``tmp``, with them.

    A path is a PosixPath, or any string that contains one of the folders, such as a URL.
    """
    objects = gc.get_objects()
    queued_container_ids = set()
    path_objects = [item for item in objects if type(item) is PosixPath]
    # The caller replaces a PosixPath as a whole, so skip the strings inside it.
    skipped_ids = set(map(id, (*path_objects, *gc.get_referents(*path_objects))))
    # Asking each object for its references would be slow. So look for paths in a whole batch, and
    # find their holders only if there are any.
    while batch := objects[-_BATCH:]:
        del objects[-_BATCH:]
        path_ids = set()
        for item in gc.get_referents(*batch):
            kind = type(item)
            if kind is str or kind is PosixPath:
                text = str(item)
                if cwd in text or tmp in text:
                    path_ids.add(id(item))
            elif (
                (kind is tuple or kind is dict)
                and not gc.is_tracked(item)
                and id(item) not in queued_container_ids
            ):
                queued_container_ids.add(id(item))
                # The collector does not list containers that have only plain values, so queue them
                # here.
                objects.append(item)
        if not path_ids:
            continue
        for holder in batch:
            if id(holder) in skipped_ids:
                continue
            paths = [item for item in gc.get_referents(holder) if id(item) in path_ids]
            if paths:
                yield holder, paths
