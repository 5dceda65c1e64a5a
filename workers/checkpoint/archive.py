"""Stream a whole checkpoint as a tar archive, without copying it to memory or disk first.

Every byte is checked against the manifest. If a file is damaged, the archive breaks off, so a
client that knows its size sees that it is incomplete.
"""

from __future__ import annotations

import tarfile
from collections.abc import Callable, Generator

import xxhash

from keepstep.snapshot.formats.checkpoint_format import MANIFEST, FileEntry
from workers.checkpoint.catalog import read_manifest, read_verified_chunks
from workers.storage.folders import LocalFolder, RemoteFolder, open_folder
from workers.system.memory_budget import estimate_size

BLOCK = tarfile.BLOCKSIZE
RECORD = tarfile.RECORDSIZE
CHUNK = 1 << 20  # bytes; the server holds two or three chunks in memory per slow client


def stream_archive(
    url: str, reserve: Callable[[int], None] = lambda size: None
) -> tuple[int, Generator[bytes]]:
    """Return the size in bytes and the archive in chunks.

    Raises StateError if the manifest is damaged, OSError.

    ``reserve`` gets the bytes of memory that its list of files holds.
    """
    folder = open_folder(url)
    manifest, manifest_size = read_manifest(folder, scan=True)
    files = [_describe_manifest(folder, manifest_size), *manifest.files]
    reserve(sum(estimate_size(file.name, file.xxh3) for file in files))
    name = url.rstrip("/").rsplit("/", 1)[-1]
    content = sum(BLOCK + _padded_size(file.bytes) for file in files)
    size = -(-(content + 2 * BLOCK) // RECORD) * RECORD  # two end blocks, then up to a whole record
    return size, _chunks(folder, name, files, size - content)


def _describe_manifest(folder: LocalFolder | RemoteFolder, size: int) -> FileEntry:
    digest = xxhash.xxh3_64()
    with folder.open(MANIFEST) as file:
        while file.tell() < size and (chunk := file.read(CHUNK)):
            digest.update(chunk)
    return FileEntry(MANIFEST, size, digest.hexdigest())


def _chunks(
    folder: LocalFolder | RemoteFolder, name: str, files: list[FileEntry], end: int
) -> Generator[bytes]:
    for file in files:
        yield _header(f"{name}/{file.name}", file.bytes)
        yield from read_verified_chunks(folder, file, CHUNK)
        yield _padding(file.bytes)
    yield bytes(end)


def _header(name: str, size: int) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.size = size
    return entry.tobuf(tarfile.GNU_FORMAT)  # always one block, however large the file is


def _padded_size(size: int) -> int:
    return -(-size // BLOCK) * BLOCK


def _padding(size: int) -> bytes:
    return bytes(_padded_size(size) - size)
