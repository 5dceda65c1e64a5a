"""Reserves and maps files in shared memory without holding the GIL.

Large files get huge pages. With small ones, the kernel takes seconds to map and page-lock a state,
and again to end the process of a rank that has failed.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref

HUGE_PAGE_BYTES = 2 << 20
_MAP_FIXED = 0x10
_PROT_NONE = 0
_MADV_POPULATE_WRITE = 23  # since Linux 5.14
_MADV_COLLAPSE = 25  # since Linux 6.1; it works however the file system was mounted
# The kernel locks the address space during a call, which keeps other threads from mapping memory.
_PIECE_BYTES = 32 << 20
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_ssize_t


def reserve_and_map(fd: int, size: int) -> memoryview:
    """Grow a file to ``size`` bytes, and map it for writing, with all page tables in place.

    Raises OSError if the memory is full, where a write would cause SIGBUS. The mapping ends with
    its last view.
    """
    old_size = os.fstat(fd).st_size
    memory = _map_aligned(fd, size)
    address = ctypes.addressof(memory)
    try:
        os.ftruncate(fd, max(size, old_size))
        _use_huge_pages(address, size)
        os.posix_fallocate(fd, 0, size)
    except OSError:
        os.ftruncate(fd, old_size)
        raise
    for start in range(0, size, _PIECE_BYTES):
        _advise(address + start, min(_PIECE_BYTES, size - start), _MADV_POPULATE_WRITE)
    return memoryview(memory).cast("B")


def _map_aligned(fd: int, size: int) -> ctypes.Array[ctypes.c_char]:
    """Map a file at the start of a huge page, which Python's ``mmap`` cannot do."""
    span = size + HUGE_PAGE_BYTES
    base = _map(0, span, _PROT_NONE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1)
    address = base + -base % HUGE_PAGE_BYTES
    memory = (ctypes.c_char * size).from_address(address)
    weakref.finalize(memory, _unmap, base, span, os.getpid()).atexit = False
    _map(address, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | _MAP_FIXED, fd)
    # A fork, such as a data loader's worker, would keep the memory after the file is deleted.
    _advise(address, size, mmap.MADV_DONTFORK)
    return memory


def _use_huge_pages(address: int, size: int) -> None:
    """Give a mapping huge pages, as far as the kernel has any. Its bytes stay the same."""
    for page in range(address, address + size - HUGE_PAGE_BYTES + 1, HUGE_PAGE_BYTES):
        _advise(page, mmap.PAGESIZE, _MADV_POPULATE_WRITE)  # the kernel skips an empty range
        if not _advise(page, HUGE_PAGE_BYTES, _MADV_COLLAPSE):
            return


def _map(address: int, size: int, protection: int, flags: int, fd: int) -> int:
    where = ctypes.c_void_p(address), ctypes.c_size_t(size)
    mapped: int = _libc.mmap(*where, protection, flags, fd, ctypes.c_int64(0))
    if mapped == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return mapped


def _unmap(address: int, size: int, mapping_pid: int) -> None:
    if os.getpid() == mapping_pid:  # a fork lacks the mapping, and may have reused its addresses
        _libc.munmap(ctypes.c_void_p(address), ctypes.c_size_t(size))


def _advise(address: int, size: int, advice: int) -> bool:
    return not _libc.madvise(ctypes.c_void_p(address), ctypes.c_size_t(size), advice)


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory that no folder lists. Raises OSError."""
    if hasattr(os, "memfd_create"):  # some of conda's builds of Python lack it
        return os.memfd_create(name)
    return os.open("/dev/shm", os.O_TMPFILE | os.O_EXCL | os.O_RDWR, 0o600)
