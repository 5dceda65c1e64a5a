"""Splits a snapshot's arrays into steady ones, which only an optimizer's update should change, and
the rest, which is cloned at once.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from operator import eq
from typing import Any, NamedTuple

from keepstep.snapshot.async_copy.tensor_probe import TensorProbe
from keepstep.state.tree import LeafSpec

CLONED_SHARE = 1 / 8  # of the steady bytes; clones take time, and memory on the device
CLONED_BYTES = (1 << 20, 256 << 20)  # always allowed, and never exceeded


class OptimizerTensors(NamedTuple):
    """The plain ``tensors`` that only an update should change, with their ``addresses``.

    The owner of each is the parameter or moment that it is, or that it is inside of.
    """

    owners: list[Any]
    tensors: list[Any]
    addresses: list[int]
    aliased: frozenset[int]  # addresses at which the script can write without a trace


class SteadySplit:
    """Which ``arrays`` are steady, and how to read them. Those with an alias are summed.

    It holds no tensor, so it can serve each snapshot that it ``fits``."""

    def __init__(
        self, arrays: Sequence[Any], specs: Sequence[LeafSpec], owned: OptimizerTensors
    ) -> None:
        places = {address: place for place, address in enumerate(owned.addresses)}
        candidates = (
            i
            for i, spec in enumerate(specs)
            if spec.kind == "torch" and spec.size and spec.dtype != "complex128"
        )
        self.indices = [
            i for i in candidates if arrays[i].data_ptr() in places and not arrays[i].is_inference()
        ]
        self.others = sorted(set(range(len(specs))) - set(self.indices))
        tensors = [arrays[i] for i in self.indices]
        self.paths = [specs[i].path for i in self.indices]
        self.addresses = [tensor.data_ptr() for tensor in tensors]
        self._strides = [tensor.stride() for tensor in tensors]
        self.places = [places[address] for address in self.addresses]  # in ``owned``
        self._ascending = sorted(self.addresses)
        self._source = specs, owned.addresses, owned.aliased
        sizes = [specs[i].size for i in self.indices]
        self.largest = max(sizes, default=0)  # bytes
        allowed = min(max(sum(sizes) * CLONED_SHARE, CLONED_BYTES[0]), CLONED_BYTES[1])
        self.is_most = bool(sizes) and sum(spec.size for spec in specs) - sum(sizes) <= allowed
        self.probe = TensorProbe(
            tensors, [n for n, address in enumerate(self.addresses) if address in owned.aliased]
        )

    def fits(
        self, arrays: Sequence[Any], specs: Sequence[LeafSpec], owned: OptimizerTensors
    ) -> bool:
        if not self.is_most or (specs, owned.addresses, owned.aliased) != self._source:
            return False
        return self.is_unmoved([arrays[i] for i in self.indices])

    def is_unmoved(self, tensors: Sequence[Any]) -> bool:
        """Whether ``tensors`` have the addresses and strides of the steady ones."""
        kind = sys.modules["torch"].Tensor
        return all(map(eq, map(kind.data_ptr, tensors), self.addresses)) and all(
            map(eq, map(kind.stride, tensors), self._strides)
        )

    def overlaps(self, start: int, end: int) -> bool:
        """Whether a tensor begins between these addresses. fully_shard asks twice per parameter and
        step.
        """
        return bisect_left(self._ascending, start) < bisect_left(self._ascending, end)


class MutationGuard:
    """The steady ``tensors`` of one snapshot, with their versions and a ``reading`` on the current
    stream.

    Create it under ``no_grad``.

    ``whole``: sum all of them. It keeps no storage alive that the script has replaced.
    """

    def __init__(
        self, split: SteadySplit, arrays: Sequence[Any], owned: OptimizerTensors, whole: bool
    ) -> None:
        self.split = split
        self.tensors = [arrays[i] for i in split.indices]
        # A DTensor counts its changes apart from its shard's.
        self._owners = [owned.owners[place] for place in split.places]
        self._versions = self._count()
        self.probe = split.probe.with_all_summed(self.tensors) if whole else split.probe
        self.reading = self.probe.read(self.tensors, unmoved=True)

    def with_clones(self, arrays: Sequence[Any]) -> list[Any]:
        """Return ``arrays`` with a clone of each one that is not steady."""
        result = list(arrays)
        for i in self.split.others:
            result[i] = arrays[i].clone() if hasattr(arrays[i], "clone") else arrays[i].copy()
        return result

    def counted_change(self, aliases: Sequence[Any] | None = None) -> str | None:
        """Return the path of a tensor that torch knows to be changed, or that is in other memory
        now or in ``aliases``.
        """
        addresses = [tensor.data_ptr() for tensor in aliases or self.tensors]
        counts = self._count()
        if (counts, addresses) == (self._versions, self.split.addresses):
            return None
        found = zip(
            self.split.paths, self._versions, counts, self.split.addresses, addresses, strict=True
        )
        return next(
            (
                path
                for path, version, count, before, now in found
                if version != count or before != now
            ),
            None,
        )

    def difference(self, reading: Sequence[Any]) -> str | None:
        """Return the path of a tensor whose values differ in ``reading``.

        It waits for readings on a device.
        """
        index = self.probe.first_difference(
            [rows.cpu() for rows in self.reading], [rows.cpu() for rows in reading]
        )
        return None if index is None else self.split.paths[index]

    def change(self, streams: Sequence[Any]) -> str | None:
        """Return the path of a tensor that has changed in any way that we can see.

        It reads on ``streams``, and waits for them. Raises RuntimeError without memory or a thread.
        """
        # The caller may be in a forward pass, where tracers, autocast and selective checkpointing
        # would take our operations for its own.
        with ThreadPoolExecutor(1, "keepstep-probe") as thread:
            return thread.submit(self._change, streams).result()

    def _change(self, streams: Sequence[Any]) -> str | None:
        torch = sys.modules["torch"]
        for stream in streams:
            # A new thread would start GPU 0.
            torch.accelerator.set_device_index(stream.device.index)
            torch.accelerator.set_stream(stream)
        with torch.no_grad():
            return self.counted_change() or self.difference(self.probe.read(self.tensors))

    def _count(self) -> list[int]:
        return [
            tensor._version + owner._version
            for tensor, owner in zip(self.tensors, self._owners, strict=True)
        ]
