"""Copies arrays into mapped memory and computes their checksums on the way.

The checksums cover the bytes as read back from the target. Each block is hashed while it is still
in the CPU cache, so copying and hashing together take little longer than copying alone.

A large array that has never changed is compared with the target instead, and only blocks that
differ are written. On an accelerator, its fingerprint is compared. Both happen at every copy, and
both repair a damaged target.

The *image* is the safetensors file in the mapped memory. A *frozen* array is a large one that has
never changed. A *fingerprint* is a checksum that is computed on the accelerator, and an array's
*content* is the checksums of its bytes in the image.
"""

from __future__ import annotations

import contextlib
import ctypes
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from keepstep.snapshot.layout import (
    BLOCK,
    CHECKSUM_BYTES,
    LARGE,
    SafetensorsLayout,
    block_checksums,
)
from keepstep.snapshot.writing.fingerprints import fingerprint_tensors
from keepstep.snapshot.writing.frozen_arrays import ArrayContent, FrozenArrayDetector
from keepstep.state.arrays import plain_address
from keepstep.state.tree import LeafSpec, numpy_type

if TYPE_CHECKING:
    import numpy as np
    import torch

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
    """An array that is copied alone: its bytes in the image, its index, and its target view."""

    start: int
    end: int
    index: int
    view: Any
    path: str


class _ImageChecksums:
    """The checksums of an image that is filled from its start."""

    def __init__(self, image: memoryview) -> None:
        self._image = image
        self._hashed_bytes = 0
        self._sums = bytearray()

    def hash_up_to(self, end: int) -> None:
        """Hash the whole blocks before byte ``end``, up to which the image is now filled."""
        end -= end % BLOCK
        if end > self._hashed_bytes:
            self._sums += block_checksums(self._image[self._hashed_bytes : end])
            self._hashed_bytes = end

    def result(self) -> bytes:
        return bytes(self._sums) + block_checksums(self._image[self._hashed_bytes :])


class ArrayCopier:
    """Writes a safetensors image of ``size`` bytes at offset ``base`` of ``memory``.

    ``copy`` takes arrays in the order of ``specs``.

    ``targets`` has the view that each array goes to, by index. Pass that view instead of an array
    that is already there.
    """

    def __init__(
        self,
        memory: memoryview,
        base: int,
        size: int,
        specs: Sequence[LeafSpec],
        layout: SafetensorsLayout,
        frozen: FrozenArrayDetector,
    ) -> None:
        self._memory = memory
        self._frozen = frozen
        self._layout = layout
        self._view = memory[base : base + size]
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(memory, base))
        self.targets: dict[int, Any] = {}
        self._batches = self._plan_batches(base, specs, layout)
        self._large_arrays = [batch for batch in self._batches if isinstance(batch, _LargeArray)]
        self._image_contents: dict[
            int, ArrayContent
        ] = {}  # what the last copy left in the image, by index
        # ``find_missing`` sets these two for the next copy.
        self._fingerprints: dict[int, int] = {}
        self._already_in_image: set[int] = set()

    def _plan_batches(
        self, base: int, specs: Sequence[LeafSpec], layout: SafetensorsLayout
    ) -> list[_SmallArrays | _LargeArray]:
        """Fill ``targets``, and return the units of copying in the order of the image.

        A unit is one large array, or up to a block of small neighbors.
        """
        batches: list[_SmallArrays | _LargeArray] = []
        nonempty = (i for i, spec in enumerate(specs) if spec.size)
        for index in sorted(nonempty, key=lambda i: layout.offsets[i]):
            spec = specs[index]
            start = layout.offsets[index]
            end = start + spec.size
            make_view = _torch_view if spec.kind == "torch" else _numpy_view
            view = make_view(self._memory, spec, base + start)
            self.targets[index] = view
            if spec.size >= LARGE:
                batches.append(_LargeArray(start, end, index, view, spec.path))
                continue
            group = batches[-1] if batches else None
            if not isinstance(group, _SmallArrays) or end - group.start > BLOCK:
                group = _SmallArrays(start, end)
                batches.append(group)
            group.end = end
            indices, views = group.torch if spec.kind == "torch" else group.numpy
            indices.append(index)
            views.append(view)
        return batches

    def find_missing(self, arrays: Sequence[Any]) -> dict[int, Any]:
        """Return ``targets`` without the tensors on accelerators that the image holds already.

        Pass those to ``copy`` as they are. This reads frozen tensors on the current stream, and
        then waits for it.
        """
        frozen_on_device = [
            large
            for large in self._large_arrays
            if large.path in self._frozen.paths and not getattr(arrays[large.index], "is_cpu", True)
        ]
        tensors = {large.index: arrays[large.index] for large in frozen_on_device}
        self._fingerprints = fingerprint_tensors(tensors)
        self._already_in_image = set()
        for large in frozen_on_device:
            if large.index in self._fingerprints:
                # A known fingerprint tells us the tensor's content. The image holds the tensor if
                # the last copy has left that same content there.
                content = self._frozen.content_of(large.path, self._fingerprints[large.index])
                if content is not None and content == self._image_contents.get(large.index):
                    self._already_in_image.add(large.index)
        return {i: view for i, view in self.targets.items() if i not in self._already_in_image}

    def copy(self, arrays: Sequence[Any]) -> bytes:
        """Copy the arrays. Return the checksums of the image's blocks.

        The frozen tensors that ``find_missing`` has found in the image are skipped. If their bytes
        in the image turn out to be damaged, we copy them after all. A caller whose live tensor may
        have changed by now passes a meta tensor in its place. That has no data for a repair, so
        damage then raises OSError.
        """
        torch = sys.modules.get("torch")
        # Take the results of ``find_missing``, which are valid for only one copy. Its fingerprints
        # are those of tensors on accelerators, so an array on the host is never skipped.
        skipped = {i for i in self._already_in_image if not arrays[i].is_cpu}
        fingerprints = self._fingerprints
        self._already_in_image = set()
        self._fingerprints = {}
        with torch.no_grad() if torch is not None else contextlib.nullcontext():
            sums, contents = self._fill_image(arrays, skipped)
            # Hashing has shown whether the image still holds the skipped tensors.
            damaged = {i for i in skipped if contents[i] != self._image_contents[i]}
            if damaged:
                self._image_contents = {}  # if the repair fails, the next copy downloads them
                if any(arrays[i].is_meta for i in damaged):
                    raise OSError("a frozen tensor has changed in shared memory")
                # Copy only these again. The others are in their targets by now.
                repairs = [
                    arrays[i] if i in damaged else self.targets.get(i) for i in range(len(arrays))
                ]
                sums, contents = self._fill_image(repairs, skipped - damaged)
        self._image_contents = contents
        # From these contents, the detector learns which arrays are frozen.
        for large in self._large_arrays:
            if large.index in contents:
                self._frozen.observe(
                    large.path, contents[large.index], fingerprints.get(large.index)
                )
        return sums

    def _fill_image(
        self, arrays: Sequence[Any], skipped: set[int]
    ) -> tuple[bytes, dict[int, ArrayContent]]:
        """Write the image, except for the large arrays at the indices ``skipped``, and hash it.

        Return its checksums, and the contents of the arrays that may be frozen, by index.
        """
        prefix = self._layout.prefix
        end = self._layout.size
        self._view[: len(prefix)] = prefix
        # Zero the padding, so that equal arrays give equal images.
        self._view[end:] = bytes(len(self._view) - end)
        checksums = _ImageChecksums(self._view)
        for batch in self._batches:
            if isinstance(batch, _SmallArrays):
                _copy_small(batch, arrays)
            elif batch.index not in skipped:
                self._copy_large(batch, arrays[batch.index], checksums)
            checksums.hash_up_to(batch.end)
        sums = checksums.result()
        return sums, {
            batch.index: self._identify_content(batch, sums)
            for batch in self._large_arrays
            if batch.path not in self._frozen.changing
        }

    def _identify_content(self, large: _LargeArray, sums: bytes) -> ArrayContent:
        """Return checksums that stand for the bytes of one array in the image.

        Its whole blocks have theirs in ``sums``. We hash only its two ends, which share blocks with
        other arrays.
        """
        blocks_start = min(large.start + -large.start % BLOCK, large.end)  # rounded up
        blocks_end = max(large.end - large.end % BLOCK, blocks_start)  # rounded down
        middle = sums[blocks_start // BLOCK * CHECKSUM_BYTES : blocks_end // BLOCK * CHECKSUM_BYTES]
        head = block_checksums(self._view[large.start : blocks_start])
        tail = block_checksums(self._view[blocks_end : large.end])
        return ArrayContent((large.start, large.end), middle + head + tail)

    def _copy_large(self, large: _LargeArray, array: Any, checksums: _ImageChecksums) -> None:
        """Copy one array block by block, and hash each block while it is in the CPU's cache.

        If the array is its own target, a download has already put it there. If it is not contiguous
        on the host, its library copies it as a whole. In both cases, the loop only hashes. An array
        that may be frozen is compared first, and only the blocks that differ are written.
        """
        source_address = None  # it stays None if the array is in the image before the loop
        if array is not large.view:
            source_address = plain_address(array)
            if source_address is None:
                _assign(large.view, array)
        may_be_frozen = large.path not in self._frozen.changing
        for block in range(large.start - large.start % BLOCK, large.end, BLOCK):
            start = max(block, large.start)
            end = min(block + BLOCK, large.end)
            size = end - start
            if source_address is not None:
                target = self._address + start
                source = source_address + start - large.start
                is_unchanged = may_be_frozen and _memcmp(target, source, size) == 0
                if not is_unchanged:
                    ctypes.memmove(target, source, size)
            checksums.hash_up_to(end)


def _copy_small(group: _SmallArrays, arrays: Sequence[Any]) -> None:
    """Copy the group's members from ``arrays`` into their views of the image.

    The group has (indices in ``arrays``, target views) for each library. One call copies all torch
    tensors.
    """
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


def _torch_view(memory: memoryview, spec: LeafSpec, offset: int) -> torch.Tensor:
    import torch

    dtype = getattr(torch, spec.dtype)
    return torch.frombuffer(
        memory, dtype=dtype, count=spec.size // dtype.itemsize, offset=offset
    ).view(spec.shape)


def _numpy_view(memory: memoryview, spec: LeafSpec, offset: int) -> np.ndarray[Any, Any]:
    import numpy as np

    dtype = numpy_type(spec.dtype)
    return np.frombuffer(
        memory, dtype=dtype, count=spec.size // dtype.itemsize, offset=offset
    ).reshape(spec.shape)
