"""Finds the model files that restored state refers to, such as the best model so far.

A retry has its own folder, so it gets copies: it may then replace or delete them, and the files of
the earlier job stay as they are. State from ``start_from`` may have any author, so it can name only
files in the folders that the agent allows. We call such state *foreign*.
"""

from __future__ import annotations

import contextlib
import filecmp
import os
import shutil
import sys
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

from keepstep.system.nfs import revalidate

SUFFIXES = (".pt", ".pth", ".ckpt", ".bin", ".safetensors", ".keras", ".h5", ".npz", ".pkl")
GONE = (
    "The model {path} was saved before the restart, but it is gone. "
    "If it is the best one, this job cannot export its best model. "
    "Keep such files on a shared file system, and keep a job until its retry has started"
)
OUT_OF_REACH = (
    "The checkpoint names the model {path}, but KeepStep copies files only from the folder of "
    "the job in start_from.job, and only within a project. "
    "If it is the best model, this job cannot export it. "
    "Start from that job, or put the file where your script would have written it"
)


class SourceFolders:
    """Where the files may be that the state of the current stage names.

    ``folders`` is None if the job wrote that state itself.
    """

    def __init__(self) -> None:
        self.folders: Sequence[str] | None = None

    @property
    def is_foreign(self) -> bool:
        """Whether the state comes from ``start_from``, and so may have any author."""
        return self.folders is not None

    def allows(self, path: str) -> bool:
        """Whether the path is in one of the folders, and no link leads out of them."""
        if self.folders is None:
            return True
        resolved = Path(os.path.realpath(path))
        # Resolve only the parents, so that a folder cannot itself be a link to elsewhere.
        roots = (
            Path(os.path.realpath(os.path.dirname(folder)), os.path.basename(folder))
            for folder in self.folders
        )
        return ".." not in Path(path).parts and any(map(resolved.is_relative_to, roots))


SOURCES = SourceFolders()


def describe_loss(path: str) -> str:
    """Return the warning for a model that ``copy_named_file`` could not provide."""
    return (GONE if SOURCES.allows(path) else OUT_OF_REACH).format(path=path)


def current_folders() -> dict[str, str]:
    """Return where this process keeps its files, for a snapshot.

    Each job has its own ``saved`` folder.
    """
    return {"work": os.getcwd(), "saved": os.environ.get("KEEPSTEP_CHECKPOINT_DIR", "")}


class FolderRelocation:
    """Maps the folders ``before``, a result of ``current_folders``, to those of this process.

    It is false if both have the same folders.
    """

    def __init__(self, before: dict[str, str]) -> None:
        now = current_folders()
        # "saved" is the checkpoint folder, and each job has its own.
        self.is_same_job = now["saved"] == before["saved"]
        # The (old, new) pair of each folder that differs.
        self._moves = [
            (before[name], new)
            for name, new in now.items()
            if before[name] and new and before[name] != new
        ]

    def __bool__(self) -> bool:
        return bool(self._moves)

    def relocate_path(self, path: str) -> str:
        """Return the same place in the new folders for an absolute path in the old ones.

        Return any other string unchanged.
        """
        for old, new in self._moves:
            if path.startswith(f"{old}/") and not path.startswith(f"{new}/"):
                return new + path.removeprefix(old)
        return path


def copy_named_file(source: str, target: str, replace: bool = True) -> bool:
    """Like ``copy_atomically``, for a source that restored state names.

    If that state is foreign, it copies nothing unless the source and all inside it lie in the
    allowed folders. A link could otherwise lead to any file.
    """
    contained_paths = (
        os.path.join(folder, name)
        for folder, folders, files in os.walk(source, followlinks=True)
        for name in (*folders, *files)
    )
    if SOURCES.is_foreign and not (
        SOURCES.allows(source) and all(map(SOURCES.allows, contained_paths))
    ):
        return os.path.exists(target)
    return copy_atomically(source, target, replace)


def copy_atomically(source: str, target: str, replace: bool = True) -> bool:
    """Copy a file or a folder, so that it appears whole or not at all.

    Return whether ``target`` exists afterwards. All ranks may call it at once: one copies, and the
    others wait. Raises OSError if the copy cannot be written.

    With ``replace``, an existing target is renamed to make way, because it may have come with the
    job's code. That happens only at the first copy. Later, the target may be a better model that
    this job has written.
    """
    if os.path.exists(source) and os.path.realpath(source) != os.path.realpath(target):
        parent = Path(target).absolute().parent
        with contextlib.suppress(FileExistsError):  # on NFS, exist_ok fails after a cached miss
            revalidate(parent).mkdir(parents=True)
        marker = parent / f".{os.path.basename(target)}.copied"  # we have copied it before
        with _lock_folder(revalidate(parent)):
            may_replace = replace and not revalidate(marker).exists()
            if not os.path.exists(target) or (may_replace and not _is_copy(source, target)):
                draft = parent / f".copy-{uuid.uuid4().hex}"
                if os.path.isdir(source):
                    shutil.copytree(source, draft)
                else:
                    shutil.copy2(source, draft)
                if os.path.lexists(target):
                    os.rename(target, f"{target}.before-{uuid.uuid4().hex[:8]}")
                draft.rename(target)
                marker.touch()
                print(f"keepstep: Copied {source} to {target}", file=sys.stderr, flush=True)
    return os.path.exists(revalidate(Path(target)))


def _is_copy(source: str, target: str) -> bool:
    """Return whether ``target`` has all files of ``source``, as among the outputs of a retry."""
    files = filter(Path.is_file, [Path(source), *Path(source).rglob("*")])
    pairs = ((file, Path(target, file.relative_to(source))) for file in files)
    return all(copy.is_file() and filecmp.cmp(file, copy) for file, copy in pairs)


@contextlib.contextmanager
def _lock_folder(folder: Path) -> Iterator[None]:
    import fcntl  # Windows lacks it, and only jobs get here

    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):  # some network file systems have no locks
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
