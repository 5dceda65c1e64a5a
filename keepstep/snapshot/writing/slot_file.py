"""One slot as its rank sees it: memory that it reserves, maps and fills.

A draft is a snapshot that has its layout and its slot, but is not copied yet. A slot without a
file has the header NOTHING.
"""

from __future__ import annotations

import mmap
import os
import struct
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.protocol.node_files import open_owned_file
from keepstep.snapshot.slots import (
    AT_PINNED,
    AT_STATE,
    COMPLETE,
    HEADER,
    NOTHING,
    WRITING,
    SlotHeader,
    read_header,
)
from keepstep.snapshot.writing.device_to_host import PageLock, devices_of
from keepstep.snapshot.writing.host_copy import ArrayCopier
from keepstep.snapshot.writing.plan import SlotPlan
from keepstep.system.shared_memory import reserve_and_map
from keepstep.system.xxh3 import Xxh3

if TYPE_CHECKING:
    import torch


SPARE = 64 * 1024  # bytes; space for a growing description
_WORD = struct.Struct("<I")
_WORDS = struct.Struct("<II")  # state and pinned


class SlotFile:
    """A rank's handle on one slot, whose file may not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.memory: memoryview | None = None
        self.capacity = 0
        self.header = read_header(path) or NOTHING
        self._plan: SlotPlan | None = None
        self._copiers: tuple[ArrayCopier, ArrayCopier] | None = None
        self._page_lock: PageLock | None = None

    @property
    def exists(self) -> bool:
        return self.header is not NOTHING

    def refresh(self) -> None:
        """Update the header, because an agent may have changed it."""
        # If the slot is mapped, reread only its state and its pin, straight from memory.
        if self.memory is not None:
            state, pinned = _WORDS.unpack_from(self.memory, AT_STATE)
            if (state, pinned) != (self.header.state, self.header.pinned):
                self.header = replace(self.header, state=state, pinned=bool(pinned))
        elif self.exists:
            self.header = read_header(self.path) or NOTHING

    def reserve(self, size: int, plan: SlotPlan, devices: set[torch.device]) -> None:
        """Map at least ``size`` bytes with the layout ``plan``, for copies from ``devices``.

        Raises OSError if there is none.
        """
        if self.memory is None or self.capacity < size:
            self._map(size)
        assert self.memory is not None
        # A device can copy asynchronously only into page-locked memory.
        if devices and self._page_lock is None:
            self._page_lock = PageLock(self.memory, next(iter(devices)))
        if self._plan is not plan:
            # The slot gets a new layout, so readers must no longer use what it holds.
            _WORD.pack_into(self.memory, AT_STATE, WRITING)
            shared_size, own_size = plan.sizes
            self._copiers = (
                ArrayCopier(
                    self.memory,
                    HEADER,
                    shared_size,
                    plan.shared.specs,
                    plan.shared.layout,
                    plan.shared.frozen,
                ),
                ArrayCopier(
                    self.memory,
                    HEADER + shared_size,
                    own_size,
                    plan.own.specs,
                    plan.own.layout,
                    plan.own.frozen,
                ),
            )
            self._plan = plan

    def drop(self) -> None:
        self.path.unlink(missing_ok=True)
        self._page_lock = None
        self._plan = None
        self._copiers = None
        self.memory = None
        self.capacity = 0
        self.header = NOTHING

    def _map(self, size: int) -> None:
        """Map the file, after growing it to hold ``size`` bytes."""
        # Drop all that refers to the old mapping, so that it is released.
        self._page_lock = None
        self._plan = None
        self._copiers = None
        self.memory = None
        fd = open_owned_file(self.path, os.O_RDWR | os.O_CREAT)
        try:
            self.capacity = max(os.fstat(fd).st_size, padded_size(size))
            self.memory = reserve_and_map(fd, self.capacity)
        finally:
            os.close(fd)

    @property
    def copiers(self) -> tuple[ArrayCopier, ArrayCopier]:
        """The copiers of the shared and the own part, after ``reserve``."""
        assert self._copiers is not None
        return self._copiers

    @property
    def is_locked(self) -> bool:
        return self._page_lock is not None and self._page_lock.is_locked

    def begin(self, header: SlotHeader) -> None:
        """Give up what the slot holds. ``fill`` and ``complete`` follow."""
        assert self.memory is not None
        self.header = replace(header, state=WRITING, pinned=False)
        _put_header(self.memory, self.header)

    def fill(self, arrays: Sequence[Sequence[Any]], texts: tuple[bytes, bytes]) -> None:
        """Copy and hash both parts.

        ``arrays`` and ``texts`` (the descriptions) each have the shared part first, then the own
        one. In the slot, each description follows the checksums of its part's arrays.
        """
        header = self.header
        plan = self._plan
        assert plan is not None
        shared_sums, own_sums = (
            copier.copy(part) for copier, part in zip(self.copiers, arrays, strict=True)
        )
        shared_text, own_text = texts
        # The own description lists the "frozen" arrays: large ones that do not change between
        # snapshots. Only the copy has shown which those are, so ``settle`` now corrects that list.
        own_text = plan.settle(own_text)
        _, shared_place = header.shared_sections()
        _, own_place = header.own_sections()
        shared_xxh3 = self._write_description(shared_place, shared_sums + shared_text)
        own_xxh3 = self._write_description(own_place, own_sums + own_text)
        self.header = replace(header, shared_xxh3=shared_xxh3, own_xxh3=own_xxh3)

    def _write_description(self, place: slice, description: bytes) -> int:
        """Write a part's description, and return the checksum of what the slot then holds."""
        assert self.memory is not None
        self.memory[place] = description
        return Xxh3(self.memory[place]).intdigest()

    def complete(self, pinned: bool) -> None:
        """Write the final header, and only then mark the slot as COMPLETE."""
        assert self.memory is not None
        _put_header(self.memory, replace(self.header, pinned=pinned))
        _WORD.pack_into(self.memory, AT_STATE, COMPLETE)
        self.header = replace(self.header, state=COMPLETE, pinned=pinned)

    def pin(self) -> None:
        if self.memory is not None:
            _WORD.pack_into(self.memory, AT_PINNED, 1)


def padded_size(size: int) -> int:
    """Return ``size`` plus space for a growing description, rounded up to whole pages, in bytes."""
    pages = (size + SPARE + mmap.PAGESIZE - 1) // mmap.PAGESIZE
    return pages * mmap.PAGESIZE


def _put_header(memory: memoryview, header: SlotHeader) -> None:
    packed = header.pack()
    memory[: len(packed)] = packed


class SnapshotDraft:
    """A snapshot on its way into a slot.

    ``arrays`` are live, those of the shared part first.
    Nothing happens to the slot until ``open``, which any thread may call.
    """

    def __init__(
        self,
        slot: SlotFile,
        header: SlotHeader,
        plan: SlotPlan,
        arrays: list[Any],
        texts: tuple[bytes, bytes],
    ) -> None:
        self.slot = slot
        self.header = header
        self.arrays = arrays
        self._plan = plan
        # A slot has two parts: the state that ranks share, and this rank's own. These are the
        # serialized descriptions of both.
        self._texts = texts
        self.specs = plan.shared.specs + plan.own.specs
        self.devices = devices_of(arrays)

    def open(self) -> None:
        """Reserve the slot and mark it as WRITING. Raises OSError if shared memory is full."""
        self.slot.reserve(self.header.end, self._plan, self.devices)
        self.slot.begin(self.header)

    def pair_with_copiers(self, arrays: Sequence[Any]) -> list[tuple[Sequence[Any], ArrayCopier]]:
        """Split ``arrays`` into the shared and the own part, and return each with its copier."""
        shared_count = len(self._plan.shared.specs)
        shared_copier, own_copier = self.slot.copiers
        return [(arrays[:shared_count], shared_copier), (arrays[shared_count:], own_copier)]

    def fill(self, arrays: Sequence[Any]) -> None:
        self.slot.fill([part for part, _ in self.pair_with_copiers(arrays)], self._texts)

    def targets(self) -> list[Any]:
        """Return the place of each array in the slot; None for an empty one."""
        return [
            copier.targets.get(i)
            for specs, copier in self.pair_with_copiers(self.specs)
            for i in range(len(specs))
        ]
