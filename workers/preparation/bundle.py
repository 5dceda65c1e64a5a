"""Reads the zip with a job's code.

The server has checked its entries, and zipfile never writes outside of the target.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import tempfile
import zipfile
import zlib
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import IO

from workers.preparation.context import UnusableJob
from workers.storage.folders import local_path

EVERYTHING = (".",)


def open_bundle(source: Path | IO[bytes]) -> zipfile.ZipFile:
    """Open a bundle for reading.

    Info-ZIP writes names in UTF-8 without saying so, and zipfile would garble them.
    """
    try:
        return zipfile.ZipFile(source, metadata_encoding="utf-8")
    except UnicodeDecodeError:
        return zipfile.ZipFile(source)


@contextlib.contextmanager
def _open_entries(
    url: str | None, paths: Collection[str]
) -> Iterator[list[tuple[zipfile.ZipFile, zipfile.ZipInfo]]]:
    """Open the bundle, and yield its entries at or below ``paths``, each with the open bundle.

    A bundle in an object store is downloaded first. Raises UnusableJob, OSError.
    """
    if url is None or not paths:
        yield []
        return
    try:
        with contextlib.ExitStack() as stack:
            source: Path | IO[bytes] | None = local_path(url)
            if source is None:
                import fsspec

                source = stack.enter_context(tempfile.TemporaryFile())
                with fsspec.open(url, "rb") as remote:
                    shutil.copyfileobj(remote, source)
            bundle = stack.enter_context(open_bundle(source))
            folders = tuple(f"{path}/" for path in paths)
            yield [
                (bundle, entry)
                for entry in bundle.infolist()
                if "." in paths or f"{entry.filename}/".startswith(folders)
            ]
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError) as error:
        raise UnusableJob(f"cannot unpack the bundle: {error}") from error


def unpack_bundle(url: str | None, into: Path, paths: Collection[str] = EVERYTHING) -> None:
    """Unpack the files at or below ``paths``, with their modes. Raises UnusableJob, OSError."""
    with _open_entries(url, paths) as entries:
        for bundle, entry in entries:
            target = Path(bundle.extract(entry, into))
            mode = (entry.external_attr >> 16) & 0o777  # zip keeps Unix modes in the upper bits
            # Mode 0 means that the zip has stored none. The owner may always read and write.
            if mode and target.is_file():
                os.chmod(target, mode | 0o600)


def hash_bundle_paths(url: str | None, paths: Collection[str]) -> str:
    """Return a SHA-256 of what ``unpack_bundle`` would write. Raises like it."""
    total_hash = hashlib.sha256()
    with _open_entries(url, paths) as entries:
        for bundle, entry in sorted(entries, key=lambda pair: pair[1].filename):
            with bundle.open(entry) as file:
                content_hash = hashlib.file_digest(file, "sha256").digest()  # type: ignore[arg-type]
            total_hash.update(
                repr((entry.filename, entry.external_attr >> 16, content_hash)).encode()
            )
    return total_hash.hexdigest()
