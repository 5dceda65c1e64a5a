"""Decides which paths of a working directory stay out of its upload.

In a repository, git chooses the files. Elsewhere, we apply the ``.gitignore`` files ourselves.
``.keepstepignore`` leaves out more, and a line with "!" brings back the files that it names.

A ``name`` is a path in the zip. That of a folder ends with a slash.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Collection
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

import pathspec

from keepstep.client.errors import BadInput
from keepstep.client.run_folders import RUNS_FOLDER

NEVER_UPLOADED = (".git", RUNS_FOLDER)
IGNORED_BY_GIT = "ignored by git"
# Git sets these for its hooks. They would make it answer for another folder.
REPOSITORY_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")
# Git must neither write the index nor fetch, because both run programs that a repository names.
GIT_VARIABLES = {"LC_ALL": "C", "GIT_OPTIONAL_LOCKS": "0", "GIT_ALLOW_PROTOCOL": ""}
GIT_FATAL_CODE = 128


class _Rule(NamedTuple):
    pattern: str
    description: str


class _IgnoreFile(NamedTuple):
    folder: Path
    rules: list[_Rule]
    spec: pathspec.GitIgnoreSpec


class IgnoreRules:
    """The rules for the folder ``root``, whose links may lead to the resolved ``link_targets``.

    Methods raise BadInput.
    """

    def __init__(self, root: Path, link_targets: Collection[Path]) -> None:
        self._given_root = root  # a relative path works even if a folder above is closed to us
        self._root = root.resolve()
        self._named_folders = {self._root, *link_targets}
        self._ignore_files = cache(self._read_ignore_files)
        self._git_paths = cache(self._find_git_paths)

    def find_rule(self, name: str, folder_rule: str | None) -> str | None:
        """Describe the rule that leaves a path out. Return None to upload it.

        ``folder_rule`` is this method's result for the path's folder.
        """
        path = self._root / name
        if path.name in NEVER_UPLOADED:
            return "never uploaded"
        own_rule = self._match(".keepstepignore", name)
        if own_rule and not own_rule.pattern.startswith("!"):
            return own_rule.description
        if own_rule and _names_file(own_rule.pattern, path.name):
            return None
        rule = folder_rule or self._find_git_rule(name)
        # The upload has the contents of a link's target, which may be ignored.
        if rule is None and os.path.islink(path) and os.path.exists(path):
            target = path.resolve()
            if self._root in target.parents:
                slash = "/" if target.is_dir() else ""
                return self._find_git_rule(target.relative_to(self._root).as_posix() + slash)
        return rule

    def brings_back_from(self, name: str) -> bool:
        """Return whether a line such as "!data/words.txt" names something in this folder."""
        path = self._root / name
        for file in self._ignore_files(".keepstepignore", path.parent):
            parts = path.relative_to(file.folder).parts
            for pattern in (rule.pattern for rule in file.rules if rule.pattern.startswith("!")):
                globs = pattern[1:].strip("/").split("/")
                if "**" in globs:  # it stands for any number of folders
                    globs = globs[: globs.index("**")] + ["*"] * (len(parts) + 1)
                if len(globs) > len(parts) and all(map(fnmatchcase, parts, globs)):
                    return path.name not in NEVER_UPLOADED
        return False

    def _find_git_rule(self, name: str) -> str | None:
        path = self._root / name
        folder = path.parent.resolve()
        chosen = self._git_paths(folder)
        if chosen is not None and comparable_path(folder / path.name) in chosen:
            return None
        rule = self._match(".gitignore", name)
        if rule and not rule.pattern.startswith("!"):
            return rule.description
        return None if chosen is None else IGNORED_BY_GIT

    def _find_git_paths(self, folder: Path) -> set[str] | None:
        if folder in self._named_folders:
            # The user has asked for this folder, so git has no say if it ignores all of it.
            return _list_git_paths(folder) or None
        if _is_repository(folder):
            # A secret that the outer repository ignores is one in a cloned library too.
            outer_files = self._ignore_files(".gitignore", folder.parent)
            outer_patterns = [rule.pattern for file in outer_files for rule in file.rules]
            return _list_git_paths(folder, [one for one in outer_patterns if one[0] not in "!/#"])
        return self._git_paths(folder.parent)

    def _match(self, filename: str, name: str) -> _Rule | None:
        path = self._root / name
        slash = "/" if name.endswith("/") else ""
        for file in self._ignore_files(filename, path.parent):
            index = file.spec.check_file(path.relative_to(file.folder).as_posix() + slash).index
            if index is not None:
                return file.rules[index]
        return None

    def _read_ignore_files(self, filename: str, folder: Path) -> list[_IgnoreFile]:
        """Return the files that count in a folder, from there up to the top of the repository."""
        is_below_top = self._root in folder.parents or (
            not _is_repository(folder) and any(map(_is_repository, folder.parents))
        )
        files_above = self._ignore_files(filename, folder.parent) if is_below_top else []
        if filename == ".gitignore" and _is_repository(folder):
            files_above = [*self._ignore_files(".git/info/exclude", folder), *files_above]
        name = Path(os.path.relpath(folder / filename, self._root)).as_posix()
        if not os.path.isfile(self._given_root / name):
            return files_above
        try:
            lines = (self._given_root / name).read_text("utf-8-sig", "replace").splitlines()
        except OSError as error:
            raise BadInput(
                f"{name} cannot be read ({error.strerror})", field="working_dir"
            ) from error
        rules = [
            _Rule(line.rstrip(), f"{name} line {number} ({line.strip()[:100]})")
            for number, line in enumerate(lines, 1)
            if line.strip() and self._is_usable(line.rstrip(), folder)
        ]
        spec = pathspec.GitIgnoreSpec.from_lines([rule.pattern for rule in rules])
        return [_IgnoreFile(folder, rules, spec), *files_above]

    def _is_usable(self, pattern: str, folder: Path) -> bool:
        """Return False if a pattern is invalid, or leaves out all of the root from above."""
        try:
            spec = pathspec.GitIgnoreSpec.from_lines([pattern])
        except (ValueError, re.error):  # git skips it too
            return False
        is_above = folder in self._root.parents
        return not (is_above and spec.match_file(self._root.relative_to(folder) / "any name"))


def _names_file(pattern: str, filename: str) -> bool:
    """Return whether a line with "!" names a file. Neither "!src/" nor "!src/*" names src/.env."""
    glob = pattern[1:].rpartition("/")[2]
    return fnmatchcase(filename, glob) and filename.startswith(".") == glob.startswith(".")


def _is_repository(folder: Path) -> bool:
    return os.path.exists(folder / ".git")


def comparable_path(path: Path | str) -> str:
    """Return the one spelling in which we compare paths."""
    return normalize("NFC", str(path))  # on macOS, git and the disk spell accents differently


def run_git(folder: Path, *words: str) -> subprocess.CompletedProcess[bytes] | None:
    """Run a git command that only reads. Return None without git or a repository."""
    if not any(map(_is_repository, (folder, *folder.parents))):
        return None
    # A repository's settings can name any program as its fsmonitor.
    command = ["git", "-c", "core.fsmonitor=", *words]
    env = {key: value for key, value in os.environ.items() if key not in REPOSITORY_VARIABLES}
    try:
        return subprocess.run(command, cwd=folder, env=env | GIT_VARIABLES, capture_output=True)
    except OSError:
        return None


def _list_git_paths(folder: Path, also_ignored: Collection[str] = ()) -> set[str] | None:
    """Return the files that git tracks or would add, and their folders.

    A submodule or a nested repository is one path. Return None without git or a repository.
    """
    excludes = [f"--exclude={pattern}" for pattern in also_ignored]
    git = run_git(folder, "ls-files", "-z", "--cached", "--others", "--exclude-standard", *excludes)
    if git is None:
        return None
    problem = " ".join(git.stderr.decode(errors="replace").split())
    # Going on could upload secrets that only git knows to be ignored.
    if git.returncode == GIT_FATAL_CODE and "not a git repository" not in problem.lower():
        raise BadInput(
            f"git cannot list the files to upload. It says: {problem}", field="working_dir"
        )
    if git.returncode != 0:
        return None
    files = {Path(name) for name in os.fsdecode(git.stdout).split("\0") if name}
    return {
        comparable_path(folder / path) for path in files.union(*(file.parents for file in files))
    }
