"""The kinds of inputs: how each lists its files, and how it copies them.

Listing and copying raise UnusableJob and errors of storage.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Protocol

import fsspec
import xxhash

from keepstep.client.transfer import upload_manifest
from keepstep.client.transfer.folder_walk import walk_files
from keepstep.state.tree import StateError
from workers.contract.group_spec import InputSpec
from workers.files.outputs import read_manifest
from workers.preparation.context import UnusableJob
from workers.preparation.input_listing import InputListing
from workers.storage.folders import CHUNK, local_path, open_folder, read_small_file

# Is called with the bytes that have arrived; raises to end the copy.
ByteCallback = Callable[[int], None]
CopyTask = Callable[[ByteCallback], None]
# Those of the content first.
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


def open_input_source(given: InputSpec, env: Mapping[str, str]) -> InputSource:
    """Return the source for an input. ``env``: the job's variables and secrets."""
    if given.kind == "upload":
        return _UploadSource(given.url)
    if given.kind == "output":
        return _OutputSource(given.url, {})
    is_s3 = given.url.startswith(S3)
    return _PathSource(
        given.url,
        {option: env[name] for option, name in S3_OPTIONS.items() if is_s3 and name in env},
    )


class _PathSource:
    """A folder or a file, by path or URL."""

    def __init__(self, url: str, options: Mapping[str, str]) -> None:
        self.in_place = local_path(url)
        self._url = url
        self._options = options
        self._is_file = False
        self._total = 0

    @cached_property
    def _remote(self) -> tuple[Any, str]:
        filesystem, path = fsspec.url_to_fs(self._url, use_listings_cache=False, **self._options)
        return filesystem, path.rstrip("/")

    def listing(self) -> InputListing:
        if self.in_place is not None:
            files = walk_files(self.in_place) if self.in_place.exists() else ()
            return {path: (info.st_size, _time(info.st_mtime)) for path, info in files}
        filesystem, top = self._remote
        try:
            found = filesystem.find(top, detail=True)
        except FileNotFoundError:
            return {}
        # Such objects only mark folders.
        found = {path: info for path, info in found.items() if not path.endswith("/")}
        self._is_file = list(found) == [top]
        if self._is_file:
            return {top.rpartition("/")[2]: _facts(filesystem.info(top))}
        return {
            path.removeprefix(f"{top}/"): _facts(info)
            for path, info in found.items()
            if path != top
        }

    def tasks(self, listing: InputListing, into: Path) -> Iterator[CopyTask]:
        self._total = sum(size for size, _ in listing.values())
        largest_first = sorted(listing, key=lambda path: -listing[path][0])
        return (
            partial(self._get, path, listing[path], into / path)
            for path in largest_first
            if listing[path][0]
        )

    def _get(self, path: str, facts: tuple[int, str], target: Path, advance: ByteCallback) -> None:
        filesystem, top = self._remote
        options = (
            {"max_concurrency": max(1, S3_RANGES * facts[0] // self._total)}
            if self._url.startswith(S3)
            else {}
        )
        filesystem.get_file(
            top if self._is_file else f"{top}/{path}",
            str(target),
            callback=_CopyProgress(advance),
            **options,
        )
        size = target.stat().st_size
        if size != facts[0]:
            raise OSError(f"{size} bytes of {path!r} arrived instead of {facts[0]}")


class _OutputSource(_PathSource):
    """An output of another job.

    The manifest beside its folder has the size and the checksum of each file.
    """

    def listing(self) -> InputListing:
        above, _, name = self._url.rpartition("/")
        try:
            stored = {
                file.path: (file.bytes, file.xxh3)
                for file in read_manifest(open_folder(above), name)
            }
        except StateError as error:
            raise UnusableJob(
                f"cannot list {self._url}: {error}; restore that file, or run that job again"
            ) from error
        if not stored:
            return {}
        found = super().listing()
        written_at = os.stat(f"{self.in_place}.json").st_mtime if self.in_place else 0.0
        for path in sorted(stored.keys() | (found.keys() if self.in_place else ())):
            if path not in found or path not in stored or found[path][0] != stored[path][0]:
                raise self._damaged(path)
            # Another job may have written to it.
            if self.in_place and (self.in_place / path).stat().st_mtime >= written_at:
                self._verify(path, self.in_place / path, stored[path][1])
        return stored

    def _get(self, path: str, facts: tuple[int, str], target: Path, advance: ByteCallback) -> None:
        super()._get(path, facts, target, advance)
        self._verify(path, target, facts[1])

    def _verify(self, path: str, file: Path, expected: str) -> None:
        digest = xxhash.xxh3_64()
        with file.open("rb") as content:
            while chunk := content.read(CHUNK):
                digest.update(chunk)
        if digest.hexdigest() != expected:
            raise self._damaged(path)

    def _damaged(self, path: str) -> UnusableJob:
        return UnusableJob(
            f"{path!r} in {self._url} differs from what its job stored; "
            "restore that folder, or run that job again"
        )


class _UploadSource:
    """The parts that ``keepstep upload`` has stored."""

    in_place: Path | None = None

    def __init__(self, url: str) -> None:
        self._folder = open_folder(url)
        self._id = url.rpartition("/")[2]

    def _manifest(self) -> upload_manifest.UploadManifest:
        data = read_small_file(self._folder, upload_manifest.MANIFEST, upload_manifest.MAX_MANIFEST)
        if not upload_manifest.matches_upload_id(self._id, data):
            raise self._damaged("its list of files")
        return upload_manifest.UploadManifest.parse(data)

    def listing(self) -> InputListing:
        try:
            return {path: (size, self._id) for path, size in self._manifest().files.items()}
        except FileNotFoundError:
            return {}

    def tasks(self, listing: InputListing, into: Path) -> Iterator[CopyTask]:
        manifest = self._manifest()
        for part, spans in zip(
            manifest.parts,
            upload_manifest.split_into_parts(manifest.files, manifest.part_bytes),
            strict=True,
        ):
            yield partial(self._get, part, spans, into)

    def _get(
        self, part: str, spans: list[upload_manifest.FileSpan], into: Path, advance: ByteCallback
    ) -> None:
        try:
            data = b"".join(self._folder.child(upload_manifest.PARTS).read(part))
        except FileNotFoundError:
            data = b""
        if upload_manifest.part_checksum(data) != part:
            raise self._damaged(repr(spans[0][0]))
        rest = memoryview(data)
        for path, offset, length in spans:
            with (into / path).open("r+b") as file:
                file.seek(offset)
                file.write(rest[:length])
            rest = rest[length:]
        advance(len(data))

    def _damaged(self, what: str) -> UnusableJob:
        return UnusableJob(
            f"upload {self._id} is damaged at {what}; "
            f"run `keepstep upload --delete {self._id}`, and upload it again"
        )


class _CopyProgress(fsspec.Callback):  # type: ignore[misc]
    def __init__(self, advance: ByteCallback) -> None:
        super().__init__()
        self._advance = advance

    def relative_update(self, inc: int = 1) -> None:
        self._advance(inc)


def _facts(info: Mapping[str, Any]) -> tuple[int, str]:
    return int(info["size"] or 0), str(
        next((info[name] for name in VERSIONS if info.get(name)), "")
    ).strip('"')


def _time(seconds: float) -> str:
    """Whole seconds, because the clients of some network file systems disagree about fractions."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))
