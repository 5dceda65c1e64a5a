"""Readers of what earlier releases have left in storage."""

import hashlib
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from workers.preparation.context import UnusableJob
from workers.preparation.input_sources import ByteCallback, CopyTask, InputListing
from workers.storage.folders import open_folder, read_small_file

MAX_UPLOAD_MANIFEST = 128 << 20  # bytes


class UploadSource:
    """A folder that release 0.2 or 0.3 has stored with ``keepstep upload``.

    Its files lie end to end, cut into parts of equal size. Each part is named after its SHA-256,
    and the folder's name ends with that of its manifest.
    """

    in_place: Path | None = None

    def __init__(self, url: str) -> None:
        self._folder = open_folder(url)
        self._id = url.rpartition("/")[2]

    def _read_manifest(self) -> Any:
        data = read_small_file(self._folder, "manifest.json", MAX_UPLOAD_MANIFEST)
        if not self._id.endswith(hashlib.sha256(data).hexdigest()[:16]):
            raise self._make_damage_error("its list of files")
        return json.loads(data)

    def listing(self) -> InputListing:
        try:
            return {path: (size, self._id) for path, size in self._read_manifest()["files"].items()}
        except FileNotFoundError:
            return {}

    def tasks(self, listing: InputListing, into: Path) -> Iterator[CopyTask]:
        yield partial(self._unpack, into)

    def _unpack(self, into: Path, advance: ByteCallback) -> None:
        manifest = self._read_manifest()
        parts = iter(manifest["parts"])
        unwritten = memoryview(b"")
        for path, size in manifest["files"].items():
            with (into / path).open("r+b") as file:
                while file.tell() < size:
                    if not unwritten:
                        unwritten = memoryview(self._read_part(next(parts), path))
                        advance(len(unwritten))
                    count = file.write(unwritten[: size - file.tell()])
                    unwritten = unwritten[count:]

    def _read_part(self, checksum: str, path: str) -> bytes:
        try:
            data = b"".join(self._folder.child("parts").read(checksum))
        except FileNotFoundError:
            raise self._make_damage_error(repr(path)) from None
        if not hashlib.sha256(data).hexdigest().startswith(checksum):
            raise self._make_damage_error(repr(path))
        return data

    def _make_damage_error(self, what: str) -> UnusableJob:
        return UnusableJob(
            f"upload {self._id} is damaged at {what}; "
            "copy the data to a shared disk or a bucket, and name that place in `inputs`"
        )
