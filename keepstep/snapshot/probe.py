"""Takes a few numbers from torch tensors, to tell later whether they or their copies still have the same values. It never waits."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from operator import mul
from typing import Any

SAMPLES = 8  # elements of each tensor
_INTEGERS = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}  # by bytes; NaN equals itself in these, and their sums are exact


class Probe:
    """Reads samples along the diagonal of each tensor. ``whole``: also the sum of all its elements, which takes a pass over its memory.

    A reading does not depend on a tensor's device or strides."""

    def __init__(self, tensors: Sequence[Any], whole: bool) -> None:
        self._whole = whole
        groups = defaultdict(list)
        for i, tensor in enumerate(tensors):
            if whole or tensor.dim():  # scalars are counters, which only an optimizer touches
                groups[tensor.device, tensor.dtype].append(i)
        self._groups = list(groups.values())

    def read(self, tensors: Sequence[Any]) -> list[Any]:
        """Return a reading: matrices of integers with one row per tensor. Call it under ``no_grad``."""
        torch, reading = sys.modules["torch"], []
        for indices in self._groups:
            group = [tensors[i] for i in indices]
            integer = getattr(torch, _INTEGERS[group[0].itemsize])
            rows = torch.cat([one.as_strided((SAMPLES,), _diagonal(one.shape, one.stride())) for one in group])
            rows = rows.view(integer).view(-1, SAMPLES)
            if self._whole:
                rows = torch.column_stack([rows, torch.stack([one.detach().view(integer).sum(dtype=integer) for one in group])])
            reading.append(rows)
        return reading

    def first_difference(self, before: Sequence[Any], after: Sequence[Any]) -> int | None:
        """Return the index of a tensor in which two readings on the host differ, or None."""
        for indices, old, new in zip(self._groups, before, after, strict=True):
            if not old.equal(new):
                return indices[int((old != new).any(1).nonzero()[0])]
        return None


@lru_cache(maxsize=4096)
def _diagonal(shape: tuple[int, ...], strides: tuple[int, ...]) -> tuple[int]:
    return (sum(map(mul, ((length - 1) // (SAMPLES - 1) for length in shape), strides)),)
