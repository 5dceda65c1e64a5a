"""Code bundles: zip files named after their sha256.

A bundle under its final name is complete, checked and never changes. Partial files of a killed
server are removed by ``remove_parts``.
"""

from __future__ import annotations

import logging
import re
import threading
import time
import uuid
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import fsspec
from pydantic import TypeAdapter

from keepstep.client.submission.git_commit import COMMIT_RECORD
from orchestrator.jobs.model.entities import CodeCommit
from orchestrator.storage.code_archives import ARCHIVE_ERRORS, BadBundleError
from workers.preparation.bundle import open_bundle
from workers.storage.folders import open_folder

_log = logging.getLogger(__name__)
YOUNG_S = 3600.0  # asking for an older bundle renews it
SHA256 = re.compile(r"[0-9a-f]{64}")
PART = re.compile(r"[0-9a-f]{64}\.zip\.part-[0-9a-f]{32}")  # a partial file
MAX_RECORD_BYTES = 8192
_COMMIT = TypeAdapter(CodeCommit)


class BundleStore:
    """The bundles in one folder or fsspec URL: ``<root>/<sha256>.zip``.

    ``require_home`` raises OSError if the storage is not mounted.
    """

    def __init__(self, root: str, require_home: Callable[[], None] = lambda: None) -> None:
        self._require_home = require_home
        self._fs, self._root = fsspec.url_to_fs(root, use_listings_cache=False)
        self._folder = open_folder(root)
        # Keeps ``remove_older`` from removing a bundle that is being renewed.
        self._change_lock = threading.Lock()

    def exists(self, sha: str) -> bool:
        return SHA256.fullmatch(sha) is not None and bool(
            self._fs.exists(f"{self._root}/{_file_name(sha)}")
        )

    def renew(self, sha: str) -> bool:
        """Reset a bundle's age, and return whether it exists. Raises OSError.

        Retention deletes old bundles that no job uses, and the job for this one may not be
        submitted yet. A bundle younger than YOUNG_S is left alone.
        """
        if self._is_older(sha, time.time() - YOUNG_S):
            target = f"{self._root}/{_file_name(sha)}"
            try:
                with self._change_lock:
                    # Copy it onto itself: object stores have no other way to change its time.
                    self._write_atomically(target, lambda part: self._fs.cp_file(target, part))
            except FileNotFoundError:  # removed meanwhile
                pass
            except OSError as error:
                _log.warning(
                    "bundle %s exists, but storage refuses to reset its age, "
                    "so it may be deleted too early: %s",
                    sha,
                    error,
                )
        return self.exists(sha)

    def store(self, sha: str, file: Path) -> None:
        """Store a bundle that ``check_bundle`` has accepted, or renew it. Raises OSError."""
        if not self.renew(sha):
            self._write_atomically(
                f"{self._root}/{_file_name(sha)}", lambda part: self._fs.put_file(str(file), part)
            )

    @contextmanager
    def open(self, sha: str) -> Iterator[zipfile.ZipFile]:
        """Open a stored bundle for reading. Raises OSError, BadZipFile."""
        with (
            self._fs.open(f"{self._root}/{_file_name(sha)}", "rb") as file,
            open_bundle(file) as archive,
        ):
            yield archive

    def list_files(self, sha: str) -> list[str] | None:
        """Return the names of a bundle's entries; None if it cannot be read."""
        try:
            with self.open(sha) as archive:
                return archive.namelist()
        except (OSError, zipfile.BadZipFile):
            return None

    def read_commit(self, sha: str) -> CodeCommit | None:
        """Return the commit that a bundle names; None if it has no valid, readable record."""
        try:
            with self.open(sha) as archive, archive.open(COMMIT_RECORD) as record:
                return _COMMIT.validate_json(record.read(MAX_RECORD_BYTES))
        except (*ARCHIVE_ERRORS, OSError):
            return None

    def older_than(self, moment: float) -> set[str]:
        """Return the sha256 of the bundles that were last stored or renewed before a Unix time.

        Raises OSError.
        """
        hashes = (name.removesuffix(".zip") for name in self._list_names())
        return {sha for sha in hashes if self._is_older(sha, moment)}

    def remove_older(self, sha: str, moment: float) -> bool:
        """Remove a bundle unless it was stored or renewed since ``moment``.

        Return whether it was removed. Raises OSError.
        """
        with self._change_lock:
            if not self._is_older(sha, moment):
                return False
            self._fs.rm_file(f"{self._root}/{_file_name(sha)}")
            return True

    def remove_parts(self, moment: float) -> None:
        """Remove partial files that have not grown since the Unix time ``moment``.

        Killed servers leave them behind. Raises OSError.
        """
        for name in self._list_names():
            if PART.fullmatch(name) is not None and self._was_written_before(name, moment):
                self._fs.rm_file(f"{self._root}/{name}")

    def _list_names(self) -> list[str]:
        if not self._fs.exists(self._root):
            return []
        return [str(path).rpartition("/")[2] for path in self._fs.ls(self._root, detail=False)]

    def _is_older(self, sha: str, moment: float) -> bool:
        return SHA256.fullmatch(sha) is not None and self._was_written_before(
            _file_name(sha), moment
        )

    def _was_written_before(self, name: str, moment: float) -> bool:
        try:
            return bool(self._fs.modified(f"{self._root}/{name}").timestamp() < moment)
        except (FileNotFoundError, NotImplementedError):
            # Removed, or in storage without times, which keeps all bundles.
            return False

    def _write_atomically(self, target: str, write: Callable[[str], object]) -> None:
        """Let ``write`` fill a partial file, then rename it, so no reader sees half a bundle."""
        self._require_home()
        part = f"{target}.part-{uuid.uuid4().hex}"
        try:
            self._folder.make()
            write(part)
            self._fs.mv(part, target)
        finally:
            if self._fs.exists(part):
                self._fs.rm(part)


def _file_name(sha: str) -> str:
    if SHA256.fullmatch(sha) is None:
        raise BadBundleError(
            f"{sha[:80]!r} is not a sha256, which has 64 characters from 0-9 and a-f"
        )
    return f"{sha}.zip"
