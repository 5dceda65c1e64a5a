"""Writes snapshots: it copies the newest training state into shared memory, which outlives the process.

- The newest complete slot and a pinned slot are never overwritten. A slot becomes COMPLETE only after its last byte.
- The ranks of a node divide the shared arrays among themselves, so that their slots of one step together hold one copy.
- Memory is reserved before use, so that a full /dev/shm raises OSError instead of causing SIGBUS.
"""

from __future__ import annotations

import json
import mmap
import os
import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from keepstep.snapshot.admission import slots_that_fit
from keepstep.snapshot.copying import Copier
from keepstep.snapshot.download import PageLock, devices_of, download
from keepstep.snapshot.layout import ALIGN, Layout, lay_out, partition, spec_json
from keepstep.snapshot.neighbor import MAX_BYTES, InboxAddress, Neighbor
from keepstep.snapshot.outline import Outline
from keepstep.snapshot.slots import (
    AT_PINNED,
    AT_STATE,
    COMPLETE,
    HEADER,
    NOTHING,
    PACKED_HEADER,
    SLOTS,
    WRITING,
    Header,
    discard_newer,
    read_header,
    slot_path,
)
from keepstep.snapshot.tree import LeafSpec, flatten, scalars_json, spec_of

_SPARE = 64 * 1024  # bytes; room for a growing description
_WORD = struct.Struct("<I")
_WORDS = struct.Struct("<II")  # state and pinned


@dataclass(frozen=True)
class RankPosition:
    rank: int
    world_size: int
    local_rank: int
    local_world_size: int
    generation: int


@dataclass(frozen=True)
class Written:
    """``cold`` means that memory had to be reserved or page-locked, so the duration is not typical."""

    pinned: bool
    cold: bool


@dataclass(frozen=True)
class _Part:
    """The layout of one part of a slot, valid while the state keeps its structure."""

    outline: Outline
    indices: tuple[int, ...]  # indices of the arrays that this rank writes
    specs: tuple[LeafSpec, ...]  # of these arrays
    layout: Layout
    text: str  # the description without scalars

    def describe(self, scalars: Sequence[Any]) -> bytes:
        return f'{self.text},"scalars":{scalars_json(scalars)}}}'.encode()


@dataclass(frozen=True)
class _Plan:
    shared: _Part
    own: _Part

    @property
    def sizes(self) -> tuple[int, int]:
        """The sizes in bytes of both images, padded so that the second one is aligned."""
        shared = self.shared.layout.size
        return shared + -shared % ALIGN, self.own.layout.size


class _Slot:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.memory: mmap.mmap | None = None
        self.capacity = 0
        self.header = read_header(path) or NOTHING
        self._plan: _Plan | None = None
        self._copiers: tuple[Copier, Copier] | None = None
        self._page_lock: PageLock | None = None

    @property
    def exists(self) -> bool:
        return self.header is not NOTHING

    def refresh(self) -> None:
        """Update the header, because an agent may have changed it."""
        if self.memory is not None:
            state, pinned = _WORDS.unpack_from(self.memory, AT_STATE)
            if (state, pinned) != (self.header.state, self.header.pinned):
                self.header = replace(self.header, state=state, pinned=bool(pinned))
        elif self.exists:
            self.header = read_header(self.path) or NOTHING

    def reserve(self, size: int, plan: _Plan, devices: set[Any]) -> bool:
        """Map at least ``size`` bytes with the layout ``plan``, for copies from ``devices``. Return True if that took or locked memory.

        Raises OSError if there is none."""
        cold = False
        if self.memory is None or self.capacity < size:
            cold = self._map(size)
        assert self.memory is not None
        if devices and self._page_lock is None:
            self._page_lock, cold = PageLock(self.memory, next(iter(devices))), True
        if self._plan is not plan:
            _WORD.pack_into(self.memory, AT_STATE, WRITING)
            shared, own = plan.sizes
            self._copiers = (
                Copier(self.memory, HEADER, shared, plan.shared.specs, plan.shared.layout),
                Copier(self.memory, HEADER + shared, own, plan.own.specs, plan.own.layout),
            )
            self._plan = plan
        return cold

    def drop(self) -> None:
        self.path.unlink(missing_ok=True)
        self._page_lock = None
        self._plan, self._copiers, self.memory, self.capacity, self.header = None, None, None, 0, NOTHING

    def _map(self, size: int) -> bool:
        self._page_lock, self._plan, self._copiers, self.memory = None, None, None, None  # releases the old mapping
        fd = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            before = os.fstat(fd).st_size
            self.capacity = max(before, _pages(size))
            if self.capacity > before:
                os.posix_fallocate(fd, 0, self.capacity)
            self.memory = mmap.mmap(fd, self.capacity)
        finally:
            os.close(fd)
        return self.capacity > before

    def fill(self, header: Header, arrays: Sequence[Sequence[Any]], texts: tuple[bytes, bytes], devices: set[Any]) -> None:
        memory, copiers = self.memory, self._copiers
        assert memory is not None
        assert copiers is not None
        _put_header(memory, replace(header, state=WRITING, pinned=False))
        if devices and self._page_lock:
            arrays = download(zip(arrays, (copier.targets for copier in copiers), strict=True), devices, self._page_lock.is_locked)
        sums = []
        for copier, part, text, (_, place) in zip(copiers, arrays, texts, (header.shared_sections(), header.own_sections()), strict=True):
            digest = copier.copy(part)
            memory[place] = text
            digest.update(memory[place])
            sums.append(digest.intdigest())
        done = replace(header, shared_xxh3=sums[0], own_xxh3=sums[1])
        _put_header(memory, replace(done, state=WRITING))
        _WORD.pack_into(memory, AT_STATE, COMPLETE)
        self.header = replace(done, state=COMPLETE)

    def own_message(self) -> bytes:
        """Return the header and the own part, for the neighbor."""
        assert self.memory is not None
        arrays, text = self.header.own_sections()
        return b"".join((self.memory[:PACKED_HEADER], self.memory[arrays], self.memory[text]))


class SnapshotWriter:
    """Writes the snapshots of one rank. ``restored`` is the step from which this generation starts; newer snapshots are discarded."""

    def __init__(self, shm: Path, place: RankPosition, restored: int, neighbor: InboxAddress | None = None) -> None:
        discard_newer(shm, [place.rank], restored)
        self._place = place
        self._neighbor = None if neighbor is None else Neighbor(neighbor)
        self._slots = [_Slot(slot_path(shm, place.rank, i)) for i in range(SLOTS)]
        self._sequence = max((slot.header.sequence for slot in self._slots if slot.header.sound), default=0)
        self._plan: _Plan | None = None
        self._shm = shm
        self.shape_changes = 0  # number of times that the state's structure changed
        self.size = 0  # size in bytes of the last slot that was admitted
        self.limit = SLOTS  # number of slots that fit into memory
        self.newest = max((s.header.step for s in self._slots if s.header.complete), default=0)

    def takes(self, pin: bool) -> bool:
        """Whether there is room for another snapshot now."""
        return self._choose(pin) is not None

    def write(self, step: int, shared: Any, own: Any, pin: bool) -> Written | None:
        """Save the state of ``step``. ``shared`` is equal on all ranks, ``own`` belongs to this rank.

        ``pin`` protects the slot until an agent unpins it, but has no effect while another slot is pinned. Returns None if no slot is free
        (see ``limit``). Raises StateError for a value that cannot be saved, and OSError if shared memory is full."""
        plan, (shared_arrays, shared_scalars), (own_arrays, own_scalars) = self._read_state(shared, own)
        arrays = [shared_arrays[i] for i in plan.shared.indices], own_arrays
        texts = plan.shared.describe(shared_scalars), plan.own.describe(own_scalars)
        needed = _pages(HEADER + sum(plan.sizes) + len(texts[0]) + len(texts[1]))
        if needed - _SPARE > self.size:
            self._admit(needed)
        slot = self._choose(pin)
        if slot is not None and not slot.exists:  # other processes may have taken memory since
            self._admit(max(needed, self.size))
            slot = self._choose(pin)
        if slot is None:
            return None
        self._sequence += 1
        pin = pin and not self._pinned()
        counts = (self._place.rank, self._place.world_size, step, self._place.generation, self._sequence)
        header = Header(COMPLETE, pin, *counts, *plan.sizes, len(texts[0]), len(texts[1]), 0, 0)
        devices = devices_of(arrays)
        cold = slot.reserve(header.end, plan, devices)
        slot.fill(header, arrays, texts, devices)
        if self._neighbor is not None and header.own_bytes <= MAX_BYTES:
            self._neighbor.send(slot.own_message())
        self.newest = step
        return Written(pin, cold)

    def _admit(self, size: int) -> None:
        """Check for room before creating or growing a slot, and free slots that no longer fit."""
        self.size = size
        newest = self._newest()
        has_one = newest is not None and _pages(newest.header.end) >= size - _SPARE  # however full memory gets, it can reuse that
        self.limit = min(self.limit, max(has_one, slots_that_fit(self._shm, size, self._place.local_world_size)))
        made = [s for s in self._slots if s.exists]
        spare = [s for s in made if s is not newest and not (s.header.complete and s.header.pinned)]
        for slot in spare[: max(0, len(made) - max(1, self.limit))]:
            slot.drop()

    def readmit(self) -> None:
        """Make the next ``write`` look for room again."""
        self.size, self.limit = 0, SLOTS

    def pin_newest(self) -> None:
        """Pin the newest complete slot, unless another one is pinned."""
        newest = self._newest()
        if newest is not None and newest.memory is not None and not self._pinned():
            _WORD.pack_into(newest.memory, AT_PINNED, 1)

    def _newest(self) -> _Slot | None:
        for slot in self._slots:
            slot.refresh()
        return max((s for s in self._slots if s.header.complete), key=lambda s: s.header.sequence, default=None)

    def _pinned(self) -> bool:
        return any(s.header.complete and s.header.pinned for s in self._slots)

    def _choose(self, pin: bool) -> _Slot | None:
        """Return the slot to overwrite: the oldest that is neither pinned nor the newest complete one. Existing slots have warm memory, so
        a third one is created only while one is pinned. If only one fits, it is used for checkpoints."""
        if self.limit == 0:
            return None
        newest = self._newest()
        usable = [s for s in self._slots if s.exists and s is not newest and not (s.header.complete and s.header.pinned)]
        if usable:
            return min(usable, key=lambda s: (s.header.complete, s.header.sequence))
        missing = [s for s in self._slots if not s.exists]
        if missing and SLOTS - len(missing) < self.limit:
            return missing[0]
        return newest if self.limit == 1 and pin and not self._pinned() else None

    def _read_state(self, shared: Any, own: Any) -> tuple[_Plan, tuple[list[Any], list[Any]], tuple[list[Any], list[Any]]]:
        """Return (layout, (arrays, scalars) of the shared part, (arrays, scalars) of the own part)."""
        if self._plan is not None:
            known, mine = self._plan.shared.outline.read(shared), self._plan.own.outline.read(own)
            if known is not None and mine is not None:
                return self._plan, known, mine
        place = self._place
        shared_part, known = _plan(shared, "shared", place.local_rank, place.local_world_size)
        own_part, mine = _plan(own, "own", 0, 1)
        self._plan = _Plan(shared_part, own_part)
        self.shape_changes += 1
        return self._plan, known, mine


def _plan(tree: Any, root: str, part: int, parts: int) -> tuple[_Part, tuple[list[Any], list[Any]]]:
    """Lay out a tree of which this rank writes one of ``parts`` parts. Return the layout, and its (arrays, scalars)."""
    scalars: list[Any] = []
    skeleton, leaves = flatten(tree, root, scalars)
    specs = [spec_of(path, leaf) for path, leaf in leaves]
    owner = partition({s.path: s.size for s in specs}, parts)
    indices = tuple(i for i, s in enumerate(specs) if owner[s.path] == part)
    chosen = tuple(specs[i] for i in indices)
    text = f'{{"skeleton":{json.dumps(skeleton)},"leaves":{json.dumps(spec_json(specs))}'
    arrays = [leaf for _, leaf in leaves]
    return _Part(Outline(skeleton, arrays), indices, chosen, lay_out(chosen), text), (arrays, scalars)


def nothing_shared() -> tuple[bytes, bytes]:
    """Return the arrays and the description of an empty shared part."""
    part, (_, scalars) = _plan({}, "shared", 0, 1)
    return part.layout.prefix + bytes(-part.layout.size % ALIGN), part.describe(scalars)


def _pages(size: int) -> int:
    """Return ``size`` plus room for a growing description, rounded up to whole pages, in bytes."""
    return -(-(size + _SPARE) // mmap.PAGESIZE) * mmap.PAGESIZE


def _put_header(memory: mmap.mmap, header: Header) -> None:
    packed = header.pack()
    memory[: len(packed)] = packed
