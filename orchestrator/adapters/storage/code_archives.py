"""Turns an untrusted zip or tar.gz into a checked bundle in a temporary file.

Nothing is unpacked to disk. A tar.gz is rewritten as a zip, so that ``zip_check`` judges both, and
nodes read only one format.

We never strip a single top folder, because that would break ``python src/train.py``.
"""

from __future__ import annotations

import gzip
import shutil
import stat
import tarfile
import time
import zipfile
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import IO, cast

from keepstep.client.submission.bundle import EPOCH, MIB
from keepstep.common.validation.limits import MAX_ENTRIES, MAX_PACKED, MAX_UNPACKED
from orchestrator.adapters.storage import zip_check
from orchestrator.adapters.storage.bundles import BundleTooLargeError, hash_bundle
from orchestrator.adapters.storage.zip_check import BadBundleError
from workers.preparation.bundle import open_bundle

GZIP_MAGIC = b"\x1f\x8b"
TAR_MAGIC = b"ustar"
TAR_MAGIC_OFFSET = 257
HEADER_BYTES = 16 * 1024  # for the headers of one entry
MAX_GLOBAL_HEADERS = 16  # tarfile copies them for each entry; `git archive` writes one
CONVERT_S = 200.0
REPACK = "pack it again inside its folder with `zip -r code.zip .`"
LEAVE_OUT = "leave data out, and send it with `keepstep upload`"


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
        # Anything else must be a zip, which ``check_zip`` verifies below.
        shutil.copyfileobj(upload, target)
    target.flush()
    path = Path(target.name)
    sha256 = hash_bundle(path)
    return StagedBundle(path, sha256, zip_check.check_zip(path))


class _MeteredReader:
    """Limits how much tarfile may read, and for how long.

    tarfile would load a header of any size into memory. So the caller sets ``allowance`` to the
    bytes that the next entry or header may take.
    """

    def __init__(self, source: gzip.GzipFile) -> None:
        self._source = source
        self._deadline = time.monotonic() + CONVERT_S
        self.allowance = HEADER_BYTES

    def read(self, size: int) -> bytes:
        if time.monotonic() > self._deadline:
            raise BadBundleError(f"reading the tar.gz took more than {CONVERT_S:g} s; {REPACK}")
        if size > self.allowance:
            raise tarfile.ReadError("a header is too large")
        self.allowance -= size
        return self._source.read(size)


def _convert_tar(upload: IO[bytes], target: IO[bytes]) -> None:
    """Rewrite a tar.gz as a zip in ``target``. Raises BadBundleError."""
    try:
        with gzip.GzipFile(fileobj=upload, mode="rb") as unpacked:
            _copy_entries(_MeteredReader(unpacked), target)
            # Read to the end, where gzip verifies its checksum. Only zeros may follow the entries.
            padding = unpacked.read(MIB)
            if any(padding) or unpacked.read(1):
                raise tarfile.ReadError("data follows its last entry")
    except (
        tarfile.TarError,
        gzip.BadGzipFile,
        zlib.error,
        EOFError,
        ValueError,
        IndexError,
    ) as error:
        raise BadBundleError(f"not a valid tar.gz: {error}; {REPACK}") from error


def _copy_entries(reader: _MeteredReader, target: IO[bytes]) -> None:
    """Stream the entries of a tar into a new zip, within the limits for bundles."""
    total_bytes = 0
    directory_bytes = 0
    # tarfile mistakes a damaged header for the end of the archive. With a buffer of one block, it
    # reads nothing ahead, so our caller finds the unread rest and refuses the archive.
    with (
        tarfile.open(
            fileobj=cast(IO[bytes], reader), mode="r|", bufsize=tarfile.BLOCKSIZE, encoding="utf-8"
        ) as tar,
        zipfile.ZipFile(target, "w") as bundle,
    ):
        for count, member in enumerate(iter(tar.next, None), start=1):
            # Otherwise tarfile would keep all headers in memory.
            tar.members.clear()  # type: ignore[attr-defined]
            if member.size < 0 or len(tar.pax_headers or ()) > MAX_GLOBAL_HEADERS:
                raise tarfile.ReadError("a header is invalid")
            total_bytes += member.size
            if count > MAX_ENTRIES:
                raise BadBundleError(f"has more than {MAX_ENTRIES} entries; {LEAVE_OUT}")
            if total_bytes > MAX_UNPACKED:
                raise BadBundleError(f"unpacks to more than {MAX_UNPACKED // MIB} MiB; {LEAVE_OUT}")
            # The zip's directory stays in memory until the end, so check its size as it grows.
            directory_bytes += zip_check.DIRECTORY_HEADER + len(
                member.name.encode(errors="replace")
            )
            zip_check.check_directory_size(directory_bytes)
            # Let tarfile read this entry's content, and afterward only the next header.
            reader.allowance = member.size + HEADER_BYTES
            _copy_entry(tar, member, bundle)
            reader.allowance = HEADER_BYTES
            if target.tell() > MAX_PACKED:
                raise BundleTooLargeError(
                    f"as a zip, the code is larger than {MAX_PACKED // MIB} MiB; {LEAVE_OUT}"
                )


def _copy_entry(tar: tarfile.TarFile, member: tarfile.TarInfo, bundle: zipfile.ZipFile) -> None:
    """Add a file or folder of a tar to a zip, with a fixed time and mode. Refuse anything else."""
    name = member.name.removeprefix("./")
    if member.isdir() and name == ".":
        return
    # The check takes a name as zipfile has cleaned it, and its raw form. Here they are the same.
    zip_check.check_name(name, name)
    if member.isdir():
        folder = zipfile.ZipInfo(f"{name}/", EPOCH)
        folder.external_attr = (stat.S_IFDIR | 0o755) << 16  # where a zip keeps the Unix mode
        bundle.writestr(folder, b"")
        return
    if member.islnk():
        raise BadBundleError(
            f"{name!r} is a link to {member.linkname!r}; "
            "pack it again with `tar --hard-dereference -czf`"
        )
    content = tar.extractfile(member) if member.isfile() else None
    if content is None:
        raise BadBundleError(
            f"{name!r} is a link or a special file; leave it out, or {REPACK}, which follows links"
        )
    mode = 0o755 if member.mode & stat.S_IXUSR else 0o644
    entry = zipfile.ZipInfo(name, EPOCH)
    entry.external_attr = (stat.S_IFREG | mode) << 16
    entry.compress_type = zipfile.ZIP_DEFLATED
    with bundle.open(entry, "w") as copy:
        shutil.copyfileobj(content, copy)
