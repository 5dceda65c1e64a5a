"""Code bundles: checked zip files that are named after their sha256.

An upload is an untrusted zip or tar.gz, and nothing of it is unpacked to disk. A tar.gz is
rewritten as a zip, so that nodes read only one format.

A bundle under its final name is complete, checked and never changes. Partial files of a killed
server are removed by ``remove_parts``.
"""

import errno
import gzip
import hashlib
import logging
import posixpath
import re
import shutil
import stat
import tarfile
import tempfile
import threading
import time
import uuid
import zipfile
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import fsspec
from pydantic import TypeAdapter

from keepstep.client.submission.bundle import MIB, describe_entry, hides_keepstep
from keepstep.client.submission.git_commit import COMMIT_RECORD
from keepstep.common.secret_files import MAX_KEY_BYTES, USE_SECRETS, is_credential
from keepstep.common.validation import MAX_ENTRIES, MAX_PACKED, MAX_UNPACKED, is_plain_path
from orchestrator.jobs.model.entities import CodeCommit
from workers.files.tree import format_file_names
from workers.preparation.working_dir import open_bundle
from workers.storage.folders import open_folder

_log = logging.getLogger(__name__)

GZIP_MAGIC = b"\x1f\x8b"
TAR_MAGIC = b"ustar"
TAR_MAGIC_OFFSET = 257
_ADDED_BY_MACOS = ("__MACOSX/", ".DS_Store", "._")
REPACK = "pack it again inside its folder with `zip -r code.zip .`"
LEAVE_OUT = "leave data out, and read it from shared storage"
# What zipfile, tarfile and gzip raise for a damaged, encrypted or unusual archive.
ARCHIVE_ERRORS = (
    zipfile.BadZipFile,
    tarfile.TarError,
    gzip.BadGzipFile,
    zlib.error,
    EOFError,
    LookupError,
    RuntimeError,
    ValueError,
)


class BadBundleError(Exception):
    """The archive is refused. The text names the problem, the limit and the remedy."""


class BundleTooLargeError(BadBundleError):
    """The bundle has more than MAX_PACKED bytes."""


@dataclass(frozen=True)
class StagedBundle:
    """A bundle that is checked, but not stored yet. ``files``: the names of its entries."""

    path: Path
    sha256: str
    files: list[str]

    def find_copy(self, content: bytes) -> str | None:
        """Return the name of a file with the size and checksum of ``content``."""
        wanted = (len(content), zlib.crc32(content))
        with open_bundle(self.path) as bundle:
            for entry in bundle.infolist():
                if (entry.file_size, entry.CRC) == wanted:
                    return entry.filename
        return None


def stage_bundle(upload: IO[bytes], target: IO[bytes], command: object) -> StagedBundle:
    """Write ``upload`` as a zip to the named file ``target``.

    ``command``: see ``place_entries``. Equal arguments give equal bundles. Raises BadBundleError,
    OSError.
    """
    upload.seek(0)
    head = upload.read(tarfile.BLOCKSIZE)
    upload.seek(0)
    if head.startswith(GZIP_MAGIC):
        with tempfile.TemporaryFile(prefix="keepstep-bundle-") as converted:
            _convert_tar(upload, converted)
            _copy_zip(converted, target, command)
    elif head.startswith(TAR_MAGIC, TAR_MAGIC_OFFSET):
        # Zipfile would find a zip among its files, and read only that.
        raise BadBundleError("is a tar without compression; run `gzip` on it, and send the tar.gz")
    else:
        _copy_zip(upload, target, command)
    target.flush()
    return check_bundle(Path(target.name))


def check_bundle(path: Path) -> StagedBundle:
    """Read a whole zip, and check that nodes can safely unpack it. Raises BadBundleError."""
    if path.stat().st_size > MAX_PACKED:
        raise BundleTooLargeError(f"the bundle is larger than {MAX_PACKED // MIB} MiB; {LEAVE_OUT}")
    with _open_upload(path) as archive:
        entries = archive.infolist()
        for entry in entries:
            _check_entry(entry)
        damaged = archive.testzip()
        if damaged is not None:
            raise BadBundleError(f"{damaged!r} is damaged; {REPACK}")
        _refuse_credentials(archive)
    with path.open("rb") as content:
        sha256 = hashlib.file_digest(content, "sha256").hexdigest()
    return StagedBundle(path, sha256, [entry.filename for entry in entries])


@contextmanager
def _open_upload(source: Path | IO[bytes]) -> Iterator[zipfile.ZipFile]:
    """Open a zip that is within the limits. Raises BadBundleError, also while it is read."""
    try:
        with open_bundle(source) as archive:
            entries = archive.infolist()
            # Zipfile never unpacks more than the size that an entry claims.
            _check_totals(len(entries), sum(entry.file_size for entry in entries))
            yield archive
    except (*ARCHIVE_ERRORS, OSError) as error:  # OSError: it has sought before the start
        if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):  # our disk is at fault
            raise
        raise BadBundleError(f"not a valid zip archive: {error}; {REPACK}") from error


def _copy_zip(source: IO[bytes], target: IO[bytes], command: object) -> None:
    """Copy a zip, byte for byte unless an entry needs another path. Raises BadBundleError."""
    with _open_upload(source) as archive:
        paths = place_entries(archive.namelist(), command)
        if all(path == name for name, path in paths.items()):
            source.seek(0)
            shutil.copyfileobj(source, target)
            return
        with zipfile.ZipFile(target, "w") as bundle:
            for entry in archive.infolist():
                entry.filename = paths[entry.filename]
                if entry.filename:
                    _check_entry(entry)
                    placed = describe_entry(entry.filename, entry.external_attr >> 16)
                    with archive.open(entry) as content, bundle.open(placed, "w") as copy:
                        shutil.copyfileobj(content, copy)


def place_entries(names: Collection[str], command: object) -> dict[str, str]:
    """Return each entry's path in the working directory, or "" to leave it out.

    Some tools of Windows write backslashes. Finder and GitHub put all files into one top folder,
    which we remove if the job's ``command``, not yet validated, is meant to run inside it.
    """
    paths = {name: name.replace("\\", "/").removeprefix("./") for name in names}
    own_paths = {path for path in paths.values() if path and not path.startswith(_ADDED_BY_MACOS)}
    tops = {path.partition("/")[0] for path in own_paths}
    if len(tops) != 1 or not _runs_inside(command, top := tops.pop(), own_paths):
        return paths
    return {name: path[len(top) + 1 :] if path in own_paths else "" for name, path in paths.items()}


def _runs_inside(command: object, top: str, paths: Collection[str]) -> bool:
    """Return whether the command names a file or module in ``top`` before it names ``top``."""
    text = " ".join(map(str, command)) if isinstance(command, list) else str(command)
    for word in map(posixpath.normpath, re.findall(r"[\w./+@-]+", text)):
        module = word.replace(".", "/")
        files = (word, f"{module}.py", f"{module}/__main__.py")
        if word == top or any(file in paths for file in files):
            return False
        # A top folder named .. must stay, so that the archive is refused.
        is_folder = f"cd {word}" in text and any(p.startswith(f"{top}/{word}/") for p in paths)
        if top.strip(".") and (is_folder or any(f"{top}/{file}" in paths for file in files)):
            return True
    return False


def _check_totals(count: int, size: int) -> None:
    if count > MAX_ENTRIES:
        raise BadBundleError(f"has more than {MAX_ENTRIES} entries; {LEAVE_OUT}")
    if size > MAX_UNPACKED:
        raise BadBundleError(f"unpacks to more than {MAX_UNPACKED // MIB} MiB; {LEAVE_OUT}")


def _check_entry(entry: zipfile.ZipInfo) -> None:
    name = entry.filename
    if not is_plain_path(name.removesuffix("/")):
        raise BadBundleError(f"{name!r} is not a path inside the folder; {REPACK}")
    file_type = stat.S_IFMT(entry.external_attr >> 16)
    if file_type not in (0, stat.S_IFREG, stat.S_IFDIR):  # 0: no type was stored
        raise BadBundleError(_explain_link(name))
    if entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        raise BadBundleError(f"{name!r} is neither stored nor deflated; {REPACK}")
    if not entry.is_dir() and hides_keepstep(name):
        raise BadBundleError(
            "a top-level `keepstep` module hides the package that training scripts import; "
            "rename it"
        )


def _refuse_credentials(archive: zipfile.ZipFile) -> None:
    names = [
        entry.filename
        for entry in archive.infolist()
        if not entry.is_dir()
        and is_credential(
            entry.filename, archive.read(entry) if entry.file_size <= MAX_KEY_BYTES else b""
        )
    ]
    if names:
        raise BadBundleError(
            f"contains keys or login files: {format_file_names(map(repr, names))}. All viewers of "
            f"a job can download its code. Pack it without them, and {USE_SECRETS}"
        )


def _explain_link(name: str) -> str:
    return f"{name!r} is a link or a special file; leave it out, or {REPACK}, which follows links"


def _convert_tar(upload: IO[bytes], target: IO[bytes]) -> None:
    """Rewrite a tar.gz as a zip in ``target``. Raises BadBundleError."""
    total_bytes = 0
    try:
        with (
            gzip.GzipFile(fileobj=upload, mode="rb") as unpacked,
            tarfile.open(fileobj=unpacked, mode="r:", encoding="utf-8") as tar,
            zipfile.ZipFile(target, "w") as bundle,
        ):
            for count, member in enumerate(tar, start=1):
                if member.size < 0:
                    raise tarfile.ReadError("a header is invalid")
                total_bytes += member.size
                _check_totals(count, total_bytes)
                _copy_entry(tar, member, bundle)
            # Tarfile takes a damaged header for the end. At the real one, gzip checks its CRC.
            if any(unpacked.read(MIB)) or unpacked.read(1):
                raise tarfile.ReadError("data follows its last entry")
    except ARCHIVE_ERRORS as error:
        raise BadBundleError(f"not a valid tar.gz: {error}; {REPACK}") from error


def _copy_entry(tar: tarfile.TarFile, member: tarfile.TarInfo, bundle: zipfile.ZipFile) -> None:
    name = member.name.removeprefix("./")
    if member.isdir():
        if name != ".":
            bundle.writestr(describe_entry(f"{name}/"), b"")
        return
    content = tar.extractfile(member) if member.isfile() else None
    if content is None:
        raise BadBundleError(_explain_link(name))
    with bundle.open(describe_entry(name, member.mode), "w") as copy:
        shutil.copyfileobj(content, copy)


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
        except OSError, zipfile.BadZipFile:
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
        except FileNotFoundError, NotImplementedError:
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
