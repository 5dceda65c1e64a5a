"""Maps files in shared memory without holding the GIL."""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref

from keepstep.system.compat import call_after_fork, leak

_MADV_POPULATE_WRITE = 23  # since Linux 5.14
# The kernel locks the address space during a call, which keeps other threads from mapping memory.
_PIECE_BYTES = 32 << 20
_libc = ctypes.CDLL(None)
_mappings: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()
# A fork may reuse the addresses of the mappings that it lacks, so it must never unmap them.
call_after_fork(lambda: leak(list(_mappings)))


def map_populated(fd: int, size: int) -> mmap.mmap:
    """Map ``size`` bytes of a file for writing, with all page tables in place. Raises OSError.

    ``MAP_POPULATE`` would hold the GIL before Python 3.12. On an older kernel, the first write to
    each page fills its table instead. A forked child, such as a data loader's worker, does not
    inherit the mapping, which would keep the memory in use after the file is deleted.
    """
    memory = mmap.mmap(fd, size, mmap.MAP_SHARED)
    _mappings.add(memory)
    memory.madvise(mmap.MADV_DONTFORK)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    for start in range(0, size, _PIECE_BYTES):
        length = ctypes.c_size_t(min(_PIECE_BYTES, size - start))
        _libc.madvise(ctypes.c_void_p(address + start), length, _MADV_POPULATE_WRITE)
    return memory


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory that no folder lists. Raises OSError."""
    if hasattr(os, "memfd_create"):  # some of conda's builds of Python lack it
        return os.memfd_create(name)
    return os.open("/dev/shm", os.O_TMPFILE | os.O_EXCL | os.O_RDWR, 0o600)
