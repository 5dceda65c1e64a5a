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
from typing import Any

import pathspec

from keepstep.client.errors import BadInput
from keepstep.common.validation.limits import MAX_NAME

IGNORE_FILES = (".keepstepignore", ".gitignore")
# A variable, because whoever made the link can also edit the files beside it.
LINK_TARGETS = "KEEPSTEP_LINK_TARGETS"
ALWAYS_LEFT_OUT = ".git"
# Of folders that would be empty; Python makes the second by itself.
NOT_MADE = (ALWAYS_LEFT_OUT, "__pycache__")
OURS = "keepstep/"  # an empty folder of that name would hide KeepStep's own package
# An ignored folder with more subfolders or entries is made without its subfolders.
FOLDERS_BELOW = 100
ENTRIES_BELOW = 20_000
MANY = 5  # more files of one kind in one folder are listed as one entry
# How many ignored paths a job remembers.
NAMED = 100
NAMED_BYTES = 8192
WEIGH_S = 1.0  # for the sizes of folders that are left out, which may hold millions of files


@dataclass(frozen=True)
class IncludedFile:
    """A file to pack: ``name`` as in the zip, size in bytes."""

    name: str
    path: Path
    size: int


@dataclass(frozen=True)
class ExcludedPath:
    """What is not uploaded: a file, a folder (``data/``) or many files of one kind
    (``data/*.npy``).

    ``size``: bytes; ``at_least``: it may
    be more.
    """

    name: str
    rule: str
    size: int
    at_least: bool = False


@dataclass(frozen=True)
class FolderSurvey:
    """What a folder's bundle includes and leaves out.

    ``files`` by name; ``folders``: those that no file brings along; ``left_out``: the largest
    first.
    """

    files: tuple[IncludedFile, ...]
    folders: tuple[str, ...]
    left_out: tuple[ExcludedPath, ...]

    @property
    def size(self) -> int:
        return sum(found.size for found in self.files)

    def rules(self) -> dict[str, str]:
        """The rule that left out each path, for the job to remember: as many of the
        largest as fit.
        """
        kept: dict[str, str] = {}
        bytes_left = NAMED_BYTES
        for item in self.left_out[:NAMED]:
            bytes_left -= len(item.name) + len(item.rule)
            if bytes_left < 0:
                break
            if _can_be_packed(item.name):
                kept[item.name] = item.rule
        return kept

    def summary(self) -> dict[str, Any]:
        """Return the totals and the largest excluded paths as JSON values."""
        left_out = [
            {"path": i.name, "bytes": i.size, "at_least": i.at_least, "rule": i.rule}
            for i in self.left_out[:NAMED]
        ]
        return {
            "files": len(self.files),
            "bytes": self.size,
            "left_out": left_out,
            "left_out_count": len(self.left_out),
        }


class _IgnoreFile:
    """One file of ignore rules.

    ``name`` as in the zip; its rules hold for what lies below ``prefix``.
    """

    def __init__(self, name: str, prefix: str, text: str) -> None:
        self._name = name
        self._prefix = prefix
        self._lines = [(number, line) for number, line in enumerate(text.splitlines(), 1) if line]
        self._spec = pathspec.GitIgnoreSpec.from_lines([line for _, line in self._lines])

    def verdict(self, name: str) -> tuple[bool, str] | None:
        """Whether it leaves ``name`` out, and by which rule; None: it says nothing about it."""
        found = self._spec.check_file(name.removeprefix(self._prefix))
        if found.include is None or found.index is None:
            return None
        number, line = self._lines[found.index]
        return found.include, f"{self._name} line {number} ({line.strip()[:100]})"


@dataclass(frozen=True)
class _PendingFolder:
    path: Path
    prefix: str  # of the names of what is in it
    above: tuple[Path, ...]  # the real folders on the way down, itself included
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
    deadline = time.monotonic() + WEIGH_S
    for name, entry, rule in _walk(root):
        if rule is not None:
            left_out.append(ExcludedPath(name, rule, *_measure_size(entry, deadline)))
        if not name.endswith("/"):
            files += [] if rule is not None else [_describe_file(entry, name)]
        elif entry.name not in NOT_MADE and not name.startswith(OURS) and _can_be_packed(name):
            folders.update([name] if rule is None else [name, *_folders_below(entry.path, name)])
    made = {f"{path}/" for found in files for path in _parents(found.name)}
    made |= {f"{path}/" for folder in folders for path in _parents(folder.rstrip("/"))}
    largest = sorted(_group_by_kind(left_out), key=lambda item: (-item.size, item.name))
    return FolderSurvey(
        tuple(sorted(files, key=lambda found: found.name)),
        tuple(sorted(folders - made)),
        tuple(largest),
    )


def _group_by_kind(left_out: list[ExcludedPath]) -> Iterator[ExcludedPath]:
    """Many files of one kind in one folder as one, such as `data/*.npy`."""
    kinds: dict[tuple[str, str], list[ExcludedPath]] = {}
    for item in left_out:
        folder, slash, last = item.name.rpartition("/")
        suffix = os.path.splitext(last)[1]
        kinds.setdefault(
            (f"{folder}{slash}*{suffix}" if suffix else item.name, item.rule), []
        ).append(item)
    for (name, rule), items in kinds.items():
        if len(items) > MANY:
            yield ExcludedPath(
                name, rule, sum(item.size for item in items), any(item.at_least for item in items)
            )
        else:
            yield from items


def _folders_below(path: str, name: str) -> list[str]:
    """Those in a folder that is left out; none where they are so many that no script expects them,
    as in an environment of Python.
    """
    found: list[str] = []
    pending = [(path, name)]
    seen = 0
    while pending:
        folder, prefix = pending.pop()
        try:
            with os.scandir(folder) as entries:
                for entry in entries:
                    seen += 1
                    if len(found) > FOLDERS_BELOW or seen > ENTRIES_BELOW:
                        return []
                    if (
                        entry.is_dir(follow_symlinks=False)
                        and entry.name not in NOT_MADE
                        and _can_be_packed(f"{prefix}{entry.name}/")
                    ):
                        found.append(f"{prefix}{entry.name}/")
                        pending.append((entry.path, found[-1]))
        except OSError:  # it is left out anyway
            continue
    return found


def _can_be_packed(name: str) -> bool:
    return "\\" not in name and name.isprintable() and len(name.encode()) <= MAX_NAME


def _parents(name: str) -> Iterator[str]:
    while "/" in name:
        name = name.rpartition("/")[0]
        yield name


def _walk(root: Path) -> Iterator[tuple[str, os.DirEntry[str], str | None]]:
    """(name, entry, the rule that leaves it out or None).

    A folder is entered once on each way down, so loops of links end in an error.
    """
    pending = [_PendingFolder(root, "", (root.resolve(),), ())]
    while pending:
        folder = pending.pop()
        rules = (*folder.rules, *_read_ignore_files(folder.path, folder.prefix))
        for entry in _list_entries(folder.path):
            is_folder = _is_folder(entry)
            name = f"{folder.prefix}{entry.name}{'/' if is_folder else ''}"
            rule = _find_ignore_rule(rules, name, entry.name)
            if rule is None and entry.is_symlink():
                _check_link(root, entry.path, name)
            yield name, entry, rule
            if is_folder and rule is None:
                target = Path(entry.path).resolve()
                if target in folder.above:
                    text = (
                        f"working_dir: {name.rstrip('/')} is a link to a folder above it; "
                        "remove it or list it in .keepstepignore"
                    )
                    raise BadInput(text)
                pending.append(
                    _PendingFolder(Path(entry.path), name, (*folder.above, target), rules)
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


def _find_ignore_rule(rules: tuple[_IgnoreFile, ...], name: str, last: str) -> str | None:
    """As git does: the rule nearest to the file that says anything about it decides."""
    if last == ALWAYS_LEFT_OUT:
        return "never uploaded"
    verdict = next(
        (said for file in reversed(rules) if (said := file.verdict(name)) is not None), None
    )
    return verdict[1] if verdict is not None and verdict[0] else None


def _measure_size(entry: os.DirEntry[str], deadline: float) -> tuple[int, bool]:
    """(bytes, whether there may be more).

    What cannot be read counts nothing, since it is left out anyway.
    """
    total = 0
    pending = [entry]
    while pending:
        item = pending.pop()
        if item is not entry and time.monotonic() > deadline:
            return total, True
        try:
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
    """What cannot be followed counts as a file: it may be ignored, else ``_describe_file`` says
    why.
    """
    try:
        return entry.is_dir()
    except OSError:
        return False


def _describe_file(entry: os.DirEntry[str], name: str) -> IncludedFile:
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


def _read_ignore_files(folder: Path, prefix: str) -> list[_IgnoreFile]:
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
