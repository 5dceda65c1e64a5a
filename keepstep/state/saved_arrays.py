"""Arrays that are not read yet, and how they get into a script's memory with one copy.

A ``SavedArray`` has no memory of its own, and the only way to its bytes is a copy. So no object of
a script can keep a view of a snapshot.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from keepstep.state.tree import MAPPINGS, SCALARS, LeafSpec, StateError, is_torch_tensor, numpy_type

CHUNK = 8 << 20  # bytes per range, unless one row has more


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
        """Whether ``target`` is an ordinary array of the same library and element type, with memory
        for each element.
        """
        if not is_torch_tensor(target):
            is_numpy = self.spec.kind == "numpy" and type(target) is getattr(
                sys.modules.get("numpy"), "ndarray", None
            )
            return is_numpy and target.flags.writeable and target.dtype == self.dtype
        torch = sys.modules["torch"]
        if (
            self.spec.kind != "torch"
            or type(target) not in (torch.Tensor, torch.nn.Parameter)
            or target.layout is not torch.strided
        ):
            return False
        return (
            target.dtype == self.dtype
            and all(target.stride())
            and not (target.is_meta or target.is_conj() or target.is_neg())
        )


class LazyList(Sequence[Any]):
    """A list in a tree that makes each item at its first use.

    ``load_tree`` turns it into a list.
    """


class _PendingRead(NamedTuple):
    array: SavedArray
    rows: ArrayRange
    within: tuple[slice, ...]  # of the other dimensions
    target: Any


class ReadBatch:
    """Collects copies, and makes them when its ``with`` block ends, with one request to each
    holder.

    Raises StateUnavailable.
    """

    def __init__(self) -> None:
        self._copies: dict[ArraySource, list[_PendingRead]] = defaultdict(list)

    def __enter__(self) -> ReadBatch:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        for holder, copies in self._copies.items() if failure is None else ():
            for copy, data in zip(copies, holder.read([copy.rows for copy in copies]), strict=True):
                _put(copy, data)

    def add(self, array: Any, target: Any, box: tuple[slice, ...] = ()) -> None:
        """Fill ``target`` with a box of ``array``, or with all of it.

        An array that is in memory is copied at once.
        """
        target = target.detach() if is_torch_tensor(target) else target
        if not isinstance(array, SavedArray):
            target[...] = array[box]
        elif not array.shape:
            self._copies[array.holder].append(
                _PendingRead(
                    array, ArrayRange(array.spec.path, 0, array.spec.size), (), target[None]
                )
            )
        elif math.prod(target.shape):
            rows = range(array.shape[0])[box[0] if box else slice(None)]
            row_size = array.spec.size // array.shape[0]
            step = max(1, CHUNK // row_size)
            for at in range(0, len(rows), step):
                wanted = ArrayRange(
                    array.spec.path, rows[at] * row_size, min(step, len(rows) - at) * row_size
                )
                self._copies[array.holder].append(
                    _PendingRead(array, wanted, box[1:], target[at : at + step])
                )

    def new(self, array: SavedArray, device: Any = "cpu") -> Any:
        """Return a new array that will get the bytes. Only a tensor goes to ``device``."""
        dtype = array.dtype
        if array.spec.kind == "torch":
            target = sys.modules["torch"].empty(array.shape, dtype=dtype, device=device)
        else:
            target = sys.modules["numpy"].empty(array.shape, dtype)
        self.add(array, target)
        return target


def _put(copy: _PendingRead, data: memoryview) -> None:
    array, _, within, target = copy
    shape = (-1, *array.shape[1:])
    box = (slice(None), *within)
    if array.spec.kind != "torch":
        target[...] = sys.modules["numpy"].frombuffer(data, array.dtype).reshape(shape)[box]
        return
    torch = sys.modules["torch"]
    source = torch.frombuffer(data, dtype=array.dtype).view(shape)[box]
    with torch.inference_mode(target.is_inference()):
        if target.is_cpu and target.element_size() == 1:  # torch cannot copy some of these types
            target, source = target.view(torch.uint8), source.view(torch.uint8)
        target.copy_(source)


def load_tree(tree: Any) -> Any:
    """Return the tree with new containers, and a new array on the CPU for each SavedArray.

    Raises StateUnavailable.
    """
    with ReadBatch() as reads:
        made = {array: reads.new(array) for array in iter_saved_arrays(tree)}
    return replace_arrays(
        tree,
        {array: new[()] if array.spec.kind == "scalar" else new for array, new in made.items()},
    )


def iter_saved_arrays(tree: Any) -> Iterator[SavedArray]:
    if isinstance(tree, SavedArray):
        yield tree
    elif isinstance(tree, dict | list | tuple | LazyList):
        items = tree.values() if isinstance(tree, dict) else tree
        for item in () if SCALARS.issuperset(map(type, items)) else items:
            yield from iter_saved_arrays(item)


def replace_arrays(tree: Any, arrays: dict[SavedArray, Any]) -> Any:
    """Return the tree with new containers, and with ``arrays`` in place of their keys."""
    kind = type(tree)
    if kind in MAPPINGS.values():
        return kind({key: replace_arrays(item, arrays) for key, item in tree.items()})
    if kind in (list, tuple):
        return kind(
            tree
            if SCALARS.issuperset(map(type, tree))
            else (replace_arrays(item, arrays) for item in tree)
        )
    if kind is SavedArray:
        return arrays.get(tree, tree)
    return [replace_arrays(item, arrays) for item in tree] if isinstance(tree, LazyList) else tree
