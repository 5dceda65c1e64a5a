"""Copies arrays into mapped memory and computes their checksums on the way.

The checksums cover the bytes as read back from the target. Each block is hashed while it is still in the CPU cache, so copying and hashing
together take little longer than copying alone.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from keepstep.snapshot.blocks import BLOCK, block_sums
from keepstep.snapshot.layout import LARGE, Layout
from keepstep.snapshot.tree import LeafSpec, numpy_type


@dataclass
class _SmallArrays:
    """Small arrays stored side by side: their indices, and views of their target memory."""

    start: int
    end: int
    torch: tuple[list[int], list[Any]] = field(default_factory=lambda: ([], []))
    numpy: tuple[list[int], list[Any]] = field(default_factory=lambda: ([], []))


@dataclass(frozen=True)
class _LargeArray:
    start: int
    end: int
    index: int
    view: Any


class _Sums:
    """The checksums of an image that is filled from its start."""

    def __init__(self, image: memoryview) -> None:
        self._image, self._done, self._sums = image, 0, bytearray()

    def filled(self, end: int) -> None:
        end -= end % BLOCK
        if end > self._done:
            self._sums += block_sums(self._image[self._done : end])
            self._done = end

    def result(self) -> bytes:
        return bytes(self._sums) + block_sums(self._image[self._done :])


class Copier:
    """Writes a safetensors image of ``size`` bytes at offset ``base`` of ``memory``. ``copy`` takes arrays in the order of ``specs``.

    ``targets`` has the view that each array goes to, by index. Pass that view instead of an array that is already there."""

    def __init__(self, memory: mmap.mmap, base: int, size: int, specs: Sequence[LeafSpec], layout: Layout) -> None:
        self._memory = memory
        self._view = memoryview(memory)[base : base + size]
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(memory, base))
        self._view[: len(layout.prefix)] = layout.prefix
        self._view[layout.size :] = bytes(size - layout.size)  # zero the padding, so that equal arrays give equal images
        self.targets: dict[int, Any] = {}
        self._work = self._batches(base, specs, layout)

    def _batches(self, base: int, specs: Sequence[LeafSpec], layout: Layout) -> list[_SmallArrays | _LargeArray]:
        work: list[_SmallArrays | _LargeArray] = []
        for i in sorted((i for i, s in enumerate(specs) if s.size), key=lambda i: layout.offsets[i]):
            spec, start = specs[i], layout.offsets[i]
            end = start + spec.size
            view = self.targets[i] = (_torch_view if spec.kind == "torch" else _numpy_view)(self._memory, spec, base + start)
            if spec.size >= LARGE:
                work.append(_LargeArray(start, end, i, view))
                continue
            group = work[-1] if work else None
            if not isinstance(group, _SmallArrays) or end - group.start > BLOCK:
                group = _SmallArrays(start, end)
                work.append(group)
            group.end = end
            indices, views = group.torch if spec.kind == "torch" else group.numpy
            indices.append(i)
            views.append(view)
        return work

    def copy(self, arrays: Sequence[Any]) -> bytes:
        """Copy the arrays. Return the checksums of the image's blocks."""
        torch = sys.modules.get("torch")
        with torch.no_grad() if torch is not None else contextlib.nullcontext():
            return self._copy(arrays)

    def _copy(self, arrays: Sequence[Any]) -> bytes:
        sums = _Sums(self._view)
        for batch in self._work:
            if isinstance(batch, _LargeArray):
                self._copy_large(batch, arrays[batch.index], sums)
            else:
                _copy_small(batch, arrays)
                sums.filled(batch.end)
        return sums.result()

    def _copy_large(self, batch: _LargeArray, array: Any, sums: _Sums) -> None:
        source = None if array is batch.view else _plain_address(array)
        if source is None and array is not batch.view:
            _assign(batch.view, array)
        for block in range(batch.start - batch.start % BLOCK, batch.end, BLOCK):
            start, end = max(block, batch.start), min(block + BLOCK, batch.end)
            if source is not None:
                ctypes.memmove(self._address + start, source + start - batch.start, end - start)
            sums.filled(end)


def _copy_small(group: _SmallArrays, arrays: Sequence[Any]) -> None:
    indices, views = group.torch
    if indices:
        sys.modules["torch"]._foreach_copy_(views, [arrays[i] for i in indices])
    for i, view in zip(*group.numpy, strict=True):
        view[...] = arrays[i]


def _assign(view: Any, array: Any) -> None:
    if hasattr(view, "copy_"):
        view.copy_(array)
    else:
        view[...] = array


def _plain_address(array: Any) -> int | None:
    """Return the address of the array's bytes if they are in host memory in storage order, else None."""
    if hasattr(array, "data_ptr"):
        plain = array.device.type == "cpu" and array.is_contiguous() and not array.is_conj() and not array.is_neg()
        return int(array.data_ptr()) if plain else None
    return int(array.__array_interface__["data"][0]) if array.flags.c_contiguous else None


def _torch_view(memory: mmap.mmap, spec: LeafSpec, offset: int) -> Any:
    import torch

    dtype = getattr(torch, spec.dtype)
    return torch.frombuffer(memory, dtype=dtype, count=spec.size // dtype.itemsize, offset=offset).view(spec.shape)


def _numpy_view(memory: mmap.mmap, spec: LeafSpec, offset: int) -> Any:
    import numpy as np

    dtype = numpy_type(spec.dtype)
    return np.frombuffer(memory, dtype=dtype, count=spec.size // dtype.itemsize, offset=offset).reshape(spec.shape)
