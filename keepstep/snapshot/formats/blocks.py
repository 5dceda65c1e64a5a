"""Checksums of an image, one for each block, so that any range of it can be verified alone.

PURE.
"""

from __future__ import annotations

from keepstep.system.xxh3 import Xxh3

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
