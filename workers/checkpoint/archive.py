"""Stream a whole checkpoint as a tar archive, without copying it to memory or disk first.

Every byte is checked against the manifest. If a file is damaged, the archive breaks off, so a
client that knows its size sees that it is incomplete.
"""

from __future__ import annotations

import tarfile
from collections.abc import Generator

import xxhash

from keepstep.snapshot.checkpoint_format import MANIFEST, FileEntry
from workers.checkpoint.catalog import read_manifest, read_verified_chunks
from workers.storage.folders import LocalFolder, RemoteFolder, open_folder

BLOCK = tarfile.BLOCKSIZE
RECORD = tarfile.RECORDSIZE
CHUNK = 1 << 20  # bytes; the server holds two or three chunks in memory per slow client


def stream_archive(url: str) -> tuple[int, Generator[bytes]]:
    """Return the size in bytes of the checkpoint's tar archive, and a generator of its chunks.

    Raises StateError if the manifest is damaged, and OSError.
    """
    folder = open_folder(url)
    manifest, manifest_size = read_manifest(folder)
    files = [_describe_manifest(folder, manifest_size), *manifest.files]
    folder_name = url.rstrip("/").rsplit("/", 1)[-1]
    # Each file has a header of one block, and is padded to whole blocks.
    content_bytes = sum(BLOCK + _round_up(file.bytes, BLOCK) for file in files)
    # A tar ends with two empty blocks, and is padded to a whole record.
    archive_bytes = _round_up(content_bytes + 2 * BLOCK, RECORD)
    trailer_bytes = archive_bytes - content_bytes
    return archive_bytes, _generate_chunks(folder, folder_name, files, trailer_bytes)


def _describe_manifest(folder: LocalFolder | RemoteFolder, size: int) -> FileEntry:
    """Return an entry for the manifest file itself, which the manifest does not list."""
    digest = xxhash.xxh3_64()
    with folder.open(MANIFEST) as file:
        while file.tell() < size and (chunk := file.read(CHUNK)):
            digest.update(chunk)
    return FileEntry(MANIFEST, size, digest.hexdigest())


def _generate_chunks(
    folder: LocalFolder | RemoteFolder, folder_name: str, files: list[FileEntry], trailer_bytes: int
) -> Generator[bytes]:
    """Yield the tar archive: each file's header, content and padding, then the closing zeros."""
    for file in files:
        yield _build_tar_header(f"{folder_name}/{file.name}", file.bytes)
        yield from read_verified_chunks(folder, file, CHUNK)
        yield bytes(_round_up(file.bytes, BLOCK) - file.bytes)
    yield bytes(trailer_bytes)


def _build_tar_header(name: str, size: int) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.size = size
    return entry.tobuf(tarfile.GNU_FORMAT)  # always one block, however large the file is


def _round_up(size: int, multiple: int) -> int:
    return size + -size % multiple
