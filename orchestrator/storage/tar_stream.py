"""Streams files as a tar whose size is known in advance, so that a client notices a break."""

import tarfile
import time
from collections.abc import Generator, Iterable, Sequence
from typing import NamedTuple

TarMember = tuple[str, int, Iterable[bytes | memoryview]]  # its name, size in bytes, and content
# Sending a chunk costs more than reading a small file, so chunks are joined up to these limits.
JOINED_BYTES = 256 << 10
JOINED_S = 0.2


class ArchiveStream(NamedTuple):
    """A download of ``size`` bytes."""

    size: int
    chunks: Generator[bytes]


def stream_tar(folder: str, members: Sequence[TarMember], modified_at: float) -> ArchiveStream:
    """Return a tar with the members inside ``folder``."""
    block = tarfile.BLOCKSIZE

    def header(name: str, size: int) -> bytes:
        entry = tarfile.TarInfo(f"{folder}/{name}")
        entry.size, entry.mtime = size, int(modified_at)
        return entry.tobuf(tarfile.GNU_FORMAT, "utf-8")

    # Each file is padded to whole blocks.
    content_bytes = sum(len(header(name, size)) + size + -size % block for name, size, _ in members)
    # A tar ends with two empty blocks, and is padded to a whole record.
    trailer_bytes = 2 * block + -(content_bytes + 2 * block) % tarfile.RECORDSIZE

    def generate_chunks() -> Generator[bytes]:
        for name, size, chunks in members:
            yield header(name, size)
            yield from map(bytes, chunks)
            yield bytes(-size % block)
        yield bytes(trailer_bytes)

    return ArchiveStream(content_bytes + trailer_bytes, _join_small(generate_chunks()))


def _join_small(chunks: Generator[bytes]) -> Generator[bytes]:
    pending: list[bytes] = []
    pending_bytes, sent_at = 0, time.monotonic()
    try:
        for chunk in chunks:
            pending.append(chunk)
            pending_bytes += len(chunk)
            if pending_bytes >= JOINED_BYTES or time.monotonic() - sent_at > JOINED_S:
                yield b"".join(pending)
                pending, pending_bytes, sent_at = [], 0, time.monotonic()
    except OSError:
        yield b"".join(pending)  # the files before a damaged one are good
        raise
    finally:
        chunks.close()
    yield b"".join(pending)
