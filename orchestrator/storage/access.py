"""Keeps other users of this machine out of KeepStep's folders in local storage.

The folder around them may hold other people's files.

Projects may have Unix users of their own, which must still reach their jobs' files. So
``allow_traversal`` lets other users traverse three of the folders, while each job's own folder
stays closed.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

from keepstep.client.errors import SettingsError
from orchestrator.accounts.rules import IsolationSupport
from orchestrator.storage.checks import MARKERS_FOLDER
from workers.storage.folders import local_path
from workers.system.private_files import (
    WORLD,
    ensure_mode,
    is_accessible,
    is_own_folder,
    make_storage_folder,
    restricted_mode,
)
from workers.system.unix_users import CODE_FOLDERS, MOVE_CODE, MOVE_STORAGE

FOLDERS = ("jobs", "bundles", "uploads", MARKERS_FOLDER)
# What the Unix users of projects need. Each job's folder is closed, and only those who know the
# hash of a bundle or upload can name it. The sticky bit tells such a folder from one that is open
# by accident.
TRAVERSAL_BITS = {"jobs": 0o1005, "bundles": 0o1001, "uploads": 0o1001}


def restrict_storage(url: str) -> None:
    """Close KeepStep's folders in storage to users that share no group with KeepStep's own user.

    Folders that ``allow_traversal`` has opened stay open. Remote storage is left alone.
    Raises SettingsError if all users can write to the storage.
    """
    home = local_path(url)
    if home is None:
        return
    for folder in (home / name for name in FOLDERS):
        if is_own_folder(folder) and not _is_opened_for_projects(folder):
            with suppress(OSError):  # not every file system has permissions
                ensure_mode(folder, restricted_mode(folder))
    problem = _find_write_exposure(home)
    if problem is not None:
        raise SettingsError(f"{'; '.join(problem)}", field="storage")


def _is_opened_for_projects(folder: Path) -> bool:
    """Return whether a folder has exactly the mode that ``allow_traversal`` gives it."""
    return (
        folder.name in TRAVERSAL_BITS
        and folder.stat().st_mode == restricted_mode(folder) | TRAVERSAL_BITS[folder.name]
    )


def allow_traversal(url: str) -> None:
    """Let the Unix users of projects pass through local storage to their jobs, bundles and uploads.

    Raises OSError. If a parent of the storage is closed to those users, the error has the remedy.
    """
    home = local_path(url)
    if home is None:
        return
    # Create the folders even if a folder above is closed. A job then gets far enough to name that
    # obstacle in its error.
    for name in TRAVERSAL_BITS:
        make_storage_folder(home / name)
    obstacle = _find_obstacle(home, "the storage", MOVE_STORAGE.format(home))
    if obstacle:
        raise PermissionError(obstacle)
    # Each one gets the mode of a closed folder, plus the bits that let other users through.
    for name, mode in TRAVERSAL_BITS.items():
        ensure_mode(home / name, restricted_mode(home / name) | mode)
    ensure_mode(home, home.stat().st_mode | stat.S_IXOTH)


def _find_obstacle(folder: Path, content: str, remedy: str) -> str | None:
    """Return a message if other users cannot enter some folder above ``folder``, else None.

    ``content`` says what the folder holds.
    """
    for parent in reversed(folder.resolve().parents):
        if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
            return f"other users cannot enter {parent}, which holds {content}; {remedy}"
    return None


def inspect_isolation(
    url: str, isolate_admins: bool = False, trust_submitters: bool = False
) -> IsolationSupport:
    """Return what decides whether this installation can run jobs as separate Unix users.

    That needs root, and no closed folder above Python, KeepStep or the storage at ``url``. We check
    only the server: it runs as the same user as the Ray on its machine, and stands for all nodes.
    """
    home = local_path(url)
    obstacles = {_find_obstacle(folder, "Python or KeepStep", MOVE_CODE) for folder in CODE_FOLDERS}
    if home is not None:
        obstacles.add(_find_obstacle(home, "the storage", MOVE_STORAGE.format(home)))
    is_root = os.geteuid() == 0
    is_storage_remote = home is None
    found = tuple(sorted(filter(None, obstacles)))
    return IsolationSupport(is_root, is_storage_remote, found, isolate_admins, trust_submitters)


def share_by_name(url: str) -> None:
    """Make a bundle or an upload in local storage readable for all users. Raises OSError.

    Other users cannot list the folder that holds it, so only those who know its name can find it.
    """
    top = local_path(url)
    if top is not None and top.exists():
        for path in (top, *top.rglob("*")):
            rights = stat.S_IROTH | stat.S_IXOTH if path.is_dir() else stat.S_IROTH
            ensure_mode(path, path.stat().st_mode | rights)


def find_access_problem(url: str) -> tuple[str, str] | None:
    """Return how every user of this machine can get at the files of jobs, and the remedy.

    None if they cannot.
    """
    home = local_path(url)
    if home is None:
        return None
    return _find_write_exposure(home) or _find_read_exposure(home)


def _find_write_exposure(home: Path) -> tuple[str, str] | None:
    """Return the problem and its remedy if every user can write to the storage, else None."""
    if (
        not home.is_dir()
        or not home.stat().st_mode & stat.S_IWOTH
        or not is_accessible(home, WORLD)
    ):
        return None
    move = f"set KEEPSTEP_STORAGE={home / 'keepstep'}, which KeepStep creates with private access"
    return (
        f"every user of this machine can write to {home}, and so change the code of jobs",
        f"run `chmod o-w {home}`, or {move}",
    )


def _find_read_exposure(home: Path) -> tuple[str, str] | None:
    """Return the problem and its remedy if every user can read one of our folders, else None."""
    for folder in (home / name for name in FOLDERS):
        if folder.is_dir() and is_accessible(folder, WORLD) and not _is_opened_for_projects(folder):
            return f"every user of this machine can read {folder}", f"run `chmod o= {folder}`"
    return None
