"""The image of a list of arrays: a safetensors file, with a checksum for each block. PURE.

Where an array lies and which rank stores it depend only on the list, so all ranks get the same
result. With the checksums, any range of an image can be verified alone.
"""

from __future__ import annotations

import heapq
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.state.tree import LeafSpec, StateError, safetensors_type
from keepstep.system.xxh3 import Xxh3

ALIGN = 64
LARGE = 64 * 1024  # bytes; larger arrays are copied one by one
MAX_PREFIX = 100_000_000
LENGTH_BYTES = 8  # a safetensors file begins with the length of its JSON header


@dataclass(frozen=True)
class SafetensorsLayout:
    """Where the arrays lie in a safetensors file.

    ``prefix`` is the length word and JSON header.
    ``offsets`` (of each array) and ``size`` (of the file) are in bytes.
    """

    prefix: bytes
    offsets: tuple[int, ...]
    size: int


def order_arrays(specs: Sequence[LeafSpec]) -> list[int]:
    """Return the indexes of ``specs`` in the order in which a file has their arrays.

    Wide elements come first, so that every array is aligned. Within a width, small arrays come
    first. Large arrays are sorted by size. So frozen weights lie together, and share almost no
    block with the adapters that train beside them.
    """

    def sort_key(index: int) -> tuple[int, int]:
        size = max(specs[index].size, LARGE - 1)  # small arrays tie, and so keep their order
        return -_alignment(specs[index]), size

    return sorted(range(len(specs)), key=sort_key)


def plan_layout(
    specs: Sequence[LeafSpec], metadata: Mapping[str, str] | None = None
) -> SafetensorsLayout:
    """Lay out a safetensors file."""
    entries: dict[str, Any] = {"__metadata__": metadata} if metadata else {}
    starts = [0] * len(specs)
    offset = 0
    for i in order_arrays(specs):
        spec = specs[i]
        dtype_code = safetensors_type(spec)
        # Store a type that safetensors lacks as bytes.
        shape = list(spec.shape) if dtype_code else [spec.size]
        entries[spec.path] = {
            "dtype": dtype_code or "U8",
            "shape": shape,
            "data_offsets": [offset, offset + spec.size],
        }
        starts[i] = offset
        offset += spec.size
    header = json.dumps(entries, separators=(",", ":")).encode()
    header += b" " * (-(LENGTH_BYTES + len(header)) % ALIGN)  # so that the arrays start aligned
    prefix = len(header).to_bytes(LENGTH_BYTES, "little") + header
    return SafetensorsLayout(
        prefix, tuple(len(prefix) + start for start in starts), len(prefix) + offset
    )


def read_extents(read: Callable[[int, int], memoryview], size: int) -> dict[str, tuple[int, int]]:
    """Return (start, end) in bytes of each array in a file of ``size`` bytes.

    ``read`` takes an offset and a size. Raises StateError.
    """
    try:
        header_size = int.from_bytes(read(0, LENGTH_BYTES), "little")
        if header_size > MAX_PREFIX:
            raise ValueError(f"header of {header_size} bytes")
        entries = json.loads(bytes(read(LENGTH_BYTES, header_size)))
        data_start = LENGTH_BYTES + header_size  # the header's offsets count from here
        extents = {}
        for path, entry in entries.items():
            start, end = entry["data_offsets"]
            are_integers = type(start) is int and type(end) is int
            if not (are_integers and 0 <= start <= end <= size - data_start):
                raise ValueError(f"{path} is outside the file")
            extents[path] = (data_start + start, data_start + end)
        return extents
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise StateError(f"not a safetensors file: {error}") from error


def partition_by_size(sizes: Mapping[str, int], parts: int) -> dict[str, int]:
    """Assign each path to one of ``parts`` parts, so that they get about the same bytes.

    The largest array comes first, and each goes to the part that has the least so far.
    """
    loads = [(0, part) for part in range(parts)]
    part_by_path = {}
    for path in sorted(sizes, key=lambda name: (-sizes[name], name)):
        load, part = heapq.heappop(loads)
        part_by_path[path] = part
        # Count an empty array as one byte, so that empty arrays are spread over the parts too.
        heapq.heappush(loads, (load + max(1, sizes[path]), part))
    return part_by_path


def specs_to_json(specs: Iterable[LeafSpec]) -> list[list[Any]]:
    return [[spec.path, spec.kind, spec.dtype, list(spec.shape), spec.size] for spec in specs]


def specs_from_json(rows: Sequence[Sequence[Any]]) -> list[LeafSpec]:
    return [
        LeafSpec(path, kind, dtype, tuple(shape), size) for path, kind, dtype, shape, size in rows
    ]


def _alignment(spec: LeafSpec) -> int:
    """Return the alignment in bytes that the array's elements need."""
    itemsize = spec.size // max(1, math.prod(spec.shape)) or 1
    return itemsize & -itemsize  # the largest power of two that divides it


# The bytes of a block: half of a typical L2 cache, so that it is still there after it was copied.
BLOCK = 512 * 1024
CHECKSUM_BYTES = 8  # bytes of one checksum: xxh3, 64 bits


def checksums_size(image_size: int) -> int:
    """Return the bytes that the checksums of an image take."""
    blocks = (image_size + BLOCK - 1) // BLOCK
    return blocks * CHECKSUM_BYTES


def block_checksums(data: memoryview) -> bytes:
    """Return the checksums of ``data``, which begins at a block.

    Only the last block of an image may be shorter.
    """
    # Before xxhash 4, only its classes release the GIL, and its functions do not.
    return b"".join(Xxh3(data[at : at + BLOCK]).digest() for at in range(0, len(data), BLOCK))


def matches_checksums(data: memoryview, sums: bytes | memoryview, start: int = 0) -> bool:
    """Whether ``data``, the blocks of an image from byte ``start`` on, matches its ``sums``."""
    sums_offset = start // BLOCK * CHECKSUM_BYTES
    return block_checksums(data) == sums[sums_offset : sums_offset + checksums_size(len(data))]
