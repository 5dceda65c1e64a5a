"""Opens a checkpoint that ``start_from.path`` names, in place: a folder or a tar, which may be
inside a code bundle.

The URL of a path in a bundle is the bundle's URL, a slash, and the path.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import IO, Any
from zipfile import ZipFile

from keepstep.snapshot.formats.tar import read_tar_members
from workers.preparation.bundle import open_bundle
from workers.storage.folders import CHUNK, LocalFolder, RemoteFolder, open_folder

_IN_BUNDLE = re.compile(r"(.*?/[0-9a-f]{64}\.zip)/(.+)")


class PackedFolder:
    """The files of a checkpoint in an archive.

    ``member`` returns (an open file, offset, size in bytes), or raises FileNotFoundError.
    """

    def __init__(
        self, url: str, member: Callable[[str, ExitStack], tuple[IO[bytes], int, int]]
    ) -> None:
        self.url = url
        self._member = member

    def open(self, name: str) -> io.RawIOBase:
        with ExitStack() as stack:
            return _FileSlice(*self._member(name, stack), stack.pop_all())

    def read(self, name: str) -> Iterator[bytes]:
        with self.open(name) as file:
            while chunk := file.read(CHUNK):
                yield chunk


CheckpointFolder = LocalFolder | RemoteFolder | PackedFolder


class OpenBundles:
    """Keeps bundles open until ``stack`` closes, because opening one reads its whole list
    of files.
    """

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._bundles: dict[str, ZipFile] = {}

    def open(self, url: str) -> ZipFile:
        if url not in self._bundles:
            self._bundles[url] = self._stack.enter_context(
                open_bundle(_open_stored(url, self._stack))
            )
        return self._bundles[url]


def open_checkpoint(url: str, bundles: OpenBundles | None = None) -> CheckpointFolder:
    """Return the files of any checkpoint, for reading."""
    if url.endswith(".tar"):
        return PackedFolder(url, partial(_open_in_tar, url, bundles, {}))
    if _IN_BUNDLE.fullmatch(url):
        return PackedFolder(url, lambda name, stack: _open_file(f"{url}/{name}", bundles, stack))
    return open_folder(url)


def _open_stored(url: str, stack: ExitStack) -> Any:
    folder, _, name = url.rpartition("/")
    return stack.enter_context(open_folder(folder or "/").open(name))


def _open_file(
    url: str, bundles: OpenBundles | None, stack: ExitStack
) -> tuple[IO[bytes], int, int]:
    """Open a file, which may be in a bundle. Returns (the file, 0, its size in bytes)."""
    inside = _IN_BUNDLE.fullmatch(url)
    if not inside:
        file = _open_stored(url, stack)
        return file, 0, file.seek(0, io.SEEK_END)
    bundle = (bundles or OpenBundles(stack)).open(inside[1])
    try:
        entry = bundle.getinfo(inside[2])
    except KeyError:
        raise FileNotFoundError(f"the bundle has no {inside[2]}") from None
    return stack.enter_context(bundle.open(entry)), 0, entry.file_size


def _open_in_tar(
    url: str,
    bundles: OpenBundles | None,
    members: dict[str, tuple[int, int]],
    name: str,
    stack: ExitStack,
) -> tuple[IO[bytes], int, int]:
    """Open a member of a tar. Returns (the tar, the member's offset, its size in bytes).

    The first call fills ``members``, because listing a tar in a bucket takes one request per file.
    """
    file = _open_file(url, bundles, stack)[0]
    if not members:
        file.seek(0)
        members |= read_tar_members(file)
    if name not in members:
        raise FileNotFoundError(f"{url} has no {name}")
    return file, *members[name]


class _FileSlice(io.RawIOBase):
    """``size`` bytes of ``file`` from ``offset`` on, as a file."""

    def __init__(self, file: IO[bytes], offset: int, size: int, opened: ExitStack) -> None:
        self._file = file
        self._offset = offset
        self._size = size
        self._opened = opened
        self._at = 0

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
