"""Packs a working directory into a bundle, which is named by its SHA-256.

A survey lists the files and empty folders to pack, and what each rule leaves out. ``ignore_rules``
decides about each path. Symbolic links are followed within the directory, and to the places in
LINK_TARGETS. A folder of which nothing is uploaded still exists on the nodes, so that scripts can
write into it.

Invariants: the same files at the same commit give the same zip, byte for byte; nothing is sent
before all was packed and found within the limits.
"""

from __future__ import annotations

import hashlib
import os
import shlex
import shutil
import stat
import tempfile
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from keepstep.client.errors import BadInput
from keepstep.client.submission.git_commit import build_git_files
from keepstep.client.submission.ignore_rules import NEVER_UPLOADED, IgnoreRules
from keepstep.client.submission.parent_folders import find_used_above
from keepstep.common.formatting import format_mib
from keepstep.common.secret_files import MAX_KEY_BYTES, USE_SECRETS, is_credential, is_env_file
from keepstep.common.validation import MAX_ENTRIES, MAX_NAME, MAX_PACKED, MAX_UNPACKED

# This is an environment variable, because whoever made a link can also edit the files beside it.
LINK_TARGETS = "KEEPSTEP_LINK_TARGETS"
# These are never created as empty folders on the nodes. Python creates __pycache__ by itself.
NEVER_CREATED_FOLDERS = (*NEVER_UPLOADED, "__pycache__")
KEEPSTEP_FOLDER = "keepstep/"  # an empty folder of that name would hide KeepStep's own package
# An ignored folder with more subfolders or entries is made without its subfolders.
MAX_IGNORED_SUBFOLDERS = 100
MAX_IGNORED_ENTRIES = 20_000
MAX_NAMED_PATHS = 3  # of each ignore rule, in a summary
CREDENTIAL_RULE = f"keys and login files are never uploaded; {USE_SECRETS}"


@dataclass(frozen=True)
class IncludedFile:
    """A file to pack: ``name`` as in the zip, size in bytes."""

    name: str
    path: Path
    size: int


@dataclass(frozen=True)
class FolderSurvey:
    """What a folder's bundle includes and leaves out.

    ``files`` is sorted by name. ``folders`` has the empty folders to create. ``left_out`` has the
    names that each ignore rule leaves out, by the rule's description. ``git_files``: see
    ``build_git_files``.
    """

    files: tuple[IncludedFile, ...]
    folders: tuple[str, ...]
    left_out: dict[str, list[str]]
    git_files: dict[str, bytes]

    @property
    def size(self) -> int:
        return sum(file.size for file in self.files)

    def summary(self) -> dict[str, Any]:
        """Return the totals, and the first paths of each ignore rule, as JSON values."""
        left_out = [
            {
                "rule": rule,
                "paths": sorted(names)[: None if rule == CREDENTIAL_RULE else MAX_NAMED_PATHS],
                "count": len(names),
            }
            for rule, names in self.left_out.items()
        ]
        return {
            "files": len(self.files),
            "bytes": self.size,
            "left_out": left_out,
            "env_files": [file.name for file in self.files if is_env_file(file.name)],
        }


@dataclass(frozen=True)
class _PendingFolder:
    """A folder that the walk still has to enter."""

    path: Path
    prefix: str  # what the names of its entries begin with in the zip
    ancestors: tuple[Path, ...]  # the resolved folders on the way down, itself included
    rule: str | None  # leaves out all that .keepstepignore does not bring back


def survey_folder(root: Path) -> FolderSurvey:
    """List what a folder's bundle includes and leaves out.

    It reads ignore rules and small files, and asks git for the commit. Raises BadInput.
    """
    if not root.is_dir():
        raise BadInput(f"{root} is not a folder", field="working_dir")
    files: list[IncludedFile] = []
    folders: set[str] = set()
    left_out: dict[str, list[str]] = {CREDENTIAL_RULE: []}  # first, because a summary is cut short
    # ``rule`` describes the ignore rule that leaves the path out, and is None for a path to upload.
    # The name of a folder ends with a slash.
    for name, entry, rule in _walk(root):
        if rule is not None and _is_worth_naming(entry):
            left_out.setdefault(rule, []).append(name)
        if not name.endswith("/"):
            if rule is None:
                file = _describe_file(entry, name)
                if _exposes_credential(file):
                    left_out[CREDENTIAL_RULE].append(name)
                else:
                    files.append(file)
        elif (
            entry.name not in NEVER_CREATED_FOLDERS
            and not name.startswith(KEEPSTEP_FOLDER)
            and _can_be_packed(name)
        ):
            # Create each folder on the nodes, unless it is one like .git, or would hide the
            # package keepstep. An ignored one stays without files, but scripts can write into it.
            folders.add(name)
            if rule is not None:
                folders.update(_list_ignored_subfolders(entry.path, name))
    left_out = find_used_above(root, [file.path for file in files]) | left_out
    # Unpacking creates the parents of each entry, so they need no entry of their own.
    implied_folders = {f"{path}/" for file in files for path in _parents(file.name)}
    implied_folders |= {f"{path}/" for folder in folders for path in _parents(folder.rstrip("/"))}
    return FolderSurvey(
        files=tuple(sorted(files, key=lambda file: file.name)),
        folders=tuple(sorted(folders - implied_folders)),
        left_out={rule: names for rule, names in left_out.items() if names},
        git_files=build_git_files(root.resolve(), (file.name for file in files)),
    )


def _exposes_credential(file: IncludedFile) -> bool:
    """Return whether a file is a key or a login file, or a link that hides an env file's name."""
    target = file.path.resolve().as_posix() if file.path.is_symlink() else file.name
    content = file.path.read_bytes() if file.size <= MAX_KEY_BYTES else b""
    return (
        is_credential(file.name, content)
        or is_credential(target, b"")
        or (is_env_file(target) and not is_env_file(file.name))
    )


def _is_worth_naming(entry: os.DirEntry[str]) -> bool:
    """Return whether a user could miss an ignored path. Git also leaves out empty folders."""
    if entry.name in NEVER_CREATED_FOLDERS:
        return False
    return not os.path.isdir(entry) or any(files for _, _, files in os.walk(entry))


def _list_ignored_subfolders(path: str, name: str) -> list[str]:
    """Return the zip names of all folders below the ignored folder ``name``, which is at ``path``.

    Return none if it is so large that no script expects them, like a virtual environment.
    """
    subfolders: list[str] = []
    pending = [(path, name)]
    entry_count = 0
    while pending:
        folder, prefix = pending.pop()
        try:
            with os.scandir(folder) as entries:
                for entry in entries:
                    entry_count += 1
                    if (
                        len(subfolders) > MAX_IGNORED_SUBFOLDERS
                        or entry_count > MAX_IGNORED_ENTRIES
                    ):
                        return []
                    if (
                        entry.is_dir(follow_symlinks=False)
                        and entry.name not in NEVER_CREATED_FOLDERS
                        and _can_be_packed(f"{prefix}{entry.name}/")
                    ):
                        subfolders.append(f"{prefix}{entry.name}/")
                        pending.append((entry.path, subfolders[-1]))
        except OSError:  # it is left out anyway
            continue
    return subfolders


def _can_be_packed(name: str) -> bool:
    return "\\" not in name and name.isprintable() and len(name.encode()) <= MAX_NAME


def _parents(name: str) -> Iterator[str]:
    while "/" in name:
        name = name.rpartition("/")[0]
        yield name


def _walk(root: Path) -> Iterator[tuple[str, os.DirEntry[str], str | None]]:
    """Yield the name in the zip, the entry, and the excluding rule or None, for each path.

    The name of a folder ends with a slash. The walk enters an ignored folder only to bring files
    back. It follows links, and raises BadInput if they form a loop.
    """
    real_root = root.resolve()
    places = os.environ.get(LINK_TARGETS, "").split(os.pathsep)
    link_targets = [Path(os.path.realpath(place)) for place in places if place]
    rules = IgnoreRules(root, link_targets)
    pending = [_PendingFolder(root, prefix="", ancestors=(real_root,), rule=None)]
    while pending:
        folder = pending.pop()
        for entry in _list_entries(folder.path):
            is_folder = os.path.isdir(entry)
            name = f"{folder.prefix}{entry.name}{'/' if is_folder else ''}"
            rule = rules.find_rule(name, folder.rule)
            if rule is not None and not (is_folder and rules.brings_back_from(name)):
                yield name, entry, rule
                continue
            if entry.is_symlink():
                _check_link(entry.path, name, [real_root, *link_targets])
            yield name, entry, None
            if is_folder:
                target = Path(entry.path).resolve()
                if target in folder.ancestors:
                    raise BadInput(
                        f"{name.rstrip('/')} is a link to a folder above it; "
                        "remove it or list it in .keepstepignore",
                        field="working_dir",
                    )
                pending.append(
                    _PendingFolder(Path(entry.path), name, (*folder.ancestors, target), rule)
                )


def _check_link(link: str, name: str, allowed: list[Path]) -> None:
    """Raise BadInput if a link would upload something from outside, such as a private key."""
    target = Path(os.path.realpath(link))
    if os.path.exists(link) and not any(map(target.is_relative_to, allowed)):
        remedy = (
            f"List it in .keepstepignore, or set {LINK_TARGETS}={shlex.quote(str(target))} to "
            "upload it"
        )
        raise BadInput(
            f"{name.rstrip('/')} is a link to {target}, which is outside the folder. {remedy}",
            field="working_dir",
        )


def _list_entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(folder) as entries:
            return sorted(entries, key=lambda entry: entry.name)
    except OSError as error:
        raise BadInput(
            f"folder {folder} cannot be read ({error.strerror}); list it in .keepstepignore",
            field="working_dir",
        ) from error


def _describe_file(entry: os.DirEntry[str], name: str) -> IncludedFile:
    """Return the bundle's entry for a file. Raises BadInput if the file cannot be packed."""
    remedy = "remove it or list it in .keepstepignore"
    try:
        info = entry.stat()
    except OSError as error:
        why = (
            "is a broken link"
            if isinstance(error, FileNotFoundError)
            else f"cannot be read ({error.strerror})"
        )
        raise BadInput(f"{name} {why}; {remedy}", field="working_dir") from error
    if not stat.S_ISREG(info.st_mode):
        raise BadInput(
            f"{name} is a socket, pipe or device, not a regular file; {remedy}", field="working_dir"
        )
    if not os.access(entry.path, os.R_OK):
        raise BadInput(
            f"{name} cannot be read (Permission denied); "
            "give read permission or list it in .keepstepignore",
            field="working_dir",
        )
    try:
        name.encode()
    except UnicodeEncodeError:
        raise BadInput(
            f"{name!r} has no valid UTF-8 name; rename it or list it in .keepstepignore",
            field="working_dir",
        ) from None
    if "\\" in name:
        raise BadInput(
            f"{name} has a backslash in its name; rename it or list it in .keepstepignore",
            field="working_dir",
        )
    return IncludedFile(name, Path(entry.path), info.st_size)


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
