"""Checks whether an untrusted zip file is safe to unpack on training nodes.

- The check writes nothing to disk.
- Size limits apply to the unpacked bytes, not to the sizes that the archive claims.
- An accepted archive has only regular files and folders, with unique, relative names.
"""

from __future__ import annotations

import hashlib
import os
import re
import stat
import struct
import unicodedata
import zipfile
import zlib
from itertools import chain, pairwise
from pathlib import Path
from typing import BinaryIO

from keepstep.common.validation.file_paths import find_file_above
from keepstep.common.validation.limits import MAX_ENTRIES, MAX_NAME, MAX_UNPACKED
from workers.preparation.bundle import open_bundle

MAX_PART = 255  # bytes of a name between two slashes, as file systems have it
CHUNK = 1024 * 1024
DRIVE = re.compile(r"^[A-Za-z]:")
PLAIN_PATHS = "use plain relative paths with '/', as from `tar czf ../code.tgz .`"
METHODS = {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}
END_OF_DIRECTORY = b"PK\x05\x06"
ZIP64_LOCATOR = b"PK\x06\x07"
DIRECTORY_HEADER = 46  # bytes of an entry in the directory, without name, extra field and comment
END_RECORD = 22  # bytes, without its comment
MAX_COMMENT = 1 << 16  # bytes, as the zip module searches them
ZIP64_LOCATOR_BYTES = 20  # it comes just before the end record
DIRECTORY_SIZE_AT = 12  # offset in the end record
FIELD_LENGTHS_AT = 28  # offset in an entry of the directory
ENCRYPTED = 0x1  # among an entry's flags
# In bytes. Each request that reads the bundle holds its directory in memory.
MAX_DIRECTORY = 6 * 1024**2
LOCAL_HEADER = 30  # bytes, without name and extra field


class BadBundleError(Exception):
    """The archive is refused. The text names the problem, the limit and the remedy."""


def check_zip(path: Path) -> list[str]:
    """Read the whole archive, and return the names of its entries.

    Raises BadBundleError at the first problem.
    """
    try:
        with path.open("rb") as file:
            _check_directory(file)
        with open_bundle(path) as archive:
            entries = archive.infolist()
            _check_names(entries)
            _check_overlaps(entries)
            _check_content(archive, entries)
            return archive.namelist()
    except (
        zipfile.BadZipFile,
        struct.error,
        NotImplementedError,
        EOFError,
        zlib.error,
        ValueError,
        OSError,
    ) as error:
        raise BadBundleError(f"not a valid zip archive: {error}; pack it again") from error


def _check_directory(file: BinaryIO) -> None:
    """Refuse a huge central directory before the zip module creates an object per entry.

    Counts the entries, because the stored count may lie.
    """
    # A zip ends with its directory, a zip64 locator if it has one, the end record and a comment.
    # The end record gives the directory's size.
    size = file.seek(0, os.SEEK_END)
    tail_start = max(0, size - END_RECORD - MAX_COMMENT - ZIP64_LOCATOR_BYTES)
    file.seek(tail_start)
    tail = file.read()
    end_record_at = tail.rfind(END_OF_DIRECTORY)
    if end_record_at < 0 or len(tail) < end_record_at + END_RECORD:
        raise BadBundleError(
            "not a zip archive: its end record is missing; pack it again with `zip -r code.zip .`"
        )
    if tail[max(0, end_record_at - ZIP64_LOCATOR_BYTES) : end_record_at].startswith(ZIP64_LOCATOR):
        raise BadBundleError(
            f"the archive uses zip64, which the allowed {MAX_ENTRIES} entries never need; "
            "pack it again without zip64"
        )
    (directory_bytes,) = struct.unpack_from("<I", tail, end_record_at + DIRECTORY_SIZE_AT)
    check_directory_size(directory_bytes)
    file.seek(max(0, tail_start + end_record_at - directory_bytes))
    directory = file.read(directory_bytes)
    count = 0
    entry_at = 0
    while entry_at + DIRECTORY_HEADER <= len(directory):
        count += 1
        if count > MAX_ENTRIES:
            raise BadBundleError(_explain_too_many())
        # An entry ends with its name, extra field and comment.
        field_lengths = struct.unpack_from("<3H", directory, entry_at + FIELD_LENGTHS_AT)
        entry_at += DIRECTORY_HEADER + sum(field_lengths)


def check_directory_size(size: int) -> None:
    """Raise BadBundleError if a zip's directory of ``size`` bytes is too large."""
    if size > MAX_DIRECTORY:
        raise BadBundleError(
            f"the list of its files is larger than {MAX_DIRECTORY // 1024**2} MiB, "
            f"so it has very long paths or {_explain_too_many()}"
        )


def _explain_too_many() -> str:
    return (
        f"more than {MAX_ENTRIES} entries; "
        "leave data out with .keepstepignore and read it from shared storage"
    )


def _check_names(entries: list[zipfile.ZipInfo]) -> None:
    """Refuse entries of an unsafe name or kind, and names that would collide when unpacked."""
    folders: set[str] = set()
    files: set[str] = set()
    first_spellings: dict[bytes, str] = {}
    for entry in entries:
        check_name(entry.filename, entry.orig_filename)
        _check_kind(entry)
        path = entry.filename.rstrip("/")
        if path in files or path in folders:
            raise BadBundleError(f"{entry.filename!r} occurs twice; names must be unique")
        # Some file systems ignore case and Unicode forms. Find the first name that they would
        # confuse with this one.
        lookalike = first_spellings.setdefault(_hash_spelling(path), path)
        are_both_folders = entry.is_dir() and lookalike not in files  # they merge without loss
        if lookalike != path and not are_both_folders:
            raise BadBundleError(
                f"{path!r} and {lookalike!r} are the same name on some file systems; rename one"
            )
        if entry.is_dir():
            folders.add(path)
        else:
            files.add(path)
    for path in chain(files, folders):
        upper = find_file_above(path, files)
        if upper is not None:
            raise BadBundleError(
                f"{path!r} is inside {upper!r}, which is a file in the same archive; rename one"
            )
    if any(path == "keepstep.py" or path.split("/")[0] == "keepstep" for path in files):
        raise BadBundleError(
            "a top-level `keepstep` module hides the package that training scripts import; "
            "rename it"
        )


def _check_kind(entry: zipfile.ZipInfo) -> None:
    """Refuse links, special files, encryption and unusual compression."""
    name = entry.filename
    unix_mode = entry.external_attr >> 16
    if stat.S_IFMT(unix_mode) not in (0, stat.S_IFREG, stat.S_IFDIR):  # 0: no type was stored
        raise BadBundleError(
            f"{name!r} is a link or a special file; only regular files and folders are allowed"
        )
    if entry.flag_bits & ENCRYPTED:
        raise BadBundleError(f"{name!r} is encrypted; pack it without a password")
    if entry.compress_type not in METHODS:
        raise BadBundleError(
            f"{name!r} uses compression method {entry.compress_type}; "
            "only stored and deflate are allowed"
        )


def _hash_spelling(name: str) -> bytes:
    """Return the same key for names that some file systems confuse.

    It is a hash, because a second copy of all names would need too much memory.
    """
    return hashlib.blake2b(
        unicodedata.normalize("NFC", name).casefold().encode(), digest_size=12
    ).digest()


def _check_overlaps(entries: list[zipfile.ZipInfo]) -> None:
    """Refuse entries that share data, with which a small archive can unpack to a huge size."""
    for entry, following in pairwise(sorted(entries, key=lambda entry: entry.header_offset)):
        if following.header_offset < entry.header_offset + LOCAL_HEADER + entry.compress_size:
            raise BadBundleError(
                f"{entry.filename!r} overlaps with {following.filename!r}; pack the archive again"
            )


def check_name(name: str, raw: str) -> None:
    """Raise BadBundleError unless ``name`` is a plain relative path.

    ``raw``: before the zip module cleaned it.
    """
    parts = name.rstrip("/").split("/")
    if "\x00" in raw or "\\" in raw:
        raise BadBundleError(f"{raw!r} has a backslash or NUL in its name; {PLAIN_PATHS}")
    if name.startswith("/") or DRIVE.match(name) or any(part in ("", ".", "..") for part in parts):
        raise BadBundleError(f"{name!r} is not a path inside the folder; {PLAIN_PATHS}")
    # "surrogatepass" lets us measure a name that is not valid Unicode. The last check refuses it.
    if len(name.encode("utf-8", "surrogatepass")) > MAX_NAME:
        raise BadBundleError(
            f"a name of {len(name)} characters is too long; the limit is {MAX_NAME} bytes"
        )
    if any(len(part.encode("utf-8", "surrogatepass")) > MAX_PART for part in parts):
        raise BadBundleError(
            f"{name[:60]!r}... has a name of more than {MAX_PART} bytes, "
            "the limit of file systems; rename it"
        )
    try:
        name.encode("utf-8")
    except UnicodeEncodeError:
        raise BadBundleError(f"{name!r} is not valid Unicode; rename it") from None


def _check_content(archive: zipfile.ZipFile, entries: list[zipfile.ZipInfo]) -> None:
    """Unpack without writing, to count the real bytes and verify every CRC."""
    total = 0
    for entry in entries:
        if entry.is_dir():
            continue
        with archive.open(entry) as content:
            while chunk := content.read(CHUNK):
                total += len(chunk)
                if total > MAX_UNPACKED:
                    raise BadBundleError(
                        f"unpacks to more than {MAX_UNPACKED // 1024**2} MiB; "
                        "leave data out with .keepstepignore and read it from shared storage"
                    )
