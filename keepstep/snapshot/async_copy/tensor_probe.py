"""Takes a few numbers from torch tensors, to tell later whether they or their copies still have the
same values.

It never waits.
"""

from __future__ import annotations

import copy
import ctypes
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from operator import mul
from typing import Any

from keepstep.snapshot.formats.slots import SLOTS

_Gathers = Sequence[Callable[[], Any] | None]
SAMPLES = 8  # elements of each tensor
# By bytes; NaN equals itself in these, and their sums are exact.
_INTEGERS = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}


class TensorProbe:
    """Reads samples along the diagonal of each tensor, and the sums of those at the indices
    ``summed``.

    A sum takes a pass over memory. A reading does not depend on a tensor's device or strides.
    """

    def __init__(self, tensors: Sequence[Any], summed: Sequence[int]) -> None:
        # Only an optimizer touches its counters.
        self._sampled = _groups(tensors, (i for i, one in enumerate(tensors) if one.dim()))
        self._summed = _groups(tensors, summed)
        self._gathers = self._plan_gathers(tensors)
        self._of_copies: dict[tuple[int, ...], _Gathers] = {}  # by the addresses of the copies

    def _plan_gathers(self, tensors: Sequence[Any]) -> _Gathers:
        return [_gather([tensors[i] for i in indices]) for indices in self._sampled]

    def with_all_summed(self, tensors: Sequence[Any]) -> TensorProbe:
        """Return a probe that also sums each of the same tensors."""
        probe = copy.copy(self)
        probe._summed = _groups(tensors, range(len(tensors)))
        return probe

    def read(self, tensors: Sequence[Any], unmoved: bool = False) -> list[Any]:
        """Return a reading: matrices of integers with one row per tensor.

        Call it under ``no_grad``.

        ``unmoved``: the tensors have the addresses and strides of the first ones. That is much
        faster.
        """
        return self._read(tensors, self._gathers if unmoved else [None] * len(self._sampled))

    def read_copies(self, copies: Sequence[Any]) -> list[Any]:
        """Like ``read``, for the contiguous copies in a slot.

        An operation for each would take the GIL from training as many times.
        """
        addresses = tuple(one.data_ptr() for one in copies)
        if addresses not in self._of_copies:
            if len(self._of_copies) == SLOTS:
                self._of_copies.clear()
            self._of_copies[addresses] = self._plan_gathers(copies)
        return self._read(copies, self._of_copies[addresses])

    def _read(self, tensors: Sequence[Any], gathers: _Gathers) -> list[Any]:
        sampled = zip(self._sampled, gathers, strict=True)
        samples = [
            gather() if gather else _samples([tensors[i] for i in indices])
            for indices, gather in sampled
        ]
        return samples + [_sums([tensors[i] for i in indices]) for indices in self._summed]

    def first_difference(self, before: Sequence[Any], after: Sequence[Any]) -> int | None:
        """Return the index of a tensor in which two readings on the host differ, or None."""
        for indices, old, new in zip(self._sampled + self._summed, before, after, strict=True):
            if not old.equal(new):
                return indices[int((old != new).any(1).nonzero()[0])]
        return None


def _groups(tensors: Sequence[Any], indices: Iterable[int]) -> list[list[int]]:
    groups = defaultdict(list)
    for i in indices:
        groups[tensors[i].device, tensors[i].dtype].append(i)
    return list(groups.values())


def _integer(group: Sequence[Any]) -> Any:
    return getattr(sys.modules["torch"], _INTEGERS[group[0].itemsize])


def _sums(group: Sequence[Any]) -> Any:
    integer = _integer(group)
    return (
        sys.modules["torch"]
        .stack([one.detach().view(integer).sum(dtype=integer) for one in group])
        .view(-1, 1)
    )


def _samples(group: Sequence[Any]) -> Any:
    rows = sys.modules["torch"].cat(
        [one.as_strided((SAMPLES,), (_diagonal(one.shape, one.stride()),)) for one in group]
    )
    return rows.view(_integer(group)).view(-1, SAMPLES)


def _gather(group: Sequence[Any]) -> Callable[[], Any] | None:
    """Return a function that takes the ``_samples`` of tensors in host memory in one operation.

    It keeps none of them alive.
    """
    import numpy as np

    torch = sys.modules["torch"]
    width = group[0].itemsize
    if not all(
        one.is_cpu and one.data_ptr() % width == 0 and not one.is_neg() and not one.is_conj()
        for one in group
    ):
        return None
    starts, steps = np.hsplit(
        np.array([(one.data_ptr() // width, _diagonal(one.shape, one.stride())) for one in group]),
        2,
    )
    first = int(starts.min())
    places = starts - first + steps * np.arange(SAMPLES)
    # Only ``places`` in it are ours.
    memory = (ctypes.c_char * ((int(places.max()) + 1) * width)).from_address(first * width)
    # Not a tensor, because a script's dispatch mode would crash if it read all of it.
    span = np.frombuffer(memory, dtype=_INTEGERS[width])
    return lambda: torch.from_numpy(span.take(places))


@lru_cache(maxsize=4096)
def _diagonal(shape: tuple[int, ...], strides: tuple[int, ...]) -> int:
    return sum(map(mul, ((length - 1) // (SAMPLES - 1) for length in shape), strides))
