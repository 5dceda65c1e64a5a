"""Opens a checkpoint that ``start_from.path`` names, in place: a folder or a tar, which may be inside a code bundle.

The URL of a path in a bundle is the bundle's URL, a slash, and the path.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import IO, Any

from keepstep.snapshot.tar import tar_members
from workers.checkpoint.storage import CHUNK, LocalFolder, RemoteFolder, open_folder
from workers.preparation.bundle import open_bundle

_IN_BUNDLE = re.compile(r"(.*?/[0-9a-f]{64}\.zip)/(.+)")


class PackedFolder:
    """The files of a checkpoint in an archive. ``member`` returns (an open file, offset, size in bytes), or raises FileNotFoundError."""

    def __init__(self, url: str, member: Callable[[str, ExitStack], tuple[IO[bytes], int, int]]) -> None:
        self.url, self._member = url, member

    def open(self, name: str) -> io.RawIOBase:
        with ExitStack() as stack:
            return _Window(*self._member(name, stack), stack.pop_all())

    def read(self, name: str) -> Iterator[bytes]:
        with self.open(name) as file:
            while chunk := file.read(CHUNK):
                yield chunk


CheckpointFolder = LocalFolder | RemoteFolder | PackedFolder


def open_checkpoint(url: str) -> CheckpointFolder:
    """Return the files of any checkpoint, for reading."""
    if url.endswith(".tar"):
        return PackedFolder(url, partial(_in_tar, url, {}))
    if _IN_BUNDLE.fullmatch(url):
        return PackedFolder(url, lambda name, stack: _file(f"{url}/{name}", stack))
    return open_folder(url)


def _file(url: str, stack: ExitStack) -> tuple[IO[bytes], int, int]:
    """Open a file, which may be in a bundle. Returns (the file, 0, its size in bytes)."""
    inside = _IN_BUNDLE.fullmatch(url)
    folder, _, name = (inside[1] if inside else url).rpartition("/")
    file: Any = stack.enter_context(open_folder(folder or "/").open(name))
    if not inside:
        return file, 0, file.seek(0, io.SEEK_END)
    bundle = stack.enter_context(open_bundle(file))
    try:
        entry = bundle.getinfo(inside[2])
    except KeyError:
        raise FileNotFoundError(f"the bundle has no {inside[2]}") from None
    return stack.enter_context(bundle.open(entry)), 0, entry.file_size


def _in_tar(url: str, members: dict[str, tuple[int, int]], name: str, stack: ExitStack) -> tuple[IO[bytes], int, int]:
    """The first call fills ``members``, because listing a tar in a bucket takes one request per file."""
    file = _file(url, stack)[0]
    if not members:
        file.seek(0)
        members |= tar_members(file)
    if name not in members:
        raise FileNotFoundError(f"{url} has no {name}")
    return file, *members[name]


class _Window(io.RawIOBase):
    """``size`` bytes of ``file`` from ``offset`` on, as a file."""

    def __init__(self, file: IO[bytes], offset: int, size: int, opened: ExitStack) -> None:
        self._file, self._offset, self._size, self._opened, self._at = file, offset, size, opened, 0

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        self._at = offset + (0, self._at, self._size)[whence]
        return self._at

    def read(self, size: int = -1, /) -> bytes:
        left = self._size - self._at
        self._file.seek(self._offset + self._at)
        data = self._file.read(left if size < 0 else min(size, left))
        self._at += len(data)
        return data

    def close(self) -> None:
        self._opened.close()
        super().close()
