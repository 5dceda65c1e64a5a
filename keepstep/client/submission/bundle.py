"""Packs a working directory into a bundle: a zip of a job's code, named by its SHA-256.

A survey is the list of the files and empty folders to pack.

Invariants: the same files at the same commit give the same zip, byte for byte; nothing is sent
before all was packed and found within the limits.
"""

from __future__ import annotations

import hashlib
import shutil
import stat
import tempfile
import zipfile
from dataclasses import dataclass
from typing import IO

from keepstep.client.errors import BadInput
from keepstep.client.submission.file_selection import FolderSurvey, IncludedFile
from keepstep.common.formatting.units import format_mib
from keepstep.common.validation.limits import MAX_ENTRIES, MAX_PACKED, MAX_UNPACKED

MIB = 1024 * 1024
EPOCH = (1980, 1, 1, 0, 0, 0)  # the oldest time that a zip can hold


@dataclass
class PackedBundle:
    """A finished bundle in a temporary file that vanishes when it is closed."""

    sha256: str
    file: IO[bytes]


def pack_survey(survey: FolderSurvey) -> PackedBundle:
    """Pack the surveyed files and folders into a bundle. Raises BadInput."""
    target = tempfile.TemporaryFile(prefix="keepstep-pack-")  # noqa: SIM115 - handed to the caller
    try:
        with zipfile.ZipFile(target, "w", zipfile.ZIP_DEFLATED, compresslevel=6) as archive:
            for file in survey.files:
                _add_file(archive, file)
            for name in survey.folders:
                archive.writestr(describe_entry(name), b"")
            for name, content in sorted(survey.git_files.items()):
                archive.writestr(describe_entry(name, 0o755 if name.endswith("/") else 0), content)
        size = target.tell()
        if size > MAX_PACKED:
            raise BadInput(
                f"packs to {format_mib(size)}; "
                f"the limit is {format_mib(MAX_PACKED)}. {_describe_largest(survey.files)}",
                field="working_dir",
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


def check_bundle_limits(survey: FolderSurvey) -> FolderSurvey:
    """Return ``survey`` if it can be packed as a bundle. Otherwise raise BadInput."""
    files = survey.files
    if len(files) + len(survey.folders) + len(survey.git_files) > MAX_ENTRIES:
        raise BadInput(
            f"has {len(files)} files; the limit is {MAX_ENTRIES}. {_describe_largest(files)}",
            field="working_dir",
        )
    if survey.size > MAX_UNPACKED:
        raise BadInput(
            f"has {format_mib(survey.size)} in {len(files)} files; "
            f"the limit is {format_mib(MAX_UNPACKED)}. {_describe_largest(files)}",
            field="working_dir",
        )
    for file in files:
        if hides_keepstep(file.name):
            raise BadInput(
                f"{file.name}: a top-level `keepstep` module would hide the package "
                "that scripts import; rename it",
                field="working_dir",
            )
    return survey


def _describe_largest(files: tuple[IncludedFile, ...]) -> str:
    """Return advice that names the five largest paths. Files and top-level folders both count."""
    sizes: dict[str, int] = {}
    for file in files:
        top_level_name, slash, _ = file.name.partition("/")
        sizes[top_level_name + slash] = sizes.get(top_level_name + slash, 0) + file.size
        if slash:
            sizes[file.name] = file.size
    largest = sorted(sizes.items(), key=lambda item: -item[1])[:5]
    listed = ", ".join(f"{name} {format_mib(size)}" for name, size in largest)
    return (
        f"Largest: {listed}. Leave what the job does not need out with .keepstepignore; "
        "name data in `inputs`"
    )


def hides_keepstep(name: str) -> bool:
    """Return whether a file of this name would hide the package that scripts import."""
    return name == "keepstep.py" or name.startswith("keepstep/")


def describe_entry(name: str, mode: int = 0o755) -> zipfile.ZipInfo:
    """Return the zip entry for a file with this Unix mode. A folder's name ends with a slash.

    A fixed time and only two modes make the same files give the same zip.
    """
    entry = zipfile.ZipInfo(name, EPOCH)
    file_type = stat.S_IFDIR if entry.is_dir() else stat.S_IFREG
    entry.external_attr = (file_type | (0o755 if mode & stat.S_IXUSR else 0o644)) << 16
    entry.compress_type = zipfile.ZIP_STORED if entry.is_dir() else zipfile.ZIP_DEFLATED
    return entry


def _add_file(archive: zipfile.ZipFile, file: IncludedFile) -> None:
    try:
        entry = describe_entry(file.name, file.path.stat().st_mode)
        with file.path.open("rb") as source, archive.open(entry, "w") as target:
            shutil.copyfileobj(source, target)
    except OSError as error:
        raise BadInput(
            f"{file.name} cannot be read ({error.strerror})", field="working_dir"
        ) from error
    if entry.file_size != file.size:
        raise BadInput(
            f"{file.name} changed while it was packed; submit again when nothing writes to it",
            field="working_dir",
        )
