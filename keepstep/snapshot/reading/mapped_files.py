"""Files of arrays in shared memory, as holders of saved arrays.

A file is mapped only during a read, and never written.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from keepstep.compat import call_after_fork
from keepstep.snapshot.formats.layout import LARGE
from keepstep.snapshot.formats.slots import PACKED_HEADER, SlotHeader, parse_header, view_slot
from keepstep.state.saved_arrays import ArrayRange
from keepstep.state.tree import StateError, StateUnavailable

POPULATE_READ = 22  # for madvise, since Linux 5.14

_open: weakref.WeakSet[MappedFile] = weakref.WeakSet()


class MappedFile:
    """An open slot file from which saved arrays are read. Raises OSError.

    ``places``: (start, size) in bytes by path. None: those of the own part, which the first read
    looks up. The file must still have ``header`` after each read. It stays readable if it is
    removed or renamed.
    """

    def __init__(
        self, path: Path, places: Mapping[str, tuple[int, int]] | None, header: SlotHeader
    ) -> None:
        self._places = places
        self._name = path.name
        self._header = header
        self._file = os.open(path, os.O_RDONLY)
        self.close = weakref.finalize(self, os.close, self._file)
        _open.add(self)

    def mapped(self) -> mmap.mmap:
        """Map the file. The mapping ends with its last view. Raises OSError and ValueError."""
        # Private, and writable because torch warns otherwise.
        return mmap.mmap(self._file, 0, access=mmap.ACCESS_COPY)

    def read(self, ranges: Sequence[ArrayRange]) -> Iterator[memoryview]:
        try:
            memory = self.mapped()
            view = memoryview(memory)
            if self._places is None:
                base = self._header.own_sections()[0].start
                places = view_slot(self._header, view).own.places
                self._places = {
                    name: (base + start, size) for name, (start, size) in places.items()
                }
        except (OSError, ValueError, StateError) as error:
            raise StateUnavailable(f"restore: cannot read {self._name}: {error}") from error
        for path, start, size in ranges:
            first, length = self._places.get(path, (0, -1))
            if start + size > length:
                raise StateUnavailable(
                    f"restore: {self._name} has no bytes {start} to {start + size} of {path}"
                )
            at = first + start
            if at + size > len(view):
                raise StateUnavailable(f"restore: {self._name} was truncated while it was read")
            if size >= LARGE:
                page_offset = at % mmap.PAGESIZE
                with contextlib.suppress(OSError):
                    memory.madvise(POPULATE_READ, at - page_offset, size + page_offset)
            yield view[at : at + size]
        before = self._header
        now = parse_header(os.pread(self._file, PACKED_HEADER, 0))
        if now is None or replace(now, pinned=before.pinned) != before:
            raise StateUnavailable(
                f"restore: snapshot of rank {before.rank} at step {before.step} was overwritten "
                "while it was read"
            )


def _close_all() -> None:
    """Close all files in a fork, which must not keep their memory.

    A loader's workers may start during a restore.
    """
    for file in list(_open):
        file.close()


call_after_fork(_close_all)
