"""The kinds of inputs: how each lists its files, and how it copies them.

An input on a disk is read *in place*. Uploads and inputs in object stores are copied to the node.
A *listing* has the size and the version of each file, by its relative path. It follows links, as a
program that reads the files would. Listing and copying raise UnusableJob and errors of storage.
"""

import gzip
import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Protocol

import fsspec
import xxhash

from keepstep.common.validation import find_file_above
from keepstep.protocol.node_files import open_job_file
from keepstep.state.tree import StateError
from workers.contract.group_spec import InputSpec
from workers.files.outputs import read_manifest
from workers.preparation.context import UnusableJob
from workers.storage.folders import CHUNK, local_path, open_folder
from workers.system.private_files import path_exists


def walk_files(top: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and the status of each regular file.

    If ``top`` is a file, yield its name. Raises OSError.
    """
    if top.is_file():
        yield top.name, top.stat()
    else:
        yield from _walk_folder(str(top), "", frozenset())


def _walk_folder(
    folder: str,
    prefix: str,
    ancestor_inodes: frozenset[tuple[int, int]],
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield (``prefix`` + relative path, status) for each file below ``folder``, in name order.

    ``ancestor_inodes`` has the (device, inode) of each folder that we have entered on the way here,
    so that a circular link ends the descent. Only regular files count.
    """
    info = os.stat(folder)
    inode = (info.st_dev, info.st_ino)
    if inode in ancestor_inodes:  # a link leads back up
        return
    with os.scandir(folder) as listed:
        entries = sorted(listed, key=lambda entry: entry.name)
    for entry in entries:
        if entry.is_dir():
            yield from _walk_folder(entry.path, f"{prefix}{entry.name}/", ancestor_inodes | {inode})
        elif entry.is_file():
            yield prefix + entry.name, entry.stat()


MAX_PATH = 4096  # characters; Linux allows as many bytes
InputListing = dict[str, tuple[int, str]]  # bytes and version, by relative path


def encode_listing(listing: InputListing) -> bytes:
    """Return the listing as gzipped JSON. Equal listings give equal bytes."""
    return gzip.compress(json.dumps(listing, sort_keys=True).encode(), compresslevel=1, mtime=0)


def decode_listing(data: bytes) -> InputListing:
    return {
        path: (size, version) for path, (size, version) in json.loads(gzip.decompress(data)).items()
    }


def describe_difference(before: InputListing, now: InputListing) -> str | None:
    """Name the first file that differs, and count the others. None if the listings are equal."""
    paths = [path for path in before.keys() | now.keys() if before.get(path) != now.get(path)]
    if not paths:
        return None
    path = min(paths)
    if path not in before:
        change = "is new"
    elif path not in now:
        change = "is gone"
    else:
        old_size, old_version = before[path]
        new_size, new_version = now[path]
        if new_size != old_size:
            change = f"has {new_size} bytes instead of {old_size}"
        else:
            change = f"has the version {new_version} instead of {old_version}"
    text = f"{path!r} {change}"
    other_count = len(paths) - 1
    if other_count == 1:
        text += ", and 1 more file differs"
    elif other_count > 1:
        text += f", and {other_count} more files differ"
    return text


def check_paths(files: Mapping[str, object]) -> None:
    """Raise ValueError unless all keys can be the paths of files in one folder."""
    for path in files:
        if len(path) > MAX_PATH:
            raise ValueError(
                f"the path of the file {path[:60]!r}... has more than {MAX_PATH} characters; "
                "shorten it"
            )
        if any(name in ("", ".", "..") or "\0" in name for name in path.split("/")):
            raise ValueError(f"{path!r} cannot be the name of a file in a folder")
        folder = find_file_above(path, files)
        if folder is not None:
            raise ValueError(f"{folder!r} is both a file and a folder")


# Is called with the bytes that have arrived; raises to end the copy.
ByteCallback = Callable[[int], None]
CopyTask = Callable[[ByteCallback], None]
# The fields of fsspec's file info that can serve as a version. Hashes of the content come first.
VERSIONS = (
    "md5Hash",
    "crc32c",
    "ETag",
    "etag",
    "blob_id",
    "mtime",
    "LastModified",
    "last_modified",
)
S3 = ("s3://", "s3a://")
S3_RANGES = 16  # at a time, over all files; s3fs holds each in memory, 50 MiB
S3_OPTIONS = {
    "key": "AWS_ACCESS_KEY_ID",
    "secret": "AWS_SECRET_ACCESS_KEY",
    "token": "AWS_SESSION_TOKEN",
    "endpoint_url": "AWS_ENDPOINT_URL",
}


class InputSource(Protocol):
    """Lists and copies the files of one input."""

    in_place: Path | None  # the folder or file that ranks read directly; None: it is copied

    def listing(self) -> InputListing:
        """Return its files as they are now; none if it does not exist."""

    def tasks(self, listing: InputListing, into: Path) -> Iterator[CopyTask]:
        """Yield calls that together fill the files of the listing, which exist and are empty.

        They may run at the same time.
        """


def open_input_source(job_input: InputSpec, env: Mapping[str, str]) -> InputSource:
    """Return the source for an input. ``env``: the job's variables and secrets."""
    if job_input.kind == "upload":
        from workers.older_data import UploadSource

        return UploadSource(job_input.url)
    if job_input.kind == "output":
        return _OutputSource(job_input.url, {})
    options = {}
    if job_input.url.startswith(S3):
        options = {option: env[name] for option, name in S3_OPTIONS.items() if name in env}
    return _PathSource(job_input.url, options)


class _PathSource:
    """A folder or a file, by path or URL."""

    def __init__(self, url: str, options: Mapping[str, str]) -> None:
        self.in_place = local_path(url)
        self._url = url
        self._options = options
        self._is_file = False
        self._total_bytes = 0

    @cached_property
    def _remote(self) -> tuple[Any, str]:
        filesystem, path = fsspec.url_to_fs(self._url, use_listings_cache=False, **self._options)
        return filesystem, path.rstrip("/")

    def listing(self) -> InputListing:
        """Return the size and the version of each file. On a disk, the version is its mtime."""
        if self.in_place is not None:
            files = walk_files(self.in_place) if path_exists(self.in_place) else ()
            return {path: (info.st_size, _format_mtime(info.st_mtime)) for path, info in files}
        filesystem, top = self._remote
        try:
            objects = filesystem.find(top, detail=True)
        except FileNotFoundError:
            return {}
        # Objects whose names end with a slash only mark folders.
        objects = {path: info for path, info in objects.items() if not path.endswith("/")}
        # If the URL names a single file, ``find`` returns only that path.
        self._is_file = list(objects) == [top]
        if self._is_file:
            return {top.rpartition("/")[2]: _read_size_and_version(filesystem.info(top))}
        return {
            path.removeprefix(f"{top}/"): _read_size_and_version(info)
            for path, info in objects.items()
            if path != top
        }

    def tasks(self, listing: InputListing, into: Path) -> Iterator[CopyTask]:
        """Return a download for each file that is not empty, the largest first.

        The caller has created all files in ``into`` already, so empty ones need no download.
        """
        sizes = {path: size for path, (size, _) in listing.items()}
        self._total_bytes = sum(sizes.values())
        largest_first = sorted(sizes, key=lambda path: -sizes[path])
        return (
            partial(self._copy_file, path, listing[path], into / path)
            for path in largest_first
            if sizes[path]
        )

    def _copy_file(
        self, path: str, listed: tuple[int, str], target: Path, advance: ByteCallback
    ) -> None:
        """Download one file, and check its size. ``listed`` is its entry in the listing."""
        expected_size, _ = listed
        filesystem, top = self._remote
        options = {}
        if self._url.startswith(S3):
            # The files share ``S3_RANGES`` parallel requests, in proportion to their sizes.
            options["max_concurrency"] = max(1, S3_RANGES * expected_size // self._total_bytes)
        filesystem.get_file(
            top if self._is_file else f"{top}/{path}",
            str(target),
            callback=_CopyProgress(advance),
            **options,
        )
        size = target.stat().st_size
        if size != expected_size:
            raise OSError(f"{size} bytes of {path!r} arrived instead of {expected_size}")


class _OutputSource(_PathSource):
    """An output of another job.

    The manifest beside its folder has the size and the checksum of each file.
    """

    def listing(self) -> InputListing:
        """Return the size and the checksum of each file in the manifest.

        Raises UnusableJob if the files that are really there differ from it.
        """
        parent_url, _, name = self._url.rpartition("/")
        try:
            in_manifest = {
                file.path: (file.bytes, file.xxh3)
                for file in read_manifest(open_folder(parent_url), name)
            }
        except StateError as error:
            raise UnusableJob(
                f"cannot list {self._url}: {error}; restore that file, or run that job again"
            ) from error
        if not in_manifest:
            return {}
        present = super().listing()
        manifest_mtime = 0.0
        paths = set(in_manifest)
        # Files that the manifest lacks count as damage only if ranks read the folder in place. A
        # copy leaves them out.
        if self.in_place:
            manifest_mtime = os.stat(f"{self.in_place}.json").st_mtime
            paths.update(present)
        for path in sorted(paths):
            if path not in present or path not in in_manifest:
                raise self._make_damage_error(path)
            size, _ = present[path]
            expected_size, checksum = in_manifest[path]
            if size != expected_size:
                raise self._make_damage_error(path)
            # If a file is not older than the manifest, another job may have written to it. Only
            # then do we read the whole file to compare its checksum.
            if self.in_place and (self.in_place / path).stat().st_mtime >= manifest_mtime:
                self._verify(path, self.in_place / path, checksum)
        return in_manifest

    def _copy_file(
        self, path: str, listed: tuple[int, str], target: Path, advance: ByteCallback
    ) -> None:
        super()._copy_file(path, listed, target, advance)
        _, checksum = listed
        self._verify(path, target, checksum)

    def _verify(self, path: str, file: Path, expected: str) -> None:
        digest = xxhash.xxh3_64()
        with open(os.path.realpath(file), "rb", opener=open_job_file) as content:
            while chunk := content.read(CHUNK):
                digest.update(chunk)
        if digest.hexdigest() != expected:
            raise self._make_damage_error(path)

    def _make_damage_error(self, path: str) -> UnusableJob:
        return UnusableJob(
            f"{path!r} in {self._url} differs from what its job stored; "
            "restore that folder, or run that job again"
        )


class _CopyProgress(fsspec.Callback):  # type: ignore[misc]
    def __init__(self, advance: ByteCallback) -> None:
        super().__init__()
        self._advance = advance

    def relative_update(self, inc: int = 1) -> None:
        self._advance(inc)


def _read_size_and_version(info: Mapping[str, Any]) -> tuple[int, str]:
    """Return an object's entry for a listing, given fsspec's info about it."""
    version = next((info[name] for name in VERSIONS if info.get(name)), "")
    return int(info["size"] or 0), str(version).strip('"')


def _format_mtime(seconds: float) -> str:
    """Format a time in whole seconds. Clients of some network disks disagree about fractions."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))
