"""Splits a snapshot's arrays into steady ones, which only an optimizer's update should change, and the rest, which is cloned at once."""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from keepstep.snapshot.probe import Probe
from keepstep.snapshot.tree import LeafSpec

CLONED_SHARE = 1 / 8  # of the steady bytes; clones take time, and memory on the device
CLONED_BYTES = (1 << 20, 256 << 20)  # always allowed, and never exceeded

Owned = Sequence[tuple[Any, Any]]  # (a parameter or a moment, a plain tensor inside it or else itself)


class Steady:
    """The steady ``tensors`` among ``arrays``, with their ``indices``, and what they were like at its creation.

    It keeps no storage alive that the script has replaced."""

    def __init__(self, arrays: Sequence[Any], specs: Sequence[LeafSpec], owned: Owned) -> None:
        owners = {plain.data_ptr(): owner for owner, plain in owned}
        addresses = {i: arrays[i].data_ptr() for i, spec in enumerate(specs) if spec.kind == "torch" and spec.size}
        self.indices = [i for i, address in addresses.items() if address in owners and specs[i].dtype != "complex128"]
        self.tensors = [arrays[i] for i in self.indices]
        self._specs = [specs[i] for i in self.indices]
        self._addresses = [addresses[i] for i in self.indices]
        self._ascending = sorted(self._addresses)
        self._owners = [owners[address] for address in self._addresses]  # a DTensor counts its changes apart from its shard's
        sizes = [spec.size for spec in self._specs]
        self.largest = max(sizes, default=0)  # bytes
        allowed = min(max(sum(sizes) * CLONED_SHARE, CLONED_BYTES[0]), CLONED_BYTES[1])
        self.is_most = bool(sizes) and sum(spec.size for spec in specs) - sum(sizes) <= allowed

    def note(self, whole: bool) -> None:
        """Note the versions, and take a ``reading`` on the current stream. See ``Probe`` for ``whole``."""
        self._versions = self._count()
        self.probe = Probe(self.tensors, whole)
        self.reading = self.probe.read(self.tensors)

    def with_clones(self, arrays: Sequence[Any]) -> list[Any]:
        """Return ``arrays`` with a clone of each one that is not steady."""
        steady = set(self.indices)
        return [one if i in steady else one.clone() if hasattr(one, "clone") else one.copy() for i, one in enumerate(arrays)]

    def overlaps(self, start: int, end: int) -> bool:
        """Whether a tensor begins between these addresses. fully_shard asks twice per parameter and step."""
        return bisect_left(self._ascending, start) < bisect_left(self._ascending, end)

    def counted_change(self, aliases: Sequence[Any] | None = None) -> str | None:
        """Return the path of a tensor that torch knows to be changed, or that is in other memory now or in ``aliases``."""
        addresses = [tensor.data_ptr() for tensor in aliases or self.tensors]
        found = zip(self._specs, self._versions, self._count(), self._addresses, addresses, strict=True)
        return next((spec.path for spec, version, count, before, now in found if version != count or before != now), None)

    def difference(self, reading: Sequence[Any]) -> str | None:
        """Return the path of a tensor whose values differ in ``reading``. It waits for readings on a device."""
        index = self.probe.first_difference([rows.cpu() for rows in self.reading], [rows.cpu() for rows in reading])
        return None if index is None else self._specs[index].path

    def change(self, streams: Sequence[Any]) -> str | None:
        """Return the path of a tensor that has changed in any way that we can see. It reads on ``streams``, and waits for them.

        Raises RuntimeError without memory or a thread."""
        # The caller may be in a forward pass, where tracers, autocast and selective checkpointing would take our operations for its own.
        with ThreadPoolExecutor(1, "keepstep-probe") as thread:
            return thread.submit(self._change, streams).result()

    def _change(self, streams: Sequence[Any]) -> str | None:
        torch = sys.modules["torch"]
        for stream in streams:
            torch.accelerator.set_device_index(stream.device.index)  # a new thread would start GPU 0
            torch.accelerator.set_stream(stream)
        with torch.no_grad():
            return self.counted_change() or self.difference(self.probe.read(self.tensors))

    def _count(self) -> list[int]:
        return [tensor._version + owner._version for tensor, owner in zip(self.tensors, self._owners, strict=True)]
