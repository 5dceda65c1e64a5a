"""What of a working directory is uploaded, and what is left out by which rule.

``ignore_rules`` decides about each path. Symbolic links are followed within the directory, and to
the places in LINK_TARGETS. A folder of which nothing is uploaded still exists on the nodes, so that
scripts can write into it.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.client.errors import BadInput
from keepstep.client.submission.git_commit import build_git_files
from keepstep.client.submission.ignore_rules import IgnoreRules
from keepstep.common.validation.limits import MAX_NAME

# This is an environment variable, because whoever made a link can also edit the files beside it.
LINK_TARGETS = "KEEPSTEP_LINK_TARGETS"
# These are never created as empty folders on the nodes. Python creates __pycache__ by itself.
NEVER_CREATED_FOLDERS = (".git", "__pycache__")
KEEPSTEP_FOLDER = "keepstep/"  # an empty folder of that name would hide KeepStep's own package
# An ignored folder with more subfolders or entries is made without its subfolders.
MAX_IGNORED_SUBFOLDERS = 100
MAX_IGNORED_ENTRIES = 20_000
MAX_NAMED_PATHS = 3  # of each ignore rule, in a summary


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
            {"rule": rule, "paths": sorted(names)[:MAX_NAMED_PATHS], "count": len(names)}
            for rule, names in self.left_out.items()
        ]
        return {"files": len(self.files), "bytes": self.size, "left_out": left_out}


@dataclass(frozen=True)
class _PendingFolder:
    """A folder that the walk still has to enter."""

    path: Path
    prefix: str  # what the names of its entries begin with in the zip
    ancestors: tuple[Path, ...]  # the resolved folders on the way down, itself included
    rule: str | None  # leaves out all that .keepstepignore does not bring back


def survey_folder(root: Path) -> FolderSurvey:
    """List what a folder's bundle includes and leaves out.

    It reads only the files with ignore rules, and asks git for the commit. Raises BadInput.
    """
    if not root.is_dir():
        raise BadInput(f"{root} is not a folder", field="working_dir")
    files: list[IncludedFile] = []
    folders: set[str] = set()
    left_out: dict[str, list[str]] = {}
    # ``rule`` describes the ignore rule that leaves the path out, and is None for a path to upload.
    # The name of a folder ends with a slash.
    for name, entry, rule in _walk(root):
        if rule is not None and _is_worth_naming(entry):
            left_out.setdefault(rule, []).append(name)
        if not name.endswith("/"):
            if rule is None:
                files.append(_describe_file(entry, name))
        elif (
            entry.name not in NEVER_CREATED_FOLDERS
            and not name.startswith(KEEPSTEP_FOLDER)
            and _can_be_packed(name)
        ):
            # Create each folder on the nodes, unless it is .git or __pycache__, or would hide the
            # package keepstep. An ignored one stays without files, but scripts can write into it.
            folders.add(name)
            if rule is not None:
                folders.update(_list_ignored_subfolders(entry.path, name))
    # Unpacking creates the parents of each entry, so they need no entry of their own.
    implied_folders = {f"{path}/" for file in files for path in _parents(file.name)}
    implied_folders |= {f"{path}/" for folder in folders for path in _parents(folder.rstrip("/"))}
    return FolderSurvey(
        files=tuple(sorted(files, key=lambda file: file.name)),
        folders=tuple(sorted(folders - implied_folders)),
        left_out=left_out,
        git_files=build_git_files(root.resolve(), (file.name for file in files)),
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
