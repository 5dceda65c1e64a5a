"""What of a working directory is uploaded, and what is left out by which rule.

Left out are ``.git`` and whatever ``.keepstepignore`` or ``.gitignore`` name (same syntax; the
first that exists in a folder counts for that folder). Symbolic links are followed within the
directory, and to the places in LINK_TARGETS. A folder of which nothing is uploaded still exists on
the nodes, so that scripts can write into it.
"""

from __future__ import annotations

import os
import shlex
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import pathspec

from keepstep.client.errors import BadInput
from keepstep.common.validation.limits import MAX_NAME

IGNORE_FILES = (".keepstepignore", ".gitignore")
# This is an environment variable, because whoever made a link can also edit the files beside it.
LINK_TARGETS = "KEEPSTEP_LINK_TARGETS"
ALWAYS_LEFT_OUT = ".git"
# These are never created as empty folders on the nodes. Python creates __pycache__ by itself.
NEVER_CREATED_FOLDERS = (ALWAYS_LEFT_OUT, "__pycache__")
KEEPSTEP_FOLDER = "keepstep/"  # an empty folder of that name would hide KeepStep's own package
# An ignored folder with more subfolders or entries is made without its subfolders.
MAX_IGNORED_SUBFOLDERS = 100
MAX_IGNORED_ENTRIES = 20_000
MAX_LISTED_PER_SUFFIX = 5  # more files of one kind in one folder are listed as one entry
# How many ignored paths a job remembers.
MAX_NAMED_PATHS = 100
MAX_NAMED_BYTES = 8192
# For the sizes of folders that are left out, which may hold millions of files.
MEASURING_LIMIT_S = 1.0


@dataclass(frozen=True)
class IncludedFile:
    """A file to pack: ``name`` as in the zip, size in bytes."""

    name: str
    path: Path
    size: int


@dataclass(frozen=True)
class ExcludedPath:
    """A file, a folder (``data/``) or many files of one kind (``data/*.npy``) that are not sent.

    ``rule`` describes the ignore rule that leaves it out. ``size`` is in bytes. ``at_least`` is
    true if measuring ran out of time, so the real size may be larger.
    """

    name: str
    rule: str
    size: int
    at_least: bool = False


@dataclass(frozen=True)
class FolderSurvey:
    """What a folder's bundle includes and leaves out.

    ``files`` is sorted by name. ``folders`` has the empty folders to create. ``left_out`` is sorted
    by size, largest first.
    """

    files: tuple[IncludedFile, ...]
    folders: tuple[str, ...]
    left_out: tuple[ExcludedPath, ...]

    @property
    def size(self) -> int:
        return sum(file.size for file in self.files)

    def rules(self) -> dict[str, str]:
        """Return the ignore rule of each excluded path, for the job spec's ``left_out``.

        It lists the largest paths, as many as fit the limits.
        """
        kept: dict[str, str] = {}
        bytes_left = MAX_NAMED_BYTES
        for item in self.left_out[:MAX_NAMED_PATHS]:
            bytes_left -= len(item.name) + len(item.rule)
            if bytes_left < 0:
                break
            # Skip names that are too long, unprintable, or have a backslash.
            if _can_be_packed(item.name):
                kept[item.name] = item.rule
        return kept

    def summary(self) -> dict[str, Any]:
        """Return the totals and the largest excluded paths as JSON values."""
        left_out = [
            {"path": item.name, "bytes": item.size, "at_least": item.at_least, "rule": item.rule}
            for item in self.left_out[:MAX_NAMED_PATHS]
        ]
        return {
            "files": len(self.files),
            "bytes": self.size,
            "left_out": left_out,
            "left_out_count": len(self.left_out),
        }


class _RuleMatch(NamedTuple):
    """The ignore rule that matches a path. A rule that begins with "!" does not exclude it."""

    excludes: bool
    description: str


class _IgnoreFile:
    """One file of ignore rules.

    ``name`` as in the zip; its rules hold for what lies below ``prefix``.
    """

    def __init__(self, name: str, prefix: str, text: str) -> None:
        self._name = name
        self._prefix = prefix
        self._lines = [(number, line) for number, line in enumerate(text.splitlines(), 1) if line]
        self._spec = pathspec.GitIgnoreSpec.from_lines([line for _, line in self._lines])

    def match_rule(self, name: str) -> _RuleMatch | None:
        """Return the rule that decides about the path ``name``, or None if no rule matches."""
        result = self._spec.check_file(name.removeprefix(self._prefix))
        if result.include is None or result.index is None:
            return None
        number, line = self._lines[result.index]
        description = f"{self._name} line {number} ({line.strip()[:100]})"
        # For pathspec, "include" means that the path belongs to the ignored ones.
        return _RuleMatch(excludes=result.include, description=description)


@dataclass(frozen=True)
class _PendingFolder:
    """A folder that the walk still has to enter."""

    path: Path
    prefix: str  # what the names of its entries begin with in the zip
    ancestors: tuple[Path, ...]  # the resolved folders on the way down, itself included
    rules: tuple[_IgnoreFile, ...]


def survey_folder(root: Path) -> FolderSurvey:
    """List what a folder's bundle includes and leaves out.

    It reads only the files with ignore rules. Raises BadInput.
    """
    if not root.is_dir():
        raise BadInput(f"working_dir: {root} is not a folder")
    files: list[IncludedFile] = []
    folders: set[str] = set()
    left_out: list[ExcludedPath] = []
    deadline = time.monotonic() + MEASURING_LIMIT_S
    # ``rule`` describes the ignore rule that leaves the path out, and is None for a path to upload.
    # The name of a folder ends with a slash.
    for name, entry, rule in _walk(root):
        if rule is not None:
            size, ran_out_of_time = _measure_size(entry, deadline)
            left_out.append(ExcludedPath(name, rule, size, at_least=ran_out_of_time))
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
    largest_first = sorted(_group_by_kind(left_out), key=lambda item: (-item.size, item.name))
    return FolderSurvey(
        files=tuple(sorted(files, key=lambda file: file.name)),
        folders=tuple(sorted(folders - implied_folders)),
        left_out=tuple(largest_first),
    )


def _group_by_kind(left_out: list[ExcludedPath]) -> Iterator[ExcludedPath]:
    """Merge many files with the same folder, suffix and rule into one entry like `data/*.npy`."""
    by_pattern_and_rule: dict[tuple[str, str], list[ExcludedPath]] = {}
    for item in left_out:
        folder, slash, basename = item.name.rpartition("/")
        _, suffix = os.path.splitext(basename)
        pattern = f"{folder}{slash}*{suffix}" if suffix else item.name
        by_pattern_and_rule.setdefault((pattern, item.rule), []).append(item)
    for (pattern, rule), items in by_pattern_and_rule.items():
        if len(items) > MAX_LISTED_PER_SUFFIX:
            size = sum(item.size for item in items)
            yield ExcludedPath(pattern, rule, size, at_least=any(item.at_least for item in items))
        else:
            yield from items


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

    The name of a folder ends with a slash. The walk does not enter ignored folders. It follows
    links, and raises BadInput if they form a loop.
    """
    pending = [_PendingFolder(root, prefix="", ancestors=(root.resolve(),), rules=())]
    while pending:
        folder = pending.pop()
        rules = (*folder.rules, *_read_ignore_file(folder.path, folder.prefix))
        for entry in _list_entries(folder.path):
            is_folder = _is_folder(entry)
            name = f"{folder.prefix}{entry.name}{'/' if is_folder else ''}"
            rule = _find_ignore_rule(rules, name, entry.name)
            if rule is None and entry.is_symlink():
                _check_link(root, entry.path, name)
            yield name, entry, rule
            if is_folder and rule is None:
                target = Path(entry.path).resolve()
                if target in folder.ancestors:
                    text = (
                        f"working_dir: {name.rstrip('/')} is a link to a folder above it; "
                        "remove it or list it in .keepstepignore"
                    )
                    raise BadInput(text)
                pending.append(
                    _PendingFolder(Path(entry.path), name, (*folder.ancestors, target), rules)
                )


def _check_link(root: Path, link: str, name: str) -> None:
    """Raise BadInput if a link would upload something from outside, such as a private key."""
    target = Path(os.path.realpath(link))
    allowed = [str(root), *filter(None, os.environ.get(LINK_TARGETS, "").split(os.pathsep))]
    if os.path.exists(link) and not any(
        target.is_relative_to(os.path.realpath(place)) for place in allowed
    ):
        remedy = (
            f"List it in .keepstepignore, or set {LINK_TARGETS}={shlex.quote(str(target))} to "
            "upload it"
        )
        raise BadInput(
            f"working_dir: {name.rstrip('/')} is a link to {target}, which is outside the folder. "
            f"{remedy}"
        )


def _find_ignore_rule(rules: tuple[_IgnoreFile, ...], name: str, basename: str) -> str | None:
    """Return a description of the rule that excludes the path ``name``, or None to upload it.

    As in Git, the nearest ignore file with a matching rule decides.
    """
    if basename == ALWAYS_LEFT_OUT:
        return "never uploaded"
    for ignore_file in reversed(rules):
        match = ignore_file.match_rule(name)
        if match is not None:
            return match.description if match.excludes else None
    return None


def _measure_size(entry: os.DirEntry[str], deadline: float) -> tuple[int, bool]:
    """Return the bytes in an ignored file or folder, and whether the deadline cut the count short.

    Unreadable entries count as empty, since they are left out anyway.
    """
    total = 0
    pending = [entry]
    while pending:
        item = pending.pop()
        if item is not entry and time.monotonic() > deadline:
            return total, True
        try:
            # Follow the ignored path itself if it is a link, but no links below it.
            if item.is_dir(follow_symlinks=item is entry):
                with os.scandir(item.path) as inner:
                    pending += inner
            else:
                total += item.stat(follow_symlinks=False).st_size
        except OSError:
            continue
    return total, False


def _list_entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(folder) as entries:
            return sorted(entries, key=lambda entry: entry.name)
    except OSError as error:
        raise BadInput(
            f"working_dir: folder {folder} cannot be read ({error.strerror}); "
            "list it in .keepstepignore"
        ) from error


def _is_folder(entry: os.DirEntry[str]) -> bool:
    """Return whether an entry is a folder, or a link to one.

    A link that cannot be followed counts as a file. Unless it is ignored, ``_describe_file`` then
    reports the error.
    """
    try:
        return entry.is_dir()
    except OSError:
        return False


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
        raise BadInput(f"working_dir: {name} {why}; {remedy}") from error
    if not stat.S_ISREG(info.st_mode):
        raise BadInput(
            f"working_dir: {name} is a socket, pipe or device, not a regular file; {remedy}"
        )
    if not os.access(entry.path, os.R_OK):
        raise BadInput(
            f"working_dir: {name} cannot be read (Permission denied); "
            "give read permission or list it in .keepstepignore"
        )
    try:
        name.encode()
    except UnicodeEncodeError:
        raise BadInput(
            f"working_dir: {name!r} has no valid UTF-8 name; "
            "rename it or list it in .keepstepignore"
        ) from None
    if "\\" in name:
        raise BadInput(
            f"working_dir: {name} has a backslash in its name; "
            "rename it or list it in .keepstepignore"
        )
    return IncludedFile(name, Path(entry.path), info.st_size)


def _read_ignore_file(folder: Path, prefix: str) -> list[_IgnoreFile]:
    """Return the folder's ignore file as a list of one, or an empty list if it has none."""
    for candidate in IGNORE_FILES:
        path = folder / candidate
        if path.is_file():
            try:
                return [_IgnoreFile(f"{prefix}{candidate}", prefix, path.read_text("utf-8"))]
            except (OSError, ValueError) as error:
                raise BadInput(
                    f"working_dir: {prefix}{candidate} cannot be used: {error}"
                ) from error
    return []
