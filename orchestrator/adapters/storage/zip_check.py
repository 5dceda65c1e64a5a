"""Checks whether an untrusted zip file is safe to unpack on training nodes.

- The check writes nothing to disk.
- Size limits apply to the unpacked bytes, not to the sizes that the archive claims.
- An accepted archive has only regular files and folders, with unique, relative names.
"""

from __future__ import annotations

import hashlib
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

MAX_PART = 255  # of these between two slashes, as file systems have it
CHUNK = 1024 * 1024
DRIVE = re.compile(r"^[A-Za-z]:")
PLAIN_PATHS = "use plain relative paths with '/', as from `tar czf ../code.tgz .`"
METHODS = {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}
END_OF_DIRECTORY = b"PK\x05\x06"
ZIP64_LOCATOR = b"PK\x06\x07"
DIRECTORY_HEADER = 46  # bytes of an entry in the directory, without name, extra field and comment
# bytes; each request that reads the bundle holds its directory in memory.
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
            _count_entries(file)
        with open_bundle(path) as archive:
            entries = archive.infolist()
            _check_names(entries)
            _check_places(entries)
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


def _count_entries(file: BinaryIO) -> None:
    """Refuse huge directories before the zip module creates an object per entry.

    Counts the entries, because the stored count may lie.
    """
    size = file.seek(0, 2)
    # The end record with its longest comment, and the zip64 locator before it.
    start = max(0, size - 65_558 - 20)
    file.seek(start)
    tail = file.read()
    at = tail.rfind(END_OF_DIRECTORY)
    if at < 0 or len(tail) < at + 22:
        raise BadBundleError(
            "not a zip archive: its end record is missing; pack it again with `zip -r code.zip .`"
        )
    if tail[max(0, at - 20) : at].startswith(ZIP64_LOCATOR):
        raise BadBundleError(
            f"the archive uses zip64, which the allowed {MAX_ENTRIES} entries never need; "
            "pack it again without zip64"
        )
    (length,) = struct.unpack_from("<I", tail, at + 12)
    check_directory_size(length)
    file.seek(max(0, start + at - length))
    directory = file.read(length)
    count = line = 0
    while line + DIRECTORY_HEADER <= len(directory):
        count += 1
        if count > MAX_ENTRIES:
            raise BadBundleError(_too_many())
        # Name, extra field, comment.
        line += DIRECTORY_HEADER + sum(struct.unpack_from("<3H", directory, line + 28))


def check_directory_size(size: int) -> None:
    """Raise BadBundleError if a zip's directory of ``size`` bytes is too large."""
    if size > MAX_DIRECTORY:
        raise BadBundleError(
            f"the list of its files is larger than {MAX_DIRECTORY // 1024**2} MiB, "
            f"so it has very long paths or {_too_many()}"
        )


def _too_many() -> str:
    return (
        f"more than {MAX_ENTRIES} entries; "
        "leave data out with .keepstepignore and read it from shared storage"
    )


def _check_names(entries: list[zipfile.ZipInfo]) -> None:
    folders: set[str] = set()
    spelled: dict[bytes, str] = {}
    files: set[str] = set()
    for entry in entries:
        name = entry.filename
        check_name(name, entry.orig_filename)
        mode = entry.external_attr >> 16
        if stat.S_IFMT(mode) not in (0, stat.S_IFREG, stat.S_IFDIR):
            raise BadBundleError(
                f"{name!r} is a link or a special file; only regular files and folders are allowed"
            )
        if entry.flag_bits & 0x1:
            raise BadBundleError(f"{name!r} is encrypted; pack it without a password")
        if entry.compress_type not in METHODS:
            raise BadBundleError(
                f"{name!r} uses compression method {entry.compress_type}; "
                "only stored and deflate are allowed"
            )
        plain = name.rstrip("/")
        if plain in files or plain in folders:
            raise BadBundleError(f"{name!r} occurs twice; names must be unique")
        other = spelled.setdefault(_hash_spelling(plain), plain)
        # Two folders merge without loss.
        if other != plain and not (entry.is_dir() and other not in files):
            raise BadBundleError(
                f"{plain!r} and {other!r} are the same name on some file systems; rename one"
            )
        if entry.is_dir():
            folders.add(plain)
        else:
            files.add(plain)
    for plain in chain(files, folders):
        upper = find_file_above(plain, files)
        if upper is not None:
            raise BadBundleError(
                f"{plain!r} is inside {upper!r}, which is a file in the same archive; rename one"
            )
    if any(plain == "keepstep.py" or plain.split("/")[0] == "keepstep" for plain in files):
        raise BadBundleError(
            "a top-level `keepstep` module hides the package that training scripts import; "
            "rename it"
        )


def _hash_spelling(name: str) -> bytes:
    """Return the same key for names that some file systems confuse.

    A second copy of all names would need too much memory.
    """
    return hashlib.blake2b(
        unicodedata.normalize("NFC", name).casefold().encode(), digest_size=12
    ).digest()


def _check_places(entries: list[zipfile.ZipInfo]) -> None:
    """Refuse entries that share data: a small archive could otherwise unpack to an
    enormous size.
    """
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
