"""Takes a few numbers from torch tensors, to tell later whether they or their copies still have the
same values.

It never waits.

A *gather* is a prepared function that takes the samples of a whole group of tensors in one
operation, from their addresses.
"""

from __future__ import annotations

import copy
import ctypes
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from operator import mul
from typing import TYPE_CHECKING, Any

from keepstep.protocol.node_files import SLOTS

if TYPE_CHECKING:
    import torch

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
