"""Splits a snapshot's arrays into steady ones, which only an optimizer's update should change, and
the rest, which is cloned at once.

A thread copies the steady arrays while training goes on, so we must notice if they change. A
*version* is torch's count of a tensor's changes in place. A *reading* is a few sampled values of
each tensor, and also shows changes that torch does not count.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from operator import eq
from typing import TYPE_CHECKING, Any, NamedTuple

from keepstep.snapshot.async_copy.tensor_probe import TensorProbe
from keepstep.state.tree import LeafSpec

if TYPE_CHECKING:
    import torch

# How much we may clone. Clones take time, and memory on the device.
CLONED_SHARE = 1 / 8  # of the steady bytes
MIN_CLONED_BYTES = 1 << 20  # this much is always allowed
MAX_CLONED_BYTES = 256 << 20


class OptimizerTensors(NamedTuple):
    """The plain ``tensors`` that only an update should change, with their ``addresses``.

    The owner of each is the parameter or moment that it is, or that it is inside of.
    """

    owners: list[torch.Tensor]
    tensors: list[torch.Tensor]
    addresses: list[int]
    aliased: frozenset[int]  # addresses at which the script can write without a trace


class SteadySplit:
    """Says which ``arrays`` of a snapshot are steady, and how to probe them for changes.

    Steady tensors are those that only an optimizer's update should change. The split holds no
    tensor, so it can serve each snapshot that it ``fits``.
    """

    def __init__(
        self, arrays: Sequence[Any], specs: Sequence[LeafSpec], optimizer_tensors: OptimizerTensors
    ) -> None:
        # An array is steady if it lies at the address of one of the optimizer's tensors, which we
        # call "owned", and if we can watch it for changes.
        owned_index_by_address = {
            address: i for i, address in enumerate(optimizer_tensors.addresses)
        }
        # The probe reads elements of up to 8 bytes.
        can_be_probed = (
            i
            for i, spec in enumerate(specs)
            if spec.kind == "torch" and spec.size and spec.dtype != "complex128"
        )
        # The indices of the steady arrays. An inference tensor has no version to compare.
        self.indices = [
            i
            for i in can_be_probed
            if arrays[i].data_ptr() in owned_index_by_address and not arrays[i].is_inference()
        ]
        self.cloned_indices = sorted(set(range(len(specs))) - set(self.indices))

        # These lists have one item for each steady array.
        tensors = [arrays[i] for i in self.indices]
        self.paths = [specs[i].path for i in self.indices]
        self.addresses = [tensor.data_ptr() for tensor in tensors]
        self._strides = [tensor.stride() for tensor in tensors]
        self.indices_in_owned = [owned_index_by_address[address] for address in self.addresses]
        sizes = [specs[i].size for i in self.indices]

        self._sorted_addresses = sorted(self.addresses)
        self._made_for = specs, optimizer_tensors.addresses, optimizer_tensors.aliased
        self.largest_bytes = max(sizes, default=0)
        cloned_bytes = sum(spec.size for spec in specs) - sum(sizes)
        # Clones take time and device memory, so limit them to a share of the steady bytes.
        allowed_bytes = min(max(sum(sizes) * CLONED_SHARE, MIN_CLONED_BYTES), MAX_CLONED_BYTES)
        self.is_mostly_steady = bool(sizes) and cloned_bytes <= allowed_bytes
        # A write through an alias leaves the version alone, and sampled values could miss it. So
        # the probe sums all values of a tensor that has an alias.
        aliased = [
            i for i, address in enumerate(self.addresses) if address in optimizer_tensors.aliased
        ]
        self.probe = TensorProbe(tensors, summed=aliased)

    def fits(
        self, arrays: Sequence[Any], specs: Sequence[LeafSpec], optimizer_tensors: OptimizerTensors
    ) -> bool:
        """Whether this split can serve another snapshot: the same arrays, in the same memory.

        A split that would clone too many bytes (not ``is_mostly_steady``) is never reused.
        """
        if (
            not self.is_mostly_steady
            or (specs, optimizer_tensors.addresses, optimizer_tensors.aliased) != self._made_for
        ):
            return False
        return self.is_unmoved([arrays[i] for i in self.indices])

    def is_unmoved(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Whether ``tensors`` have the addresses and strides of the steady ones."""
        tensor_class = sys.modules["torch"].Tensor
        addresses = map(tensor_class.data_ptr, tensors)
        strides = map(tensor_class.stride, tensors)
        return all(map(eq, addresses, self.addresses)) and all(map(eq, strides, self._strides))

    def overlaps(self, start: int, end: int) -> bool:
        """Whether a steady tensor begins between these addresses.

        It must be fast, because fully_shard asks twice per parameter and step.
        """
        return bisect_left(self._sorted_addresses, start) < bisect_left(self._sorted_addresses, end)


class MutationGuard:
    """Notices if the steady ``tensors`` of one snapshot change. Create it under ``no_grad``.

    It notes their versions, and takes a ``reading`` of their values on the current stream. With
    ``whole``, the reading includes the sum of each tensor. It keeps no storage alive that the
    script has replaced.
    """

    def __init__(
        self,
        split: SteadySplit,
        arrays: Sequence[Any],
        optimizer_tensors: OptimizerTensors,
        whole: bool,
    ) -> None:
        self.split = split
        self.tensors = [arrays[i] for i in split.indices]
        # A tensor's owner is the parameter or optimizer state that contains it, such as the DTensor
        # around a shard. The owner has a version of its own, so we watch both versions.
        self._owners = [optimizer_tensors.owners[place] for place in split.indices_in_owned]
        self._versions = self._read_versions()
        self.probe = split.probe.with_all_summed(self.tensors) if whole else split.probe
        self.reading = self.probe.read(self.tensors, unmoved=True)

    def with_clones(self, arrays: Sequence[Any]) -> list[Any]:
        """Return ``arrays`` with a clone of each one that is not steady."""
        result = list(arrays)
        for i in self.split.cloned_indices:
            result[i] = arrays[i].clone() if hasattr(arrays[i], "clone") else arrays[i].copy()
        return result

    def counted_change(self, aliases: Sequence[torch.Tensor] | None = None) -> str | None:
        """Return the path of a tensor whose version or address has changed, or None.

        ``aliases`` are detached views of the tensors. If given, their addresses count instead.
        """
        addresses = [tensor.data_ptr() for tensor in aliases or self.tensors]
        versions = self._read_versions()
        if versions == self._versions and addresses == self.split.addresses:
            return None
        before = zip(self._versions, self.split.addresses, strict=True)
        now = zip(versions, addresses, strict=True)
        for path, old, new in zip(self.split.paths, before, now, strict=True):
            if old != new:
                return path
        return None

    def find_value_change(self, reading: Sequence[torch.Tensor]) -> str | None:
        """Return the path of a tensor whose values in ``reading`` differ from the first, or None.

        It waits for readings on a device.
        """
        index = self.probe.first_difference(
            [rows.cpu() for rows in self.reading], [rows.cpu() for rows in reading]
        )
        return None if index is None else self.split.paths[index]

    def find_any_change(self, streams: Sequence[torch.Stream]) -> str | None:
        """Return the path of a tensor that has changed in any way that we can see.

        It reads on ``streams``, and waits for them. Raises RuntimeError without memory or a thread.
        """
        # Use another thread. The caller may be in a forward pass, where tracers, autocast and
        # selective checkpointing would take our operations for its own.
        with ThreadPoolExecutor(1, "keepstep-probe") as thread:
            return thread.submit(self._find_change_on_streams, streams).result()

    def _find_change_on_streams(self, streams: Sequence[torch.Stream]) -> str | None:
        """Return the path of a tensor whose version, address or reading has changed, or None.

        This runs in a new thread, so it first makes ``streams`` that thread's current streams.
        """
        torch = sys.modules["torch"]
        for stream in streams:
            # Without this, a new thread would initialize GPU 0.
            torch.accelerator.set_device_index(stream.device.index)
            torch.accelerator.set_stream(stream)
        with torch.no_grad():
            return self.counted_change() or self.find_value_change(self.probe.read(self.tensors))

    def _read_versions(self) -> list[int]:
        return [
            tensor._version + owner._version
            for tensor, owner in zip(self.tensors, self._owners, strict=True)
        ]
