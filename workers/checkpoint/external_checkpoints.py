"""Opens a checkpoint that ``start_from.path`` names, in place: a folder or a tar, which may be
inside a code bundle.

The URL of a path in a bundle is the bundle's URL, a slash, and the path.
"""

import io
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import IO, Any, NamedTuple
from zipfile import ZipFile

from keepstep.snapshot.checkpoints.contents import read_tar_members
from workers.preparation.working_dir import open_bundle
from workers.storage.folders import CHUNK, LocalFolder, RemoteFolder, open_folder

_IN_BUNDLE = re.compile(r"(.*?/[0-9a-f]{64}\.zip)/(.+)")


class _FileRange(NamedTuple):
    """``size`` bytes of an open file, from ``offset`` on."""

    file: IO[bytes]
    offset: int
    size: int


class PackedFolder:
    """The files of a checkpoint in an archive.

    ``open_member`` opens a file by its name, or raises FileNotFoundError. It adds whatever must be
    closed later to the stack that it gets.
    """

    def __init__(self, url: str, open_member: Callable[[str, ExitStack], _FileRange]) -> None:
        self.url = url
        self._open_member = open_member

    def open(self, name: str) -> io.RawIOBase:
        with ExitStack() as stack:
            file, offset, size = self._open_member(name, stack)
            return _FileSlice(file, offset, size, open_files=stack.pop_all())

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
    """Open a checkpoint for reading, whether it is a folder, a tar or a path in a code bundle.

    Pass ``bundles`` to open a bundle only once for many reads.
    """
    if url.endswith(".tar"):
        members: dict[str, tuple[int, int]] = {}  # filled when the first file is opened
        return PackedFolder(url, partial(_open_in_tar, url, bundles, members))
    if _IN_BUNDLE.fullmatch(url):
        return PackedFolder(url, lambda name, stack: _open_file(f"{url}/{name}", bundles, stack))
    return open_folder(url)


def _open_stored(url: str, stack: ExitStack) -> Any:
    """Open the file at ``url`` for reading, until ``stack`` closes."""
    folder, _, name = url.rpartition("/")
    return stack.enter_context(open_folder(folder or "/").open(name))


def _open_file(url: str, bundles: OpenBundles | None, stack: ExitStack) -> _FileRange:
    """Open a whole file, which may be in a bundle, until ``stack`` closes."""
    match = _IN_BUNDLE.fullmatch(url)
    if not match:
        file = _open_stored(url, stack)
        return _FileRange(file, offset=0, size=file.seek(0, io.SEEK_END))
    bundle_url, path = match.groups()
    bundle = (bundles or OpenBundles(stack)).open(bundle_url)
    try:
        entry = bundle.getinfo(path)
    except KeyError:
        raise FileNotFoundError(f"the bundle has no {path}") from None
    return _FileRange(stack.enter_context(bundle.open(entry)), offset=0, size=entry.file_size)


def _open_in_tar(
    url: str,
    bundles: OpenBundles | None,
    members: dict[str, tuple[int, int]],
    name: str,
    stack: ExitStack,
) -> _FileRange:
    """Open the tar at ``url``, and return the range in it that holds the member ``name``.

    ``members`` caches each member's (offset, size in bytes). The first call fills it, because
    listing a tar in a bucket takes one request per file.
    """
    file = _open_file(url, bundles, stack).file
    if not members:
        file.seek(0)
        members |= read_tar_members(file)
    if name not in members:
        raise FileNotFoundError(f"{url} has no {name}")
    offset, size = members[name]
    return _FileRange(file, offset, size)


class _FileSlice(io.RawIOBase):
    """``size`` bytes of ``file`` from ``offset`` on, as a file."""

    def __init__(self, file: IO[bytes], offset: int, size: int, open_files: ExitStack) -> None:
        self._file = file
        self._offset = offset
        self._size = size
        self._open_files = open_files
        self._position = 0

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}
        self._position = origins[whence] + offset
        return self._position

    def read(self, size: int = -1, /) -> bytes:
        remaining_bytes = self._size - self._position
        self._file.seek(self._offset + self._position)
        data = self._file.read(remaining_bytes if size < 0 else min(size, remaining_bytes))
        self._position += len(data)
        return data

    def close(self) -> None:
        self._open_files.close()
        super().close()
