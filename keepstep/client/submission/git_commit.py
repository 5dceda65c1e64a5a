"""Builds the ``.git`` of a bundle: a shallow repository with one commit, its branch and its tags.

It copies nothing else, not even the commit's tree, which names files that the user has left out.
Without a tree, `git status`, `git diff` and `git describe --dirty` would crash. So a replacement
ref gives the commit an empty one, and these commands report no change.

The formats are in gitrepository-layout(5).
"""

from __future__ import annotations

import hashlib
import json
import os
import zlib
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

from keepstep.client.submission.ignore_rules import comparable_path, run_git

COMMIT_RECORD = ".git/keepstep.json"  # a ``schemas.GitCommit``, for the server
# The job's index lists none of its files, so `git status` would call them all untracked.
CONFIG = "[status]\n\tshowUntrackedFiles = no\n"
SHA256_CONFIG = "[core]\n\trepositoryformatversion = 1\n[extensions]\n\tobjectformat = sha256\n"


class _NoAnswerError(Exception):
    """Git is missing or too old, or the folder has no commit that it can read."""


class _ShallowRepository:
    """Collects the files of a repository. ``algorithm``: sha1 or sha256."""

    def __init__(self, algorithm: str) -> None:
        self._algorithm = algorithm
        self.files: dict[str, bytes] = {}

    def add_object(self, kind: str, content: bytes) -> str:
        """Add a loose object, and return its id."""
        data = f"{kind} {len(content)}\0".encode() + content
        name = hashlib.new(self._algorithm, data).hexdigest()
        self.files[f".git/objects/{name[:2]}/{name[2:]}"] = zlib.compress(data)
        return name


def build_git_files(folder: Path, uploaded: Iterable[str]) -> dict[str, bytes]:
    """Return the contents of a bundle's ``.git`` by name. A folder's name ends with a slash.

    The result is empty without git, a repository or a commit. ``uploaded``: the names of the
    bundle's other files.
    """
    try:
        return _copy_commit(folder, uploaded)
    except _NoAnswerError:
        return {}


def _copy_commit(folder: Path, uploaded: Iterable[str]) -> dict[str, bytes]:
    head = _ask_git(folder, "rev-parse", "--verify", "HEAD")
    commit = head.decode().strip()
    algorithm = "sha1" if len(commit) == 40 else "sha256"
    repository = _ShallowRepository(algorithm)
    content = _ask_git(folder, "--no-replace-objects", "cat-file", "commit", commit)
    repository.add_object("commit", content)

    # Each line is "ID NAME". Only an annotated tag has an object of its own.
    line_format = "--format=%(objectname) %(refname)"
    refs = _ask_git(folder, "for-each-ref", f"--points-at={commit}", line_format, "refs/tags")
    for tag in sorted({line.split()[0].decode() for line in refs.splitlines()} - {commit}):
        repository.add_object("tag", _ask_git(folder, "cat-file", "tag", tag))
    branch = _ask_git(folder, "rev-parse", "--symbolic-full-name", "HEAD").strip()
    is_detached = not branch.startswith(b"refs/heads/")
    if not is_detached:
        refs += b"%s %s\n" % (commit.encode(), branch)

    tree = content.split()[1].decode()
    stand_in = repository.add_object("tree", b"")
    if stand_in != tree:
        refs += f"{stand_in} refs/replace/{tree}\n".encode()
    record = {
        "commit": commit,
        "branch": None if is_detached else branch.decode(errors="replace").split("/", 2)[2],
        "changed": _has_modified_files(folder) or _has_untracked_files(folder, uploaded),
    }
    return repository.files | {
        ".git/HEAD": head if is_detached else b"ref: %s\n" % branch,
        ".git/config": (CONFIG if algorithm == "sha1" else CONFIG + SHA256_CONFIG).encode(),
        ".git/packed-refs": refs,
        ".git/refs/": b"",
        ".git/shallow": head,
        COMMIT_RECORD: json.dumps(record).encode(),
    }


def _has_modified_files(folder: Path) -> bool:
    """Return whether a tracked file in ``folder`` differs from the commit."""
    # A repository's settings can name any program as a filter, and so can those of a submodule.
    settings = os.fsdecode(_ask_git(folder, "config", "--list", "--name-only")).splitlines()
    filters = [name for name in settings if name.startswith("filter.")]
    if any("=" in name for name in filters):  # `-c` could not turn it off
        raise _NoAnswerError
    no_filters = [word for name in filters for word in ("-c", f"{name}=")]
    options = ("--porcelain", "--untracked-files=no", "--ignore-submodules=dirty", "--no-renames")
    return bool(_ask_git(folder, *no_filters, "status", *options, "--", "."))


def _has_untracked_files(folder: Path, uploaded: Iterable[str]) -> bool:
    """Return whether git lacks an uploaded file. A submodule or a link covers all below it."""
    names = os.fsdecode(_ask_git(folder, "ls-files", "-z")).split("\0")
    tracked = {comparable_path(name) for name in names if name}
    paths = (PurePosixPath(comparable_path(name)) for name in uploaded)
    return any(tracked.isdisjoint(map(str, (path, *path.parents))) for path in paths)


def _ask_git(folder: Path, *words: str) -> bytes:
    git = run_git(folder, *words)
    if git is None or git.returncode != 0:
        raise _NoAnswerError
    return git.stdout
