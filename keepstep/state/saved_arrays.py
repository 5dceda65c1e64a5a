"""Arrays that are not read yet, and how they get into a script's memory with one copy.

A ``SavedArray`` has no memory of its own, and the only way to its bytes is a copy. So no object of
a script can keep a view of a snapshot.
"""

from __future__ import annotations

import math
import os
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol, runtime_checkable

from keepstep.state.tree import MAPPINGS, SCALARS, LeafSpec, StateError, is_torch_tensor, numpy_type

CHUNK = 8 << 20  # bytes per range, unless one row has more
UPLOAD_THREADS = 12  # each reads a few GB per second


class ArrayRange(NamedTuple):
    """Bytes of the array at ``path``."""

    path: str
    start: int
    size: int


class ArraySource(Protocol):
    """Has the bytes of some arrays. Its methods raise StateUnavailable."""

    def read(self, ranges: Sequence[ArrayRange]) -> Iterator[memoryview]:
        """Yield the bytes of each range, valid until the next one.

        They count only once the iteration has ended.
        """


@runtime_checkable
class ArrayFile(Protocol):
    """An ArraySource that several threads may read at once."""

    def read_through(
        self, ranges: Sequence[ArrayRange], buffer: memoryview
    ) -> Iterator[memoryview]:
        """Like ``read``, but put the bytes of each range at the start of ``buffer``."""


@dataclass(frozen=True, slots=True, eq=False)
class SavedArray:
    """A saved array that has not been read yet."""

    spec: LeafSpec
    holder: ArraySource
    digest: int | None = None  # xxh3 of its bytes, if known

    @property
    def shape(self) -> tuple[int, ...]:
        return self.spec.shape

    @property
    def ndim(self) -> int:
        return len(self.spec.shape)

    @property
    def dtype(self) -> Any:
        try:
            if self.spec.kind != "torch":
                return numpy_type(self.spec.dtype)
            import torch

            return getattr(torch, self.spec.dtype)
        except AttributeError as error:
            raise StateError(
                f"{self.spec.path} has the unknown type {self.spec.dtype}. "
                "Use the libraries that saved it"
            ) from error

    def can_fill(self, target: Any) -> bool:
        """Whether we can read straight into ``target``, apart from its shape.

        It must be an ordinary array of the same library and dtype, with memory for each element.
        """
        if not is_torch_tensor(target):
            ndarray = getattr(sys.modules.get("numpy"), "ndarray", None)
            are_both_numpy = self.spec.kind == "numpy" and type(target) is ndarray
            return are_both_numpy and target.flags.writeable and target.dtype == self.dtype
        torch = sys.modules["torch"]
        if (
            self.spec.kind != "torch"
            or type(target) not in (torch.Tensor, torch.nn.Parameter)
            or target.layout is not torch.strided
        ):
            return False
        return (
            target.dtype == self.dtype
            and all(target.stride())  # an expanded tensor has a stride of 0
            and not (target.is_meta or target.is_conj() or target.is_neg())
        )


class LazyList(Sequence[Any]):
    """A list in a tree that makes each item at its first use.

    ``load_tree`` turns it into a list.
    """


class _PendingRead(NamedTuple):
    """A copy of some whole rows of a saved array, or of a part of each, into ``target``."""

    array: SavedArray
    rows: ArrayRange
    within: tuple[slice, ...]  # the wanted slices of the other dimensions
    target: Any

    @property
    def is_upload(self) -> bool:
        return not getattr(self.target, "is_cpu", True) and self.rows.size <= CHUNK


class ReadBatch:
    """Collects copies from saved arrays, and makes them when its ``with`` block ends.

    It sends one request to each holder. Raises StateUnavailable.
    """

    def __init__(self) -> None:
        self._reads_by_holder: dict[ArraySource, list[_PendingRead]] = defaultdict(list)

    def __enter__(self) -> ReadBatch:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        if failure is not None:
            return
        for holder, reads in self._reads_by_holder.items():
            uploads = [read for read in reads if read.is_upload]
            if isinstance(holder, ArrayFile) and sum(read.rows.size for read in uploads) > CHUNK:
                _upload_in_threads(holder, uploads)
                reads = [read for read in reads if not read.is_upload]
            _copy_into_targets(reads, holder.read([read.rows for read in reads]))

    def add(self, array: Any, target: Any, box: tuple[slice, ...] = ()) -> None:
        """Plan to fill ``target`` with ``array[box]``. An empty ``box`` means the whole array.

        An array that is already in memory is copied at once. An empty target needs no read.
        """
        target = target.detach() if is_torch_tensor(target) else target
        if not isinstance(array, SavedArray):
            target[...] = array[box]
        elif not box and 0 < array.spec.size <= CHUNK:
            everything = ArrayRange(array.spec.path, 0, array.spec.size)
            read = _PendingRead(array, everything, within=(), target=target)
            self._reads_by_holder[array.holder].append(read)
        elif math.prod(target.shape):
            self._add_in_chunks(array, target, box)

    def _add_in_chunks(self, array: SavedArray, target: Any, box: tuple[slice, ...]) -> None:
        """Plan to read the rows of the box, about CHUNK bytes at a time."""
        if not box and is_torch_tensor(target) and target.is_contiguous():  # its rows may be huge
            target = target.view(-1)
            array = replace(array, spec=replace(array.spec, shape=(math.prod(array.shape),)))
        row_slice = box[0] if box else slice(None)
        rows = range(array.shape[0])[row_slice]
        row_bytes = array.spec.size // array.shape[0]
        rows_per_chunk = max(1, CHUNK // row_bytes)
        for first in range(0, len(rows), rows_per_chunk):
            count = min(rows_per_chunk, len(rows) - first)
            chunk = ArrayRange(array.spec.path, rows[first] * row_bytes, count * row_bytes)
            target_rows = target[first : first + rows_per_chunk]
            read = _PendingRead(array, chunk, within=box[1:], target=target_rows)
            self._reads_by_holder[array.holder].append(read)

    def read_into_new(self, array: SavedArray, device: Any = "cpu") -> Any:
        """Return a new array that will get the bytes. Only a tensor goes to ``device``."""
        dtype = array.dtype
        if array.spec.kind == "torch":
            target = sys.modules["torch"].empty(array.shape, dtype=dtype, device=device)
        else:
            target = sys.modules["numpy"].empty(array.shape, dtype)
        self.add(array, target)
        return target


def _upload_in_threads(file: ArrayFile, reads: list[_PendingRead]) -> None:
    """Fill tensors on accelerators. Each thread reads into a page-locked buffer of its own.

    That is ten times as fast as uploads from a mapping, which the driver copies in one thread.
    """
    torch = sys.modules["torch"]
    thread_count = min(UPLOAD_THREADS, len(os.sched_getaffinity(0)))
    buffers = torch.empty(thread_count, CHUNK, dtype=torch.uint8, pin_memory=True).numpy()
    device_index = reads[0].target.device.index
    for device in {read.target.device for read in reads}:
        torch.accelerator.synchronize(device)  # the script's stream may still write the targets

    def upload_share(thread: int) -> None:
        torch.accelerator.set_device_index(device_index)  # a new thread would start GPU 0
        share = reads[thread::thread_count]
        ranges = [read.rows for read in share]
        _copy_into_targets(share, file.read_through(ranges, buffers[thread].data))

    with ThreadPoolExecutor(thread_count, "keepstep-upload") as threads:
        list(threads.map(upload_share, range(thread_count)))


def _copy_into_targets(reads: list[_PendingRead], chunks: Iterator[memoryview]) -> None:
    for read, data in zip(reads, chunks, strict=True):
        _copy_into_target(read, data)


def _copy_into_target(read: _PendingRead, data: memoryview) -> None:
    """Copy ``data``, the bytes of some whole rows of a saved array, into the read's target.

    The target may want only a part of each row: ``within`` has a slice for each further dimension.
    """
    array, _, within, target = read
    is_torch = array.spec.kind == "torch"
    library = sys.modules["torch" if is_torch else "numpy"]
    source = library.frombuffer(data, dtype=array.dtype)
    if within:
        source = source.reshape(-1, *array.shape[1:])[(slice(None), *within)]
    else:
        source = source.reshape(target.shape)
    if not is_torch:
        target[...] = source
        return
    # A tensor that was created in inference mode can be written only in that mode.
    with library.inference_mode() if target.is_inference() else nullcontext():
        if target.is_cpu and target.element_size() == 1:  # torch cannot copy some of these types
            target, source = target.view(library.uint8), source.view(library.uint8)
        target.copy_(source)


def load_tree(tree: Any) -> Any:
    """Return the tree with new containers, and a new array on the CPU for each SavedArray.

    Raises StateUnavailable.
    """
    with ReadBatch() as reads:
        loaded = {array: reads.read_into_new(array) for array in iter_saved_arrays(tree)}
    for array in loaded:
        if array.spec.kind == "scalar":
            loaded[array] = loaded[array][()]  # it was read as an array without dimensions
    return replace_arrays(tree, loaded)


def iter_saved_arrays(tree: Any) -> Iterator[SavedArray]:
    if isinstance(tree, SavedArray):
        yield tree
    elif isinstance(tree, dict | list | tuple | LazyList):
        items = tree.values() if isinstance(tree, dict) else tree
        if SCALARS.issuperset(map(type, items)):  # a shortcut for long lists of numbers
            return
        for item in items:
            yield from iter_saved_arrays(item)


def replace_arrays(tree: Any, arrays: dict[SavedArray, Any]) -> Any:
    """Return the tree with new containers. Each SavedArray in ``arrays`` gives way to its value."""
    kind = type(tree)
    if kind in MAPPINGS.values():
        return kind({key: replace_arrays(item, arrays) for key, item in tree.items()})
    if kind in (list, tuple):
        if SCALARS.issuperset(map(type, tree)):  # a shortcut for long lists of numbers
            return kind(tree)
        return kind(replace_arrays(item, arrays) for item in tree)
    if kind is SavedArray:
        return arrays.get(tree, tree)
    if isinstance(tree, LazyList):
        return [replace_arrays(item, arrays) for item in tree]
    return tree
