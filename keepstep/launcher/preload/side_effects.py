"""Watches what an import does to a launcher, or keeps it away from the launcher."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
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
def record_environment_reads() -> Iterator[set[str]]:
    """Yield a set that gets the name of each variable that Python code looks up during the block.

    A read of the program's arguments appears as ARGV.
    """
    read_names: set[str] = set()
    environ_class: Any = type(os.environ)
    original_iter = environ_class.__iter__
    original_getitem = environ_class.__getitem__
    # A copy of all variables is mostly for a subprocess, so it does not count as a read. It looks
    # up the very objects that the iteration has created for the names.
    listed_names_by_id: dict[int, str | bytes] = {}

    def recording_iter(environ: object) -> Iterator[str | bytes]:
        for name in original_iter(environ):
            listed_names_by_id[id(name)] = name
            yield name

    def recording_getitem(environ: object, name: str | bytes) -> object:
        if id(name) not in listed_names_by_id:
            read_names.add(os.fsdecode(name))
        return original_getitem(environ, name)

    class RecordingArgv(list[str]):
        def __getitem__(self, index: Any) -> Any:
            if index != 0:  # that is the script's name
                read_names.add(ARGV)
            return super().__getitem__(index)

    # Put the recorders in place. ``replace`` sets attributes, and undoes that at the end of a
    # ``with`` block.
    VARIABLE_READS.replace(sys, argv=RecordingArgv(sys.argv))
    try:
        with VARIABLE_READS.replace(
            environ_class, __getitem__=recording_getitem, __iter__=recording_iter
        ):
            yield read_names
    finally:
        sys.argv = sys.argv.copy()  # a plain list again, with the import's changes
