"""Copies the newest training state into shared memory, which outlives the process.

- A pinned slot is never overwritten, nor the newest complete one. For large states, ``slot_rule``
  says which slots stay instead. Only the final state of a stage outranks them: see
  ``force_free_slot``.
- A slot becomes COMPLETE only after its last byte.
- The ranks of a node divide the shared arrays among themselves, so that their slots of one step
  together hold one copy.
- Memory is reserved before use, so that a full /dev/shm raises OSError instead of causing SIGBUS.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.rank_config import RankPosition
from keepstep.protocol.round_files import RoundFiles, RoundVerdict
from keepstep.snapshot.formats.blocks import checksums_size
from keepstep.snapshot.formats.slots import (
    COMPLETE,
    HEADER,
    NOTHING,
    SLOTS,
    SlotHeader,
    discard_newer,
    invalidate_snapshot,
    read_frozen_paths,
    slot_path,
)
from keepstep.snapshot.transfer.device_to_host import copy_to_host
from keepstep.snapshot.transfer.frozen_arrays import FrozenArrayDetector
from keepstep.snapshot.writing import slot_rule
from keepstep.snapshot.writing.admission import count_fitting_slots
from keepstep.snapshot.writing.draft import SnapshotDraft
from keepstep.snapshot.writing.neighbor import MAX_BYTES, NeighborSender
from keepstep.snapshot.writing.plan import SlotPlan, plan_section
from keepstep.snapshot.writing.slot_file import SPARE, SlotFile, padded_size

ROUND_WAIT_S = 10.0  # for a slot, if a snapshot must be taken
ROUND_POLL_S = 0.002
FOLDER_WAIT_S = 10.0  # for the agent to replace a folder that a cleaner has removed
UNPIN_WAIT_S = 3.0  # for the coordinator to collect the verdicts on a resume
HELD_WAIT_S = 120.0  # for a checkpoint or a round, if the last snapshot needs its slot


@dataclass(frozen=True)
class WriteResult:
    """How a snapshot was written.

    ``cold``: memory had to be reserved or page-locked, so the duration is not typical.
    """

    pinned: bool
    cold: bool


def _find_owner(folder: Path) -> int | None:
    with contextlib.suppress(OSError):
        return folder.lstat().st_uid
    return None


class SnapshotWriter:
    """Writes the snapshots of one rank.

    ``restored`` is the newest step from before this generation; newer snapshots are discarded.
    """

    def __init__(
        self, shm: Path, place: RankPosition, restored: int, neighbor: PeerAddress | None = None
    ) -> None:
        discard_newer(shm, [place.rank], restored)
        self._place = place
        self._neighbor = None if neighbor is None else NeighborSender(neighbor)
        self._slots = [SlotFile(slot_path(shm, place.rank, i)) for i in range(SLOTS)]
        self._third = ThirdSlotAllocator(self._slots)
        self._devices: set[Any] | None = None  # of the newest snapshot, if that was large
        self._sequence = max(
            (slot.header.sequence for slot in self._slots if slot.header.valid), default=0
        )
        self._plan: SlotPlan | None = None
        self._frozen = FrozenArrayDetector(read_frozen_paths(shm, place.rank, restored))
        self.bytes_written = 0  # by the last snapshot; a slot keeps what has not changed
        self._shm = shm
        self._rounds = RoundFiles(shm)
        self._verdict: RoundVerdict | None = None  # stays valid if a cleaner removes its file
        self._owner = _find_owner(shm)
        self._folder_wait_s = FOLDER_WAIT_S
        self.shape_changes = 0  # number of times that the state's structure changed
        self.size = 0  # size in bytes of the last slot that was admitted
        self.limit = SLOTS  # number of slots that fit into memory
        self.newest = max(self.list_steps(), default=0)

    def verdict(self) -> RoundVerdict | None:
        """Return what the agents' rounds have settled, or None if this rank takes part in none."""
        verdict = self._rounds.verdict() or self._verdict
        self._verdict = verdict
        if (
            verdict is None
            and any(slot.header.large for slot in self._slots)
            and self._rounds.has_bell
        ):
            self._rounds.ring()
            return RoundVerdict()
        return verdict

    @property
    def has_removed_slots(self) -> bool:
        return any(slot.is_removed for slot in self._slots)

    def recreate_slots(self) -> None:
        """Bring back the slots that a cleaner has removed, with their steps and pins.

        Call it between snapshots.
        """
        if not (self.has_removed_slots and self._await_folder()):
            return
        # If the cleaner is still at work, the next step tries again.
        with contextlib.suppress(OSError):
            # If memory is short, the oldest frees some.
            for slot in sorted(self._slots, key=lambda slot: slot.header.sequence):
                if slot.is_removed:
                    slot.recreate()
            NodeFiles(self._shm).slots_replaced().touch()
        self.newest = max(self.list_steps(), default=0)
        if self.verdict() is not None:
            self._rounds.ring()

    def _await_folder(self) -> bool:
        """Return whether our folder exists.

        Another user may have taken its name. Only the first call waits in vain.
        """
        deadline = time.monotonic() + self._folder_wait_s
        while True:
            is_ours = _find_owner(self._shm) == self._owner
            if is_ours or time.monotonic() >= deadline:
                break
            time.sleep(ROUND_POLL_S)
        self._folder_wait_s = FOLDER_WAIT_S if is_ours else 0.0
        return is_ours

    def list_steps(self) -> list[int]:
        """Return the steps of the complete snapshots."""
        return [slot.header.step for slot in self._slots if slot.header.complete]

    def agreed_step(self) -> int | None:
        """Return the newest step of which this rank knows that all ranks have it, or 0.

        None without rounds.
        """
        verdict = self.verdict()
        if verdict is None:
            return None
        return verdict.agreed if verdict.agreed in self.list_steps() else 0

    def accepts_snapshot(self, step: int, pin: bool, is_last: bool = False) -> bool:
        """Whether a snapshot of ``step`` is of use and has a slot.

        A last snapshot, or a checkpoint's without memory for a third slot, may wait until a round
        has compared the ranks' steps.
        """
        verdict = self.verdict()
        if verdict is None or self.limit < 2:
            return self._choose(pin) is not None
        self._newest()
        may_wait = is_last or (pin and not self._pinned())
        if not may_wait:
            is_wanted = slot_rule.wants_snapshot(self._headers(), verdict, step)
            return is_wanted and self._choose(pin=False) is not None
        deadline = time.monotonic() + ROUND_WAIT_S
        while self._choose(pin) is None:
            if time.monotonic() >= deadline:
                return False
            time.sleep(ROUND_POLL_S)
        return True

    def write(self, step: int, shared: Any, own: Any, pin: bool) -> WriteResult | None:
        """Save the state of ``step`` now. See ``draft``."""
        draft = self.draft(step, shared, own, pin)
        return None if draft is None else self.copy(draft)

    def draft(
        self, step: int, shared: Any, own: Any, pin: bool, large: bool = False
    ) -> SnapshotDraft | None:
        """Lay out the state of ``step``, and choose its slot.

        ``shared`` is equal on all ranks, ``own`` belongs to this rank.

        ``pin`` protects the slot until an agent unpins it, but has no effect while another slot is
        pinned. Returns None if no slot is free (see ``limit``). Raises StateError for a value that
        cannot be saved, and OSError if shared memory is full.

        Until the draft is committed or given up, call only ``verdict``, ``copy`` and ``commit``.
        """
        plan, shared_leaves, own_leaves = self._read_state(shared, own)
        shared_arrays, shared_scalars = shared_leaves
        own_arrays, own_scalars = own_leaves
        arrays = [shared_arrays[i] for i in plan.shared.indices]
        arrays += [own_arrays[i] for i in plan.own.indices]
        texts = plan.describe(shared_scalars, own_scalars)
        shared_size, own_size = plan.sizes
        shared_text_size = checksums_size(shared_size) + len(texts[0])
        own_text_size = checksums_size(own_size) + len(texts[1])
        needed = padded_size(HEADER + shared_size + own_size + shared_text_size + own_text_size)
        if needed - SPARE > self.size:
            self._admit(needed)
        slot = self._choose(pin)
        if slot is not None and not slot.exists:  # other processes may have taken memory since
            self._admit(max(needed, self.size))
            slot = self._choose(pin)
        if slot is None:
            return None
        self._sequence += 1
        header = SlotHeader(
            state=COMPLETE,
            pinned=pin and not self._pinned(),
            rank=self._place.rank,
            world_size=self._place.world_size,
            step=step,
            generation=self._place.generation,
            sequence=self._sequence,
            shared_arrays=shared_size,
            own_arrays=own_size,
            shared_text=shared_text_size,
            own_text=own_text_size,
            shared_xxh3=0,
            own_xxh3=0,
        )
        is_too_large_to_send = self._neighbor is not None and header.own_bytes > MAX_BYTES
        large = large or is_too_large_to_send or self.verdict() is not None
        return SnapshotDraft(slot, replace(header, large=large), plan, arrays, texts)

    def copy(self, draft: SnapshotDraft) -> WriteResult:
        """Copy a draft now, and commit it. Raises OSError if shared memory is full."""
        draft.open()
        if draft.devices:
            draft.fill(copy_to_host(draft.parts(draft.arrays), draft.devices, draft.slot.is_locked))
        else:
            draft.fill(draft.arrays)
        self.commit(draft)
        return WriteResult(draft.header.pinned, draft.cold)

    def commit(self, draft: SnapshotDraft) -> None:
        """Make a filled slot COMPLETE, and announce it."""
        draft.slot.complete(draft.header.pinned)
        self._devices = draft.devices if draft.header.large else None
        if draft.header.large:
            self._rounds.ring()
        elif self._neighbor is not None:
            self._neighbor.send(draft.slot.own_message())
        self.newest = draft.header.step
        self.bytes_written = draft.written

    def _admit(self, size: int) -> None:
        """Check capacity before creating or growing a slot, and free slots that no longer fit."""
        self.size = size
        newest = self._newest()
        fitting = count_fitting_slots(self._shm, size, self._place.local_world_size)
        # However full memory gets, the rank can reuse its newest slot.
        can_reuse = newest is not None and padded_size(newest.header.end) >= size - SPARE
        fewest = 1 if can_reuse else 0
        self.limit = min(self.limit, max(fewest, fitting))
        existing = [slot for slot in self._slots if slot.exists]
        surplus = max(0, len(existing) - max(1, self.limit))
        for slot in self._spare()[:surplus]:
            slot.drop()

    def _spare(self) -> list[SlotFile]:
        """Return the existing slots that may be overwritten, best first."""
        newest = self._newest()
        verdict = self.verdict() if self.limit > 1 else None
        if verdict is not None:
            return [self._slots[i] for i in slot_rule.list_free_slots(self._headers(), verdict)]
        return self._unheld(newest)

    def _unheld(self, newest: SlotFile | None) -> list[SlotFile]:
        usable = [
            slot
            for slot in self._slots
            if slot.exists
            and slot is not newest
            and not (slot.header.complete and slot.header.pinned)
        ]
        return sorted(usable, key=lambda slot: (slot.header.complete, slot.header.sequence))

    def tend(self, pin_is_near: bool) -> None:
        """Give a large state a third slot from shortly before a checkpoint until that is written.

        Call it between snapshots.
        """
        if self._devices is None or self._plan is None or self.limit < 2 or self._third.is_busy:
            return
        self._newest()
        existing = sum(1 for slot in self._slots if slot.exists)
        if not (pin_is_near or self._pinned()):
            spare = self._spare() if existing == SLOTS else []
            if spare:
                self._third.free(spare[0])
        elif existing == SLOTS - 1:
            with contextlib.suppress(OSError):
                # Parity has its memory by now.
                fitting = count_fitting_slots(self._shm, self.size, self._place.local_world_size)
                self.limit = max(existing, fitting)
            if self.limit == SLOTS:
                self._third.create(self.size - SPARE, self._plan, self._devices)

    def close(self) -> None:
        """Wait until no thread works on a slot, so that another writer may follow."""
        self._third.wait()

    def readmit(self) -> None:
        """Make the next ``write`` look for free memory again."""
        self.size = 0
        self.limit = SLOTS

    def pin_newest(self) -> None:
        """Pin the newest complete slot, unless another one is pinned."""
        newest = self._newest()
        if newest is not None and not self._pinned():
            newest.pin()

    def await_slot(self, held_step: int) -> None:
        """Wait for the slot of ``held_step`` if no other one is free."""
        if 0 < self.limit < SLOTS and self._choose(pin=True) is None:
            self.await_unpin(held_step, HELD_WAIT_S)

    def force_free_slot(self) -> None:
        """Wait for a free slot.

        If none comes, give up the newest unpinned snapshot, or else the oldest pinned one.
        """
        deadline = time.monotonic() + HELD_WAIT_S
        while self._choose(pin=True) is None and time.monotonic() < deadline:
            time.sleep(ROUND_POLL_S)
        held = [slot.header for slot in self._slots if slot.header.complete]
        if held and self._choose(pin=True) is None:
            unpinned = [header.step for header in held if not header.pinned]
            step = max(unpinned) if unpinned else min(header.step for header in held)
            invalidate_snapshot(self._shm, self._place.rank, step)

    def await_unpin(self, step: int, limit_s: float = UNPIN_WAIT_S) -> None:
        """Wait while ``step`` is the only pinned one."""
        deadline = time.monotonic() + limit_s
        while self._newest() and time.monotonic() < deadline:
            pinned = [header for header in self._headers() if header.complete and header.pinned]
            if [header.step for header in pinned] != [step]:
                return
            time.sleep(ROUND_POLL_S)

    def _headers(self) -> list[SlotHeader]:
        return [slot.header for slot in self._slots]

    def _newest(self) -> SlotFile | None:
        """Refresh all headers, and return the newest complete slot."""
        for slot in self._slots:
            slot.refresh()
        return max(
            (slot for slot in self._slots if slot.header.complete),
            key=lambda slot: slot.header.sequence,
            default=None,
        )

    def _pinned(self) -> bool:
        return any(slot.header.complete and slot.header.pinned for slot in self._slots)

    def _choose(self, pin: bool) -> SlotFile | None:
        """Return the slot to overwrite.

        Only a checkpoint waits for a third slot that is being created.
        """
        is_busy = self._third.is_busy
        slot = self._best(pin)
        if not is_busy or slot is None or slot.exists:
            return slot
        if not pin:
            return None
        self._third.wait()
        return self._best(pin)

    def _best(self, pin: bool) -> SlotFile | None:
        """Return the best slot to overwrite or create, without waiting.

        Existing slots have warm memory, so a third one is created only for a pin.
        If only one fits, it is used for checkpoints.
        """
        if self.limit == 0:
            return None
        newest = self._newest()
        verdict = self.verdict() if self.limit > 1 else None
        if verdict is not None:
            index = slot_rule.choose_slot(self._headers(), verdict, self.limit, urgent=pin)
            return None if index is None else self._slots[index]
        usable = self._unheld(newest)
        if usable:
            return usable[0]
        missing = [slot for slot in self._slots if not slot.exists]
        if missing and SLOTS - len(missing) < self.limit:
            return missing[0]
        return newest if self.limit == 1 and pin and not self._pinned() else None

    def _read_state(
        self, shared: Any, own: Any
    ) -> tuple[SlotPlan, tuple[list[Any], list[Any]], tuple[list[Any], list[Any]]]:
        """Return the layout, then the (arrays, scalars) of the shared and of the own part."""
        if self._plan is not None:
            shared_leaves = self._plan.shared.read(shared)
            own_leaves = self._plan.own.read(own)
            if shared_leaves is not None and own_leaves is not None:
                return self._plan, shared_leaves, own_leaves
        place = self._place
        shared_part, shared_leaves = plan_section(
            shared, "shared", place.local_rank, place.local_world_size, self._frozen
        )
        own_part, own_leaves = plan_section(own, "own", part=0, parts=1, frozen=self._frozen)
        self._plan = SlotPlan(shared_part, own_part)
        self.shape_changes += 1
        return self._plan, shared_leaves, own_leaves


class ThirdSlotAllocator:
    """Creates and frees the third slot in a thread, and replaces items of ``slots``.

    While it ``is_busy`` with one, that one does not exist, and must not be used.
    """

    def __init__(self, slots: list[SlotFile]) -> None:
        self._slots = slots
        self._thread: threading.Thread | None = None
        self._made: dict[int, SlotFile] = {}

    @property
    def is_busy(self) -> bool:
        if self._thread is not None and not self._thread.is_alive():
            self.wait()
        return self._thread is not None

    def wait(self) -> None:
        if self._thread is not None:
            self._thread.join()
        self._thread = None
        while self._made:
            index, slot = self._made.popitem()
            self._slots[index] = slot

    def create(self, size: int, plan: SlotPlan, devices: set[Any]) -> None:
        """Start to create the missing slot. Without memory, it stays missing."""
        index = next(i for i, slot in enumerate(self._slots) if not slot.exists)
        slot = SlotFile(self._slots[index].path)

        def reserve() -> None:
            try:
                slot.reserve(size, plan, devices)
            except OSError:
                slot.drop()
            slot.refresh()
            self._made[index] = slot

        self._start(reserve)

    def free(self, slot: SlotFile) -> None:
        missing = SlotFile(slot.path)
        self._slots[self._slots.index(slot)] = missing
        missing.header = NOTHING
        self._start(slot.drop)

    def _start(self, work: Callable[[], None]) -> None:
        thread = threading.Thread(target=work, name="keepstep-slot", daemon=True)
        # If no thread is left, a snapshot creates the slot when it needs it.
        with contextlib.suppress(RuntimeError):
            thread.start()
            self._thread = thread
