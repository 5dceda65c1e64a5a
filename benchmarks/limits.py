"""What this machine needs at least to copy and to send some bytes, in CPU seconds. The best of a few tries counts."""

from __future__ import annotations

import ctypes
import mmap
import os
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import IO

import numpy as np
import xxhash

TRIES = 5


@dataclass(frozen=True)
class Limits:
    """``copy_s``: into used pages. ``new_copy_s``: into new ones. ``transfer_s``: ``sendfile`` into a new file, both ends, and a hash."""

    copy_s: float
    new_copy_s: float
    transfer_s: float

    def __str__(self) -> str:
        return f"a plain copy {self.copy_s:.3f} s, into new pages {self.new_copy_s:.3f} s, sent and hashed {self.transfer_s:.3f} s"


def measure_limits(size: int) -> Limits:
    source = np.ones(size, np.uint8)
    with _shared(size) as (file, memory):
        used = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        return Limits(
            _cpu_s(lambda: ctypes.memmove(used, source.ctypes.data, size)), _new_copy_s(source), _cpu_s(lambda: _transfer(file, size))
        )


def _new_copy_s(source: np.ndarray) -> float:
    """Use ordinary pages, as a tensor does. NumPy would ask for huge ones."""
    targets: list[mmap.mmap] = []  # freeing them does not count

    def copy() -> None:
        targets.append(mmap.mmap(-1, source.size, mmap.MAP_PRIVATE))
        ctypes.memmove(ctypes.addressof(ctypes.c_char.from_buffer(targets[-1])), source.ctypes.data, source.size)

    return _cpu_s(copy)


def _transfer(file: IO[bytes], size: int) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as receiver,
        _shared(size) as (_, memory),
        ThreadPoolExecutor(1) as pool,
    ):
        pool.submit(sender.sendfile, file, 0, size)
        left = memoryview(memory)
        while left:
            left = left[receiver.recv_into(left, 0, socket.MSG_WAITALL) :]
        xxhash.xxh3_64_intdigest(memory)


@contextmanager
def _shared(size: int) -> Iterator[tuple[IO[bytes], mmap.mmap]]:
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        os.posix_fallocate(file.fileno(), 0, size)
        yield file, mmap.mmap(file.fileno(), size, mmap.MAP_SHARED | mmap.MAP_POPULATE)


def _cpu_s(work: Callable[[], object]) -> float:
    def once() -> float:
        began = time.process_time()
        work()
        return time.process_time() - began

    return min(once() for _ in range(TRIES))
