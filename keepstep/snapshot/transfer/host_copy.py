"""Copies arrays into mapped memory and computes their checksums on the way.

The checksums cover the bytes as read back from the target. Each block is hashed while it is still
in the CPU cache, so copying and hashing together take little longer than copying alone.

A large array that has never changed is compared with the target instead, and only blocks that
differ are written. On an accelerator, its fingerprint is compared. Both happen at every copy, and
both repair a damaged target.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import sys
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any

from keepstep.snapshot.formats.blocks import BLOCK, SUM, block_checksums
from keepstep.snapshot.formats.layout import LARGE, SafetensorsLayout
from keepstep.snapshot.transfer.fingerprint import fingerprint_tensors
from keepstep.snapshot.transfer.frozen_arrays import ArrayContent, FrozenArrayDetector
from keepstep.state.tree import LeafSpec, numpy_type

_LIBC = ctypes.cdll.msvcrt if hasattr(ctypes, "WinDLL") else ctypes.CDLL(None)
_memcmp = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(
    ("memcmp", _LIBC)
)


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
    path: str


class _ImageChecksums:
    """The checksums of an image that is filled from its start."""

    def __init__(self, image: memoryview) -> None:
        self._image = image
        self._done = 0
        self._sums = bytearray()

    def filled(self, end: int) -> None:
        end -= end % BLOCK
        if end > self._done:
            self._sums += block_checksums(self._image[self._done : end])
            self._done = end

    def result(self) -> bytes:
        return bytes(self._sums) + block_checksums(self._image[self._done :])


class ArrayCopier:
    """Writes a safetensors image of ``size`` bytes at offset ``base`` of ``memory``.

    ``copy`` takes arrays in the order of ``specs``.

    ``targets`` has the view that each array goes to, by index. Pass that view instead of an array
    that is already there. ``written`` counts the bytes of arrays that the last copy had to write.
    """

    def __init__(
        self,
        memory: mmap.mmap,
        base: int,
        size: int,
        specs: Sequence[LeafSpec],
        layout: SafetensorsLayout,
        frozen: FrozenArrayDetector,
    ) -> None:
        self._memory = memory
        self._frozen = frozen
        self._layout = layout
        self._view = memoryview(memory)[base : base + size]
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(memory, base))
        self.targets: dict[int, Any] = {}
        self._work = self._batches(base, specs, layout)
        self._large = [batch for batch in self._work if isinstance(batch, _LargeArray)]
        self._held: dict[int, ArrayContent] = {}  # what the last copy left in the image, by index
        self._fingerprints: dict[int, Hashable] = {}  # from ``missing``, for the next copy
        self._present: set[int] = set()  # likewise
        self.written = 0

    def _batches(
        self, base: int, specs: Sequence[LeafSpec], layout: SafetensorsLayout
    ) -> list[_SmallArrays | _LargeArray]:
        work: list[_SmallArrays | _LargeArray] = []
        for i in sorted(
            (i for i, s in enumerate(specs) if s.size), key=lambda i: layout.offsets[i]
        ):
            spec = specs[i]
            start = layout.offsets[i]
            end = start + spec.size
            view = self.targets[i] = (_torch_view if spec.kind == "torch" else _numpy_view)(
                self._memory, spec, base + start
            )
            if spec.size >= LARGE:
                work.append(_LargeArray(start, end, i, view, spec.path))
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

    def missing(self, arrays: Sequence[Any]) -> dict[int, Any]:
        """Return ``targets`` without the tensors on accelerators that the image holds already.

        Pass those to ``copy`` as they are. It reads frozen tensors on the current stream, and then
        waits for it.
        """
        frozen = [
            batch
            for batch in self._large
            if batch.path in self._frozen.paths and not getattr(arrays[batch.index], "is_cpu", True)
        ]
        found = self._fingerprints = (
            fingerprint_tensors({batch.index: arrays[batch.index] for batch in frozen})
            if frozen
            else {}
        )
        known = {
            batch.index: self._frozen.content_of(batch.path, found[batch.index])
            for batch in frozen
            if batch.index in found
        }
        self._present = {
            i
            for i, content in known.items()
            if content is not None and content == self._held.get(i)
        }
        return {i: view for i, view in self.targets.items() if i not in self._present}

    def copy(self, arrays: Sequence[Any]) -> bytes:
        """Copy the arrays. Return the checksums of the image's blocks.

        A tensor that is not ``missing`` may be a meta tensor. Then it raises OSError if the image's
        copy is damaged.
        """
        torch = sys.modules.get("torch")
        present = {i for i in self._present if not arrays[i].is_cpu}
        prints = self._fingerprints
        self._present = set()
        self._fingerprints = {}
        self.written = 0
        with torch.no_grad() if torch is not None else contextlib.nullcontext():
            sums, held = self._copy(arrays, present)
            damaged = {i for i in present if held[i] != self._held[i]}
            if damaged:
                self._held = {}  # if the repair fails, the next copy downloads them
                if any(arrays[i].is_meta for i in damaged):
                    raise OSError("a frozen tensor has changed in shared memory")
                sums, held = self._copy(
                    [
                        arrays[i] if i in damaged else self.targets.get(i)
                        for i in range(len(arrays))
                    ],
                    present - damaged,
                )
        self._held = held
        for batch in self._large:
            if batch.index in held:
                self._frozen.observe(batch.path, held[batch.index], prints.get(batch.index))
        return sums

    def _copy(
        self, arrays: Sequence[Any], present: set[int]
    ) -> tuple[bytes, dict[int, ArrayContent]]:
        """Return the checksums, and the contents of the arrays that may be frozen."""
        prefix = self._layout.prefix
        end = self._layout.size
        self._view[: len(prefix)] = prefix
        # Zero the padding, so that equal arrays give equal images.
        self._view[end:] = bytes(len(self._view) - end)
        sums = _ImageChecksums(self._view)
        for batch in self._work:
            if isinstance(batch, _SmallArrays):
                _copy_small(batch, arrays)
                self.written += batch.end - batch.start
            elif batch.index not in present:
                self._copy_large(batch, arrays[batch.index], sums)
            sums.filled(batch.end)
        done = sums.result()
        return done, {
            batch.index: self._content(batch, done)
            for batch in self._large
            if batch.path not in self._frozen.changing
        }

    def _content(self, batch: _LargeArray, sums: bytes) -> ArrayContent:
        """Take the checksums of the array's own blocks, and hash only its ends, which share blocks
        with other arrays.
        """
        first = min(batch.start + -batch.start % BLOCK, batch.end)
        last = max(batch.end - batch.end % BLOCK, first)
        ends = block_checksums(self._view[batch.start : first]) + block_checksums(
            self._view[last : batch.end]
        )
        return ArrayContent(
            (batch.start, batch.end), sums[first // BLOCK * SUM : last // BLOCK * SUM] + ends
        )

    def _copy_large(self, batch: _LargeArray, array: Any, sums: _ImageChecksums) -> None:
        source = None if array is batch.view else plain_address(array)
        if source is None and array is not batch.view:
            _assign(batch.view, array)
        compare = batch.path not in self._frozen.changing
        for block in range(batch.start - batch.start % BLOCK, batch.end, BLOCK):
            start = max(block, batch.start)
            end = min(block + BLOCK, batch.end)
            if source is None:
                self.written += end - start
            elif not compare or _memcmp(
                self._address + start, source + start - batch.start, end - start
            ):
                ctypes.memmove(self._address + start, source + start - batch.start, end - start)
                self.written += end - start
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


def plain_address(array: Any) -> int | None:
    """Return the address of the array's bytes if they are in host memory in storage order, else
    None.
    """
    if hasattr(array, "data_ptr"):
        plain = (
            array.is_cpu and array.is_contiguous() and not array.is_conj() and not array.is_neg()
        )
        return int(array.data_ptr()) if plain else None
    return int(array.__array_interface__["data"][0]) if array.flags.c_contiguous else None


def host_bytes(array: Any) -> Any:
    """Return the bytes at the ``plain_address`` as a buffer, or None.

    It does not keep the array alive. It runs no torch operation, which is slow in cold caches. And
    after ``tensor.numpy()``, torch could never resize that storage again.
    """
    address = plain_address(array)
    return (ctypes.c_char * array.nbytes).from_address(address) if address else None


def _torch_view(memory: mmap.mmap, spec: LeafSpec, offset: int) -> Any:
    import torch

    dtype = getattr(torch, spec.dtype)
    return torch.frombuffer(
        memory, dtype=dtype, count=spec.size // dtype.itemsize, offset=offset
    ).view(spec.shape)


def _numpy_view(memory: mmap.mmap, spec: LeafSpec, offset: int) -> Any:
    import numpy as np

    dtype = numpy_type(spec.dtype)
    return np.frombuffer(
        memory, dtype=dtype, count=spec.size // dtype.itemsize, offset=offset
    ).reshape(spec.shape)
