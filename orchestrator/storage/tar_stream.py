"""Streams files as a tar whose size is known in advance, so that a client notices a break."""

import tarfile
from collections.abc import Generator, Iterable, Sequence
from typing import NamedTuple

TarMember = tuple[str, int, Iterable[bytes | memoryview]]  # its name, size in bytes, and content


class ArchiveStream(NamedTuple):
    """A download of ``size`` bytes."""

    size: int
    chunks: Generator[bytes]


def stream_tar(folder: str, members: Sequence[TarMember], modified_at: float) -> ArchiveStream:
    """Return a tar with the members inside ``folder``."""
    block = tarfile.BLOCKSIZE
    # Each file has a header of one block, and is padded to whole blocks.
    content_bytes = sum(block + size + -size % block for _, size, _ in members)
    # A tar ends with two empty blocks, and is padded to a whole record.
    trailer_bytes = 2 * block + -(content_bytes + 2 * block) % tarfile.RECORDSIZE

    def generate_chunks() -> Generator[bytes]:
        for name, size, chunks in members:
            entry = tarfile.TarInfo(f"{folder}/{name}")
            entry.size, entry.mtime = size, int(modified_at)
            yield entry.tobuf(tarfile.GNU_FORMAT)  # always one block, however large the file is
            yield from map(bytes, chunks)
            yield bytes(-size % block)
        yield bytes(trailer_bytes)

    return ArchiveStream(content_bytes + trailer_bytes, generate_chunks())
