"""Creates and frees a large rank's third slot in a thread, because new pages take many times longer than a copy."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

from keepstep.snapshot.plan import Plan
from keepstep.snapshot.slot_file import SlotFile
from keepstep.snapshot.slots import NOTHING


class ThirdSlot:
    """Replaces items of ``slots``. While it ``is_busy`` with one, that one does not exist, and must not be used."""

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
            index, self._slots[index] = self._made.popitem()

    def create(self, size: int, plan: Plan, devices: set[Any]) -> None:
        """Without memory, the slot stays missing."""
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
        missing = self._slots[self._slots.index(slot)] = SlotFile(slot.path)
        missing.header = NOTHING
        self._start(slot.drop)

    def _start(self, work: Callable[[], None]) -> None:
        thread = threading.Thread(target=work, name="keepstep-slot", daemon=True)
        with contextlib.suppress(RuntimeError):  # no thread is left, so a snapshot creates the slot when it needs it
            thread.start()
            self._thread = thread
