"""Keeps other users of this machine out of KeepStep's folders in local storage. The folder around them may hold other people's files."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from keepstep.client.errors import SettingsError
from orchestrator.adapters.storage.home import MARKS
from workers.checkpoint.storage import local_path
from workers.system.private_files import STRANGERS, is_open, is_own_folder, restrict_storage_folder

FOLDERS = ("jobs", "bundles", "uploads", MARKS)


def close_storage(url: str) -> None:
    """Close KeepStep's folders in storage to users that share no group with it. Raises SettingsError if all users can write there."""
    if (home := local_path(url)) is None:
        return
    for folder in (home / name for name in FOLDERS):
        if is_own_folder(folder):
            with suppress(OSError):  # not every file system has permissions
                restrict_storage_folder(folder)
    if (problem := _writable(home)) is not None:
        raise SettingsError(f"storage: {'; '.join(problem)}")


def access_problem(url: str) -> tuple[str, str] | None:
    """Return how every user of this machine can get at the files of jobs, and the remedy. None if they cannot."""
    home = local_path(url)
    return None if home is None else _writable(home) or _readable(home)


def _writable(home: Path) -> tuple[str, str] | None:
    if not home.is_dir() or not home.stat().st_mode & 0o002 or not is_open(home, STRANGERS):
        return None
    own = f"set KEEPSTEP_STORAGE={home / 'keepstep'}, which KeepStep creates with private access"
    return f"every user of this machine can write to {home}, and so change the code of jobs", f"run `chmod o-w {home}`, or {own}"


def _readable(home: Path) -> tuple[str, str] | None:
    for folder in (home / name for name in FOLDERS):
        if folder.is_dir() and is_open(folder, STRANGERS):
            return f"every user of this machine can read {folder}", f"run `chmod o= {folder}`"
    return None
