"""Turns an untrusted zip or tar.gz into a checked bundle in a temporary file.

Nothing is unpacked to disk. A tar.gz is rewritten as a zip, so that nodes read only one format.
We never strip a single top folder, because that would break ``python src/train.py``.
"""

from __future__ import annotations

import gzip
import hashlib
import shutil
import stat
import tarfile
import zipfile
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from keepstep.client.submission.bundle import MIB, describe_entry, hides_keepstep
from keepstep.common.validation.file_paths import is_plain_path
from keepstep.common.validation.limits import MAX_ENTRIES, MAX_PACKED, MAX_UNPACKED
from workers.preparation.bundle import open_bundle

GZIP_MAGIC = b"\x1f\x8b"
TAR_MAGIC = b"ustar"
TAR_MAGIC_OFFSET = 257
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


def stage_bundle(upload: IO[bytes], target: IO[bytes]) -> StagedBundle:
    """Write ``upload`` as a zip to the named file ``target``.

    Equal uploads give equal bundles. Raises BadBundleError, OSError.
    """
    upload.seek(0)
    head = upload.read(tarfile.BLOCKSIZE)
    upload.seek(0)
    if head.startswith(GZIP_MAGIC):
        _convert_tar(upload, target)
    elif head.startswith(TAR_MAGIC, TAR_MAGIC_OFFSET):
        # Zipfile would find a zip among its files, and read only that.
        raise BadBundleError("is a tar without compression; run `gzip` on it, and send the tar.gz")
    else:
        shutil.copyfileobj(upload, target)
    target.flush()
    return check_bundle(Path(target.name))


def check_bundle(path: Path) -> StagedBundle:
    """Read a whole zip, and check that nodes can safely unpack it. Raises BadBundleError."""
    if path.stat().st_size > MAX_PACKED:
        raise BundleTooLargeError(f"the bundle is larger than {MAX_PACKED // MIB} MiB; {LEAVE_OUT}")
    try:
        with open_bundle(path) as archive:
            entries = archive.infolist()
            # Zipfile never unpacks more than the size that an entry claims.
            _check_totals(len(entries), sum(entry.file_size for entry in entries))
            for entry in entries:
                _check_entry(entry)
            damaged = archive.testzip()
    except (*ARCHIVE_ERRORS, OSError) as error:  # OSError: it has sought before the start
        raise BadBundleError(f"not a valid zip archive: {error}; {REPACK}") from error
    if damaged is not None:
        raise BadBundleError(f"{damaged!r} is damaged; {REPACK}")
    with path.open("rb") as content:
        sha256 = hashlib.file_digest(content, "sha256").hexdigest()
    return StagedBundle(path, sha256, [entry.filename for entry in entries])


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
