"""A standby: a fork that prepares its memory, and waits to become a rank of the next generation.

A fork shares all memory with its launcher. The first write to a page, or the first read of a
library page, costs a page fault and often a copy. These faults take more than half of a rank's time
to its first step. A standby has the same memory layout as a running rank, so it takes the faults
for that rank's pages in advance. This costs tens of MB of private memory, not a full copy.

It waits for the rank's first step. Before that, it would slow down the rank's start, and miss many
of its pages.

It runs no tensor operation, after which libraries refuse new thread counts. It holds no pages for
the state: that saved little time, and MADV_FREE would make used memory look available.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import resource
import select
import socket
import time
from collections.abc import Mapping
from pathlib import Path

from keepstep.protocol.messages import MESSAGE_BYTES, StartRank, decode_message
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.status_page import StatusPage
from keepstep.system.free_memory import free_memory

FIRST_STEP_S = 60.0  # some scripts report no steps
FIRST_STEP_POLL_MS = 500
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_PAGEMAP_ENTRY_BYTES = 8
# madvise(2) since Linux 5.14; older kernels refuse, and the faults come later.
_POPULATE_READ = 22
_POPULATE_WRITE = 23
# Private mappings, except the kernel's own such as [stack].
_MAPPING = re.compile(r"([0-9a-f]+)-([0-9a-f]+) ...p \S+ \S+ \d+ *([^\[].*)?$")
# Highest byte of an entry in /proc/<pid>/pagemap: 0x80 present, 0x20 file page, 0x01 mapped by this
# process only.
_READ_PAGES = re.compile(rb"[\xa0\xa1]+")
_WRITTEN_PAGES = re.compile(rb"\x81+")


def prefault_pages(rank: int) -> None:
    """Take the page faults for all pages that a rank has used so far.

    ``rank``: the pid of a fork of the same launcher.
    """
    madvise = ctypes.CDLL(None).madvise
    # The rank may have ended.
    with contextlib.suppress(OSError), open(f"/proc/{rank}/pagemap", "rb", buffering=0) as pagemap:
        for start, end in _list_private_mappings():
            pagemap.seek(start // _PAGE_BYTES * _PAGEMAP_ENTRY_BYTES)
            entries = pagemap.read((end - start) // _PAGE_BYTES * _PAGEMAP_ENTRY_BYTES)
            # The highest byte of each entry has the page's flags.
            page_flags = entries[_PAGEMAP_ENTRY_BYTES - 1 :: _PAGEMAP_ENTRY_BYTES]
            # Find each run of pages that the rank has read or written, and have the kernel fault in
            # the same addresses here.
            for pattern, advice in (
                (_READ_PAGES, _POPULATE_READ),
                (_WRITTEN_PAGES, _POPULATE_WRITE),
            ):
                for run in pattern.finditer(page_flags):
                    address = start + run.start() * _PAGE_BYTES
                    size = (run.end() - run.start()) * _PAGE_BYTES
                    madvise(ctypes.c_void_p(address), ctypes.c_size_t(size), advice)


def _list_private_mappings() -> list[tuple[int, int]]:
    """Return this process's private address ranges: libraries, heaps and malloc's mappings."""
    with open("/proc/self/maps") as file:
        matches = [_MAPPING.match(line) for line in file]
    return [(int(match[1], 16), int(match[2], 16)) for match in matches if match is not None]


def wait_for_order(
    socket_fd: int, shm: Path, ranks: Mapping[int, int]
) -> tuple[StartRank, int] | None:
    """Wait until the launcher orders this standby to become a rank. Prefault its pages meanwhile.

    Return the order and the descriptor of the log pipe, or None if the launcher no longer needs
    this standby. ``ranks`` maps the pid of each running rank to its number.
    """
    pid, rank = next(iter(ranks.items()))  # any running rank shows which pages a rank needs
    with socket.socket(fileno=socket_fd) as link:
        has_no_order_yet = _await_first_step(link, NodeFiles(shm).status_page(rank))
        # Each running rank has a standby, and the free memory must be enough for all of them.
        if has_no_order_yet and _has_free_memory(standbys=len(ranks)):
            prefault_pages(pid)
        data, fds, _, _ = socket.recv_fds(link, MESSAGE_BYTES, 1)
    return (decode_message(data, StartRank), fds[0]) if data else None


def _await_first_step(link: socket.socket, status_page: Path) -> bool:
    """Wait for a running rank's first step, at most FIRST_STEP_S, and return True.

    Return False at once if the launcher sends an order or closes ``link``.
    """
    orders = select.poll()
    orders.register(link, select.POLLIN)
    deadline = time.monotonic() + FIRST_STEP_S
    while not _has_stepped(status_page) and time.monotonic() < deadline:
        if orders.poll(FIRST_STEP_POLL_MS):
            return False
    return True


def _has_stepped(status_page: Path) -> bool:
    with (
        contextlib.suppress(OSError, ValueError),
        contextlib.closing(StatusPage.open(status_page)) as page,
    ):
        return page.step > 0
    return False


def _has_free_memory(standbys: int) -> bool:
    """Whether memory suffices even if each standby copies all that it shares with the launcher."""
    shared_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return free_memory() > standbys * shared_bytes
