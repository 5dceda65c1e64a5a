"""Watches what an import does to a launcher, or keeps it away from the launcher."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, KeysView
from typing import IO, Any, TypeVar

from keepstep.patches.python import VARIABLE_READS

T = TypeVar("T")
FORK_LIMIT_S = 300
# Reads of ``sys.argv`` are recorded under this name, beside the names of environment variables.
ARGV = "sys.argv"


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
    the program's arguments appear under the name ARGV, without modules.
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
            if index != 0:  # that is the script's name
                readers_by_name[ARGV] = set()
            return super().__getitem__(index)

    # Put the recorders in place. ``replace`` sets attributes, and undoes that at the end of a
    # ``with`` block.
    VARIABLE_READS.replace(sys, argv=RecordingArgv(sys.argv))
    try:
        with VARIABLE_READS.replace(environ_class, __getitem__=recording_getitem, keys=keys):
            yield readers_by_name
    finally:
        sys.argv = sys.argv.copy()  # a plain list again, with the import's changes
