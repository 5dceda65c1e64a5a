"""Notices if tensors change while a thread copies them into a slot.

"Steady" tensors are those that only an optimizer's update should change, so a thread can copy them
until that update. All other arrays are cloned at once.

A "version" is torch's count of a tensor's changes in place. A "reading" is a few sampled values of
each tensor, and also shows changes that torch does not count. Taking one never waits.
"""

from __future__ import annotations

import copy
import ctypes
import sys
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from operator import eq, mul
from typing import TYPE_CHECKING, Any, NamedTuple

from keepstep.protocol.node_files import SLOTS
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


# For each group of tensors, a fast function that takes its samples, if there is one.
_Gathers = Sequence[Callable[[], Any] | None]
SAMPLES = 8  # elements of each tensor
# We read elements as integers of the same size: then NaN equals itself, and sums are exact.
_INTEGERS = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}


class TensorProbe:
    """Takes readings of tensors, which differ if their values have changed.

    A reading has samples along the diagonal of each tensor, and the sums of those at the indices
    ``summed``. A sum takes a pass over memory. A reading does not depend on a tensor's device or
    strides.
    """

    def __init__(self, tensors: Sequence[torch.Tensor], summed: Sequence[int]) -> None:
        # Leave out scalars: they are an optimizer's counters, which nothing else touches.
        sampled = (i for i, tensor in enumerate(tensors) if tensor.dim())
        self._sampled_groups = _group_indices(tensors, sampled)
        self._summed_groups = _group_indices(tensors, summed)
        self._gathers = self._plan_gathers(tensors)
        self._gathers_of_copies: dict[
            tuple[int, ...], _Gathers
        ] = {}  # by the addresses of the copies

    def _plan_gathers(self, tensors: Sequence[torch.Tensor]) -> _Gathers:
        return [_plan_gather([tensors[i] for i in indices]) for indices in self._sampled_groups]

    def with_all_summed(self, tensors: Sequence[torch.Tensor]) -> TensorProbe:
        """Return a probe that also sums each of the same tensors."""
        probe = copy.copy(self)
        probe._summed_groups = _group_indices(tensors, range(len(tensors)))
        return probe

    def read(self, tensors: Sequence[torch.Tensor], unmoved: bool = False) -> list[torch.Tensor]:
        """Return a reading: matrices of integers with one row per tensor.

        Call it under ``no_grad``.

        ``unmoved``: the tensors have the addresses and strides of the first ones. That is much
        faster.
        """
        gathers = self._gathers if unmoved else [None] * len(self._sampled_groups)
        return self._read(tensors, gathers)

    def read_copies(self, copies: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return a reading of the tensors' contiguous copies in a slot, a buffer for one snapshot.

        Gathers depend on addresses, so we plan and cache them for each slot. Without them, each
        tensor would need an operation of its own, and each operation takes the GIL from training.
        """
        addresses = tuple(tensor.data_ptr() for tensor in copies)
        if addresses not in self._gathers_of_copies:
            # A rank has only so many slots, so some of these addresses are out of date.
            if len(self._gathers_of_copies) == SLOTS:
                self._gathers_of_copies.clear()
            self._gathers_of_copies[addresses] = self._plan_gathers(copies)
        return self._read(copies, self._gathers_of_copies[addresses])

    def _read(self, tensors: Sequence[torch.Tensor], gathers: _Gathers) -> list[torch.Tensor]:
        """Return one matrix for each sampled group, then one for each summed group."""
        sampled = zip(self._sampled_groups, gathers, strict=True)
        samples = [
            gather() if gather else _read_samples([tensors[i] for i in indices])
            for indices, gather in sampled
        ]
        return samples + [
            _read_sums([tensors[i] for i in indices]) for indices in self._summed_groups
        ]

    def first_difference(
        self, before: Sequence[torch.Tensor], after: Sequence[torch.Tensor]
    ) -> int | None:
        """Return the index of a tensor in which two readings on the host differ, or None."""
        groups = self._sampled_groups + self._summed_groups
        for indices, old, new in zip(groups, before, after, strict=True):
            if not old.equal(new):
                changed_rows = (old != new).any(1).nonzero()  # a row stands for a tensor
                return indices[int(changed_rows[0])]
        return None


def _group_indices(tensors: Sequence[torch.Tensor], indices: Iterable[int]) -> list[list[int]]:
    """Group the indices by the device and dtype of their tensors, so each group can be stacked."""
    groups = defaultdict(list)
    for i in indices:
        groups[tensors[i].device, tensors[i].dtype].append(i)
    return list(groups.values())


def _integer_dtype(group: Sequence[torch.Tensor]) -> Any:
    """Return torch's integer dtype with the element size of these tensors."""
    return getattr(sys.modules["torch"], _INTEGERS[group[0].itemsize])


def _read_sums(group: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return a column with the sum of each tensor's elements, read as integers."""
    integer = _integer_dtype(group)
    sums = [tensor.detach().view(integer).sum(dtype=integer) for tensor in group]
    column: torch.Tensor = sys.modules["torch"].stack(sums).view(-1, 1)
    return column


def _read_samples(group: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return a matrix with SAMPLES elements from each tensor's diagonal, read as integers."""
    diagonals = [
        tensor.as_strided((SAMPLES,), (_diagonal_stride(tensor.shape, tensor.stride()),))
        for tensor in group
    ]
    samples: torch.Tensor = sys.modules["torch"].cat(diagonals)
    return samples.view(_integer_dtype(group)).view(-1, SAMPLES)


def _plan_gather(group: Sequence[torch.Tensor]) -> Callable[[], torch.Tensor] | None:
    """Return a function that does ``_read_samples(group)`` in one operation, by addresses.

    It keeps no tensor alive. Return None unless all have their plain values in host memory.
    """
    import numpy as np

    torch = sys.modules["torch"]
    itemsize = group[0].itemsize
    for tensor in group:
        is_addressable = tensor.is_cpu and tensor.data_ptr() % itemsize == 0
        if not is_addressable or tensor.is_neg() or tensor.is_conj():
            return None
    # See the memory as one array that spans all tensors. These positions count its elements.
    starts = np.array([[tensor.data_ptr() // itemsize] for tensor in group])
    strides = np.array([[_diagonal_stride(tensor.shape, tensor.stride())] for tensor in group])
    lowest = int(starts.min())
    positions = starts - lowest + strides * np.arange(SAMPLES)
    span_bytes = (int(positions.max()) + 1) * itemsize
    # The gaps between the tensors may not be mapped, so read only ``positions`` of this span.
    memory: Any = (ctypes.c_char * span_bytes).from_address(lowest * itemsize)
    # Use NumPy for the span. A script's dispatch mode would see a tensor, and crash if it read all
    # of it.
    span = np.frombuffer(memory, dtype=_INTEGERS[itemsize])
    return lambda: torch.from_numpy(span.take(positions))


@lru_cache(maxsize=4096)
def _diagonal_stride(shape: tuple[int, ...], strides: tuple[int, ...]) -> int:
    """Return the distance, in elements, that spreads SAMPLES evenly along a tensor's diagonal."""
    return sum(map(mul, ((length - 1) // (SAMPLES - 1) for length in shape), strides))
