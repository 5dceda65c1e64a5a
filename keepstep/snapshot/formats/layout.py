"""Decides where arrays are placed in a safetensors file, and which rank stores which array. PURE.

Both depend only on the list of arrays, so all ranks get the same result.
"""

from __future__ import annotations

import heapq
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.state.tree import LeafSpec, StateError, safetensors_type

ALIGN = 64
LARGE = 64 * 1024  # bytes; larger arrays are copied one by one
MAX_PREFIX = 100_000_000


@dataclass(frozen=True)
class SafetensorsLayout:
    """Where the arrays lie in a safetensors file.

    ``prefix`` is the length word and JSON header.
    ``offsets`` (of each array) and ``size`` (of the file) are in bytes.
    """

    prefix: bytes
    offsets: tuple[int, ...]
    size: int


def plan_layout(
    specs: Sequence[LeafSpec], metadata: Mapping[str, str] | None = None
) -> SafetensorsLayout:
    """Lay out a safetensors file.

    Wide elements come first, so that every array is aligned. Within a width, small arrays come
    first. Large arrays are sorted by size. So frozen weights lie together, and share almost no
    block with the adapters that train beside them.
    """
    order = sorted(
        range(len(specs)), key=lambda i: (-_alignment(specs[i]), max(specs[i].size, LARGE - 1), i)
    )
    entries: dict[str, Any] = {"__metadata__": metadata} if metadata else {}
    starts = [0] * len(specs)
    at = 0
    for i in order:
        spec = specs[i]
        known = safetensors_type(spec)
        shape = list(spec.shape) if known else [spec.size]
        entries[spec.path] = {
            "dtype": known or "U8",
            "shape": shape,
            "data_offsets": [at, at + spec.size],
        }
        starts[i] = at
        at += spec.size
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-(8 + len(text)) % ALIGN)
    prefix = len(text).to_bytes(8, "little") + text
    return SafetensorsLayout(
        prefix, tuple(len(prefix) + start for start in starts), len(prefix) + at
    )


def read_extents(read: Callable[[int, int], memoryview], size: int) -> dict[str, tuple[int, int]]:
    """Return (start, end) in bytes of each array in a file of ``size`` bytes.

    ``read`` takes an offset and a size. Raises StateError.
    """
    try:
        length = int.from_bytes(read(0, 8), "little")
        if length > MAX_PREFIX:
            raise ValueError(f"header of {length} bytes")
        entries = json.loads(bytes(read(8, length)))
        found = {}
        for path, entry in entries.items():
            start, end = entry["data_offsets"]
            if not (type(start) is type(end) is int and 0 <= start <= end <= size - 8 - length):
                raise ValueError(f"{path} is outside the file")
            found[path] = (8 + length + start, 8 + length + end)
        return found
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise StateError(f"not a safetensors file: {error}") from error


def partition_by_size(sizes: Mapping[str, int], parts: int) -> dict[str, int]:
    """Balance the paths over ``parts`` parts by bytes: largest first, each to the smallest part."""
    loads = [(0, part) for part in range(parts)]
    owner = {}
    for path in sorted(sizes, key=lambda p: (-sizes[p], p)):
        load, part = heapq.heappop(loads)
        owner[path] = part
        heapq.heappush(loads, (load + max(1, sizes[path]), part))
    return owner


def specs_to_json(specs: Iterable[LeafSpec]) -> list[list[Any]]:
    return [[s.path, s.kind, s.dtype, list(s.shape), s.size] for s in specs]


def specs_from_json(rows: Sequence[Sequence[Any]]) -> list[LeafSpec]:
    return [
        LeafSpec(path, kind, dtype, tuple(shape), size) for path, kind, dtype, shape, size in rows
    ]


def _alignment(spec: LeafSpec) -> int:
    width = spec.size // max(1, math.prod(spec.shape)) or 1
    return width & -width  # the largest power of two that divides it
