"""A snapshot that has its layout and its slot, but is not copied yet."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from keepstep.snapshot.formats.slots import SlotHeader
from keepstep.snapshot.transfer.device_to_host import devices_of
from keepstep.snapshot.transfer.host_copy import ArrayCopier
from keepstep.snapshot.writing.plan import SlotPlan
from keepstep.snapshot.writing.slot_file import SlotFile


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
