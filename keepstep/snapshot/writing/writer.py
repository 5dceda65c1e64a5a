"""Copies the newest training state into shared memory, which outlives the process.

- A pinned slot is never overwritten, nor the newest complete one. For large states, ``slot_rule``
  says which slots stay instead. Only a rank's last snapshot outranks them.
- A slot becomes COMPLETE only after its last byte.
- The ranks of a node divide the shared arrays among themselves, so that their slots of one step
  together hold one copy.
- Memory is reserved before use, so that a full /dev/shm raises OSError instead of causing SIGBUS.

A snapshot counts as *large* if it was copied in the background, or if its job has several nodes. It
is *safe* only after a round of the agents. A *pin* keeps a snapshot until its checkpoint is
written.
"""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import ALL_SLOTS, DISK_SLOT, SLOTS, RoundFiles, RoundVerdict
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.layout import checksums_size
from keepstep.snapshot.slots import (
    COMPLETE,
    HEADER,
    SlotHeader,
    discard_newer,
    invalidate_snapshot,
    read_frozen_paths,
    slot_path,
)
from keepstep.snapshot.writing import slot_rule
from keepstep.snapshot.writing.admission import SPARE_COPY_BYTES, count_fitting_slots, fits_on_disk
from keepstep.snapshot.writing.device_to_host import copy_to_host
from keepstep.snapshot.writing.frozen_arrays import FrozenArrayDetector
from keepstep.snapshot.writing.plan import SlotPlan, plan_section
from keepstep.snapshot.writing.slot_file import SPARE, SlotFile, SnapshotDraft, padded_size

ROUND_WAIT_S = 10.0  # for a slot, if a snapshot must be taken
ROUND_POLL_S = 0.002
SLOT_WAIT_S = 120.0  # for a checkpoint, if the final snapshot needs the only slot
PIN_PATIENCE_S = 600.0  # without a snapshot, until a slow checkpoint is worth a third slot


class SnapshotWriter:
    """Writes the snapshots of one rank into its slots.

    ``restored`` is the newest step from before this generation; newer snapshots are discarded.
    ``slot_limit`` is the number of slots that fit, up to ``wanted_slots``. If none fits into
    memory, the only slot is on disk.
    """

    def __init__(
        self, shm: Path, position: RankPosition, restored: int, has_auto_interval: bool = False
    ) -> None:
        discard_newer(shm, [position.rank], restored)
        self._position = position
        self._spares_memory = has_auto_interval
        self._committed_at = time.monotonic()
        self._slots = [SlotFile(slot_path(shm, position.rank, i)) for i in ALL_SLOTS]
        self._sequence = max(
            (slot.header.sequence for slot in self._slots if slot.header.valid), default=0
        )
        self._plan: SlotPlan | None = None
        self._frozen = FrozenArrayDetector(read_frozen_paths(shm, position.rank, restored))
        self._shm = shm
        self._rounds = RoundFiles(shm)
        self.shape_changes = 0  # number of times that the state's structure changed
        self.size = 0  # size in bytes of the last slot that was admitted
        self.slot_limit = SLOTS
        self.is_on_disk = self._slots[DISK_SLOT].exists
        self.newest_step = max(self.list_steps(), default=0)

    @property
    def wanted_slots(self) -> int:
        """A third slot only lets snapshots go on while a checkpoint is written."""
        return SLOTS - 1 if self._spares_memory and self.size > SPARE_COPY_BYTES else SLOTS

    def has_pin(self) -> bool:
        """Return whether a snapshot still waits for its checkpoint."""
        self._refresh_headers()
        return self._has_pinned_slot()

    def read_round_verdict(self) -> RoundVerdict | None:
        """Return what the agents' rounds have settled, or None if this rank takes part in none."""
        verdict = self._rounds.verdict()
        # We hold a large snapshot, and the agent runs rounds: it has a bell, a pipe that wakes it.
        # So the first verdict is yet to come. Wake the agent, and act as if no step were safe.
        if (
            verdict is None
            and any(slot.header.large for slot in self._slots)
            and self._rounds.has_bell
        ):
            self._rounds.ring()
            return RoundVerdict()
        return verdict

    def list_steps(self) -> list[int]:
        """Return the steps of the complete snapshots."""
        return [slot.header.step for slot in self._slots if slot.header.complete]

    def agreed_step(self) -> int | None:
        """Return the newest step of which this rank knows that all ranks have it, or 0.

        None without rounds.
        """
        verdict = self.read_round_verdict()
        if verdict is None:
            return None
        return verdict.agreed if verdict.agreed in self.list_steps() else 0

    def accepts_snapshot(self, step: int, pin: bool, is_last: bool = False) -> bool:
        """Return whether to take a snapshot of ``step`` now.

        ``pin``: it is for a checkpoint. ``is_last``: it is the rank's last one.

        Without rounds, any free slot will do. With rounds, we skip an ordinary snapshot unless a
        round or a restart could use it, and a slot is free now. A last snapshot, or one for a
        checkpoint, is worth a wait: a slot becomes free once a round has compared the ranks' steps.
        """
        if not is_last:
            self._add_slot_if_blocked()
        if is_last and self.slot_limit > 1 and self._choose_slot(pin) is None and self.has_pin():
            # A write may take long, and its pinned snapshot can serve a restart meanwhile.
            self._give_up_unpinned()
        verdict = self.read_round_verdict()
        if verdict is None or self.slot_limit < 2:  # rounds need two slots
            return self._choose_slot(pin) is not None
        self._refresh_headers()
        # A rank has only one pin. While that is in use, ``pin`` has no effect.
        may_wait = is_last or (pin and not self._has_pinned_slot())
        if not may_wait:
            is_wanted = slot_rule.wants_snapshot(self._headers(), verdict, step)
            return is_wanted and self._choose_slot(pin=False) is not None
        deadline = time.monotonic() + ROUND_WAIT_S
        while self._choose_slot(pin) is None:
            if time.monotonic() >= deadline:
                return False
            time.sleep(ROUND_POLL_S)
        return True

    def _add_slot_if_blocked(self) -> None:
        """Allow the third slot, if it fits, once a pin has kept snapshots back for long."""
        is_late = time.monotonic() - self._committed_at > PIN_PATIENCE_S
        if (
            is_late
            and self.slot_limit == SLOTS - 1
            and self.has_pin()
            and self._choose_slot(pin=False) is None
            and count_fitting_slots(self._shm, self.size, self._position.local_world_size) == SLOTS
        ):
            self._spares_memory = False
            self.slot_limit = SLOTS

    def write(self, step: int, shared: Any, own: Any, pin: bool) -> SlotHeader | None:
        """Save the state of ``step`` now, and return its header. See ``draft``."""
        draft = self.draft(step, shared, own, pin)
        if draft:
            self.copy(draft)
        return draft.header if draft else None

    def draft(
        self, step: int, shared: Any, own: Any, pin: bool, large: bool = False
    ) -> SnapshotDraft | None:
        """Lay out the state of ``step``, and choose its slot.

        ``shared`` is equal on all ranks, ``own`` belongs to this rank. ``large`` makes the snapshot
        a large one, whatever its size.

        ``pin`` protects the slot until an agent unpins it, but has no effect while another slot is
        pinned. Returns None if no slot is free (see ``slot_limit``). Raises StateError for a value
        that cannot be saved, and OSError if shared memory is full.

        Until the draft is committed or given up, call only ``read_round_verdict``, ``copy`` and
        ``commit``.
        """
        plan, shared_leaves, own_leaves = self._read_state(shared, own)
        shared_arrays, shared_scalars = shared_leaves
        own_arrays, own_scalars = own_leaves
        # Take only this rank's portion of the shared arrays.
        arrays = [shared_arrays[i] for i in plan.shared.indices]
        arrays += [own_arrays[i] for i in plan.own.indices]
        texts = plan.describe(shared_scalars, own_scalars)
        shared_size, own_size = plan.sizes
        shared_text_size = checksums_size(shared_size) + len(texts[0])
        own_text_size = checksums_size(own_size) + len(texts[1])
        slot_bytes = padded_size(HEADER + shared_size + own_size + shared_text_size + own_text_size)
        # A slot has SPARE extra bytes, so a little growth needs no new check of the memory.
        if slot_bytes - SPARE > self.size:
            self._limit_slots_to_memory(slot_bytes)
        slot = self._choose_slot(pin)
        # Check again before we create a slot, because other processes may have taken memory since.
        # That may lower ``slot_limit``, so choose again too.
        if slot is not None and not slot.exists:
            self._limit_slots_to_memory(max(slot_bytes, self.size))
            slot = self._choose_slot(pin)
        if slot is None:
            return None
        self._sequence += 1
        header = SlotHeader(
            state=COMPLETE,
            pinned=pin and not self._has_pinned_slot(),
            rank=self._position.rank,
            world_size=self._position.world_size,
            step=step,
            generation=self._position.generation,
            sequence=self._sequence,
            shared_arrays=shared_size,
            own_arrays=own_size,
            shared_text=shared_text_size,
            own_text=own_text_size,
            # Both checksums are set when the slot is filled.
            shared_xxh3=0,
            own_xxh3=0,
        )
        # A job on several nodes has a verdict from its start, and others once any state is large.
        large = large or self.read_round_verdict() is not None
        return SnapshotDraft(slot, replace(header, large=large), plan, arrays, texts)

    def copy(self, draft: SnapshotDraft) -> None:
        """Copy a draft now, and commit it. Raises OSError if shared memory is full."""
        draft.open()
        # Tensors on accelerators go straight into the slot first. ``fill`` then does the rest.
        if draft.devices:
            draft.fill(
                copy_to_host(
                    draft.pair_with_copiers(draft.arrays), draft.devices, draft.slot.is_locked
                )
            )
        else:
            draft.fill(draft.arrays)
        self.commit(draft)

    def commit(self, draft: SnapshotDraft) -> None:
        """Make a filled slot COMPLETE, and announce it."""
        draft.slot.complete(draft.header.pinned)
        if draft.header.large:
            self._rounds.ring()  # wake the agent for a round
        self.newest_step = draft.header.step
        self._committed_at = time.monotonic()

    def _limit_slots_to_memory(self, size: int) -> None:
        """Lower ``slot_limit`` to the slots of ``size`` bytes that fit, and drop those beyond it.

        Call it before a slot is created or grows.
        """
        self.size = size
        newest = self._refresh_and_find_newest()
        fitting = count_fitting_slots(self._shm, size, self._position.local_world_size)
        # However full memory gets, the rank can overwrite its newest slot if that is big enough.
        # Then at least one slot fits.
        can_reuse = newest is not None and padded_size(newest.header.end) >= size - SPARE
        fewest = 1 if can_reuse else 0
        if not (fitting or can_reuse) and self.slot_limit and self._move_to_disk():
            fewest = 1
        self.slot_limit = min(self.slot_limit, self.wanted_slots, max(fewest, fitting))
        existing = [slot for slot in self._slots if slot.exists]
        surplus = max(0, len(existing) - max(1, self.slot_limit))
        for slot in self._list_free_slots()[:surplus]:
            slot.drop()

    def _move_to_disk(self) -> bool:
        """Replace the slots in memory with one on disk. Return False if that has no room."""
        self.is_on_disk = fits_on_disk(self._shm, self.size, self._position.local_world_size)
        for slot in self._slots[:DISK_SLOT]:
            if self.is_on_disk and slot.exists and not slot.header.pinned:
                slot.drop()
        return self.is_on_disk

    def _list_free_slots(self) -> list[SlotFile]:
        """Return the existing slots that may be overwritten, best first."""
        newest = self._refresh_and_find_newest()
        # Rounds need two slots, so with fewer we ignore their verdict.
        verdict = self.read_round_verdict() if self.slot_limit > 1 else None
        if verdict is not None:
            return [self._slots[i] for i in slot_rule.list_free_slots(self._headers(), verdict)]
        return self._list_free_without_rounds(newest)

    def _list_free_without_rounds(self, newest: SlotFile | None) -> list[SlotFile]:
        """Return the existing slots that are neither ``newest`` nor pinned, best first."""
        free = [
            slot
            for slot in self._slots
            if slot.exists
            and slot is not newest
            and not (slot.header.complete and slot.header.pinned)
        ]
        # Best is a slot without a complete snapshot, and then the one with the oldest.
        return sorted(free, key=lambda slot: (slot.header.complete, slot.header.sequence))

    def readmit(self) -> None:
        """Make the next ``draft`` look for free memory again."""
        self.size = 0
        self.slot_limit = SLOTS
        self.is_on_disk = self._slots[DISK_SLOT].exists

    def pin_newest(self) -> None:
        """Pin the newest complete slot, unless another one is pinned."""
        newest = self._refresh_and_find_newest()
        if newest is not None and not self._has_pinned_slot():
            newest.pin()

    def force_free_slot(self) -> None:
        """Wait for a free slot, and give up a snapshot if none comes.

        Call it only for the final state of a stage, which matters more than any of them.
        """
        deadline = time.monotonic() + SLOT_WAIT_S
        while self._choose_slot(pin=True) is None and time.monotonic() < deadline:
            time.sleep(ROUND_POLL_S)
        if self._choose_slot(pin=True) is None and not self._give_up_unpinned():
            invalidate_snapshot(self._shm, self._position.rank, min(self.list_steps(), default=0))

    def _give_up_unpinned(self) -> bool:
        """Invalidate the newest snapshot that is not pinned. Return False if there is none.

        With rounds, an older one may be the safe step, which all ranks have in common.
        """
        steps = [header.step for header in self._headers() if header.complete and not header.pinned]
        return invalidate_snapshot(self._shm, self._position.rank, max(steps, default=0))

    def _headers(self) -> list[SlotHeader]:
        return [slot.header for slot in self._slots]

    def _refresh_headers(self) -> None:
        for slot in self._slots:
            slot.refresh()

    def _refresh_and_find_newest(self) -> SlotFile | None:
        """Refresh all headers, and return the newest complete slot."""
        self._refresh_headers()
        return max(
            (slot for slot in self._slots if slot.header.complete),
            key=lambda slot: slot.header.sequence,
            default=None,
        )

    def _has_pinned_slot(self) -> bool:
        return any(slot.header.complete and slot.header.pinned for slot in self._slots)

    def _choose_slot(self, pin: bool) -> SlotFile | None:
        """Return the slot to overwrite or create, or None. ``pin``: it is for a checkpoint.

        With rounds, ``slot_rule`` decides. Otherwise we prefer an existing slot, because its memory
        is warm. So a third one is created only while a slot is pinned. If only one slot fits, we
        overwrite the only snapshot, and so do that only for a checkpoint.
        """
        if self.slot_limit == 0:
            return None
        newest = self._refresh_and_find_newest()
        verdict = self.read_round_verdict() if self.slot_limit > 1 else None
        if verdict is not None:
            index = slot_rule.choose_slot(self._headers(), verdict, self.slot_limit, urgent=pin)
            return None if index is None else self._slots[index]
        free = self._list_free_without_rounds(newest)
        if free:
            return free[0]
        missing = [slot for slot in self._slots if not slot.exists]
        if len(self._slots) - len(missing) < self.slot_limit:
            return missing[-1] if self.is_on_disk else missing[0]
        if self.slot_limit == 1 and pin and not self._has_pinned_slot():
            return newest
        return None

    def _read_state(
        self, shared: Any, own: Any
    ) -> tuple[SlotPlan, tuple[list[Any], list[Any]], tuple[list[Any], list[Any]]]:
        """Return the layout, then the (arrays, scalars) of the shared and of the own part.

        Planning is slow, so we keep the last plan as long as the state has the same structure.
        """
        if self._plan is not None:
            shared_leaves = self._plan.shared.read(shared)
            own_leaves = self._plan.own.read(own)
            if shared_leaves is not None and own_leaves is not None:
                return self._plan, shared_leaves, own_leaves
        position = self._position
        shared_part, shared_leaves = plan_section(
            shared, "shared", position.local_rank, position.local_world_size, self._frozen
        )
        own_part, own_leaves = plan_section(own, "own", part=0, parts=1, frozen=self._frozen)
        self._plan = SlotPlan(shared_part, own_part)
        self.shape_changes += 1
        return self._plan, shared_leaves, own_leaves
