"""Packs a working directory into a bundle, on the client.

Invariants: the same files give the same zip, byte for byte; nothing is sent before all was packed
and found within the limits.
"""

from __future__ import annotations

import hashlib
import os
import stat
import tempfile
import zipfile
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from keepstep.client.errors import BadInput
from keepstep.client.submission.file_selection import FolderSurvey, IncludedFile, survey_folder
from keepstep.common.formatting.units import format_mib
from keepstep.common.validation.limits import MAX_ENTRIES, MAX_PACKED, MAX_UNPACKED

MIB = 1024 * 1024
CHUNK = MIB
EPOCH = (1980, 1, 1, 0, 0, 0)  # the oldest time that a zip can hold


@dataclass
class PackedBundle:
    """A finished bundle in a temporary file that vanishes when it is closed."""

    sha256: str
    file: IO[bytes]


def pack_folder(folder: Path) -> PackedBundle:
    """Pack a folder into a bundle. Raises BadInput."""
    return pack_survey(check_bundle_limits(survey_folder(folder)))


def pack_survey(found: FolderSurvey) -> PackedBundle:
    """Pack the surveyed files and folders into a bundle. Raises BadInput."""
    target = tempfile.TemporaryFile(prefix="keepstep-pack-")  # noqa: SIM115 - handed to the caller
    try:
        with zipfile.ZipFile(target, "w", zipfile.ZIP_DEFLATED, compresslevel=6) as archive:
            for file in found.files:
                _add_file(archive, file)
            for name in found.folders:
                _add_folder(archive, name)
        size = target.tell()
        if size > MAX_PACKED:
            raise BadInput(
                f"working_dir: packs to {format_mib(size)}; "
                f"the limit is {format_mib(MAX_PACKED)}. {_describe_largest(found.files)}"
            )
        target.seek(0)
        digest = hashlib.sha256()
        while block := target.read(1 << 20):
            digest.update(block)
        target.seek(0)
    except BaseException:
        target.close()
        raise
    return PackedBundle(digest.hexdigest(), target)


def check_bundle_limits(found: FolderSurvey) -> FolderSurvey:
    """Return ``found`` if it can be packed as a bundle. Otherwise raise BadInput."""
    files = found.files
    if len(files) + len(found.folders) > MAX_ENTRIES:
        raise BadInput(
            f"working_dir: has {len(files)} files; the limit is {MAX_ENTRIES}. "
            f"{_describe_largest(files)}"
        )
    if found.size > MAX_UNPACKED:
        raise BadInput(
            f"working_dir: has {format_mib(found.size)} in {len(files)} files; "
            f"the limit is {format_mib(MAX_UNPACKED)}. {_describe_largest(files)}"
        )
    clash = next(
        (f.name for f in files if f.name == "keepstep.py" or f.name.startswith("keepstep/")), None
    )
    if clash is not None:
        raise BadInput(
            f"working_dir: {clash}: a top-level `keepstep` module would hide the package that "
            "scripts import; rename it"
        )
    return found


def _describe_largest(files: tuple[IncludedFile, ...]) -> str:
    """The five largest paths, whole folders at the top level taken as one."""
    sizes: dict[str, int] = {}
    for found in files:
        top, slash, _ = found.name.partition("/")
        sizes[top + slash] = sizes.get(top + slash, 0) + found.size
        if slash:
            sizes[found.name] = found.size
    largest = sorted(sizes.items(), key=lambda item: -item[1])[:5]
    listed = ", ".join(f"{name} {format_mib(size)}" for name, size in largest)
    return (
        f"Largest: {listed}. Leave what the job does not need out with .keepstepignore; "
        "send data with `keepstep upload`"
    )


def _add_file(archive: zipfile.ZipFile, found: IncludedFile) -> None:
    """Add one file; exactly the size that was counted, so that a file that changes meanwhile is
    noticed.
    """
    info = zipfile.ZipInfo(found.name, EPOCH)
    info.compress_type = zipfile.ZIP_DEFLATED
    info.file_size = found.size  # from 2 GiB on an entry has another form
    try:
        with found.path.open("rb") as source:
            mode = os.fstat(source.fileno()).st_mode
            info.external_attr = (stat.S_IFREG | (0o755 if mode & 0o100 else 0o644)) << 16
            written = 0
            with archive.open(info, "w") as target:
                while chunk := source.read(CHUNK):
                    written += len(chunk)
                    if written > found.size:
                        break
                    target.write(chunk)
    except OSError as error:
        raise BadInput(f"working_dir: {found.name} cannot be read ({error.strerror})") from error
    if written != found.size:
        raise BadInput(
            f"working_dir: {found.name} changed while it was packed; "
            "submit again when nothing writes to it"
        )


def _add_folder(archive: zipfile.ZipFile, name: str) -> None:
    info = zipfile.ZipInfo(name, EPOCH)
    # The second is what DOS calls a folder.
    info.external_attr = (stat.S_IFDIR | 0o755) << 16 | 0x10
    archive.writestr(info, b"")
