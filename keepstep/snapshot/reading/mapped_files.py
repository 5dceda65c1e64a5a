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

from keepstep.snapshot.formats.layout import LARGE
from keepstep.snapshot.formats.slots import PACKED_HEADER, SlotHeader, parse_header, view_slot
from keepstep.state.saved_arrays import ArrayRange
from keepstep.state.tree import StateError, StateUnavailable
from keepstep.system.compat import call_after_fork

POPULATE_READ = 22  # for madvise, since Linux 5.14

_open_files: weakref.WeakSet[MappedFile] = weakref.WeakSet()


class MappedFile:
    """An open slot file from which saved arrays are read. The constructor raises OSError.

    ``places`` has the (start, size) in bytes of each array, by path. With None, the first read
    looks up those of the own part. The file must still have ``header`` after each read. It stays
    readable if it is removed or renamed.
    """

    def __init__(
        self, path: Path, places: Mapping[str, tuple[int, int]] | None, header: SlotHeader
    ) -> None:
        self._places = places
        self._name = path.name
        self._header = header
        self._fd = os.open(path, os.O_RDONLY)
        self.close = weakref.finalize(self, os.close, self._fd)
        # A fork, such as a loader's worker, closes these files so that it does not keep their
        # memory.
        _open_files.add(self)

    def mapped(self) -> mmap.mmap:
        """Map the file. The mapping ends with its last view. Raises OSError and ValueError."""
        # Private, and writable because torch warns otherwise.
        return mmap.mmap(self._fd, 0, access=mmap.ACCESS_COPY)

    def read(self, ranges: Sequence[ArrayRange]) -> Iterator[memoryview]:
        """Yield the bytes of each range.

        Raises StateUnavailable, even after the last range: only then do we check that the slot was
        not overwritten meanwhile.
        """
        try:
            memory = self.mapped()
            view = memoryview(memory)
            if self._places is None:
                self._places = self._locate_own_arrays(view)
        except (OSError, ValueError, StateError) as error:
            raise StateUnavailable(f"restore: cannot read {self._name}: {error}") from error
        for path, start, size in ranges:
            # A missing array gets the size -1, so that every range of it fails the check.
            array_start, array_size = self._places.get(path, (0, -1))
            if start + size > array_size:
                raise StateUnavailable(
                    f"restore: {self._name} has no bytes {start} to {start + size} of {path}"
                )
            offset = array_start + start
            if offset + size > len(view):
                raise StateUnavailable(f"restore: {self._name} was truncated while it was read")
            if size >= LARGE:  # map all its pages at once, which saves page faults
                page_offset = offset % mmap.PAGESIZE
                with contextlib.suppress(OSError):
                    memory.madvise(POPULATE_READ, offset - page_offset, size + page_offset)
            yield view[offset : offset + size]
        self._check_not_overwritten()

    def _locate_own_arrays(self, view: memoryview) -> dict[str, tuple[int, int]]:
        """Return the (start, size) in the file of each array of the own part."""
        image, _ = self._header.own_sections()
        places = view_slot(self._header, view).own.places
        return {path: (image.start + start, size) for path, (start, size) in places.items()}

    def _check_not_overwritten(self) -> None:
        before = self._header
        now = parse_header(os.pread(self._fd, PACKED_HEADER, 0))
        # An agent may pin or unpin the slot at any time.
        if now is None or replace(now, pinned=before.pinned) != before:
            raise StateUnavailable(
                f"restore: snapshot of rank {before.rank} at step {before.step} was overwritten "
                "while it was read"
            )


def _close_all() -> None:
    """Close all files in a fork, which must not keep their memory.

    A loader's workers may start during a restore.
    """
    for file in list(_open_files):
        file.close()


call_after_fork(_close_all)
