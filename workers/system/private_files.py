"""Keeps other users and cleaners out of our files and folders, and leaves theirs alone."""

import contextlib
import fcntl
import os
import pwd
import shutil
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from keepstep.protocol.node_files import write_atomically
from keepstep.system.nfs import revalidate

# All but the owner; all but the owner and the group.
OTHERS = 0o077
WORLD = 0o007
USERS_SUFFIX = ".users"  # of the folders in which root makes one for each project's Unix user
SQUASHED_ROOT = 65534  # whom NFS makes the owner of root's files


def private_opener(path: str, flags: int) -> int:
    """An ``opener`` for ``open`` that makes new files readable only by their owner."""
    return os.open(path, flags, 0o600)


def replace_private(path: Path, content: bytes) -> None:
    """Replace a file in a private folder atomically and durably.

    Only its owner can read it. Raises OSError.
    """
    write_atomically(
        path, content, draft=path.with_name(f"{path.name}.tmp"), mode=0o600, fsync=True
    )
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        with suppress(OSError):  # not every file system can sync a folder
            os.fsync(folder)
    finally:
        os.close(folder)


@contextlib.contextmanager
def lock_file(path: Path) -> Iterator[bool]:
    """Lock ``path`` until the context ends, and create it if needed.

    Yield False at once if another process holds the lock.
    """
    with open(path, "a+b", opener=private_opener) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            locked = False
        else:
            locked = True
        yield locked


def make_private(folder: Path) -> None:
    """Make a folder that only its owner can enter, or restrict an existing one.

    Use it where others can write and guess the name, as in /tmp. Raises PermissionError if another
    user owns it.
    """
    # This is a fast path, because watchers call us several times per second.
    with contextlib.suppress(OSError):
        info = os.lstat(folder)
        is_ours = stat.S_ISDIR(info.st_mode) and info.st_uid == os.geteuid()
        if is_ours and not info.st_mode & OTHERS:
            return
    with contextlib.suppress(FileExistsError):
        # After a cleaning, a project's user must not become the owner of all users' parent folder.
        folder.mkdir(parents=folder.parent.suffix != USERS_SUFFIX, mode=0o700)
    if not is_own_folder(folder):  # also if it is gone: another user may bring it back
        raise PermissionError("; ".join(_explain_ownership(folder)))
    if folder.stat().st_mode & OTHERS:
        folder.chmod(0o700)


def make_folder_for(folder: Path, uid: int, gid: int, mode: int = 0o700) -> None:
    """As root, create a folder for a user, even where all users can write.

    Raises OSError; PermissionError with the remedy if another user has taken the name.
    """
    with contextlib.suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    if is_own_folder(folder):
        folder.chmod(mode)
        os.lchown(folder, uid, gid)
    info = folder.lstat()
    if not stat.S_ISDIR(info.st_mode) or info.st_uid != uid:
        raise PermissionError("; ".join(_explain_ownership(folder)))


def ownership_problem(folder: Path) -> tuple[str, str] | None:
    """Return why ``make_private`` would refuse this folder, and the remedy.

    None if it would not.
    """
    if is_own_folder(folder) or not os.path.lexists(folder):
        return None
    return _explain_ownership(folder)


def _explain_ownership(folder: Path) -> tuple[str, str]:
    what = "is not a folder" if is_own(folder) else f"belongs to {describe_owner(folder)}"
    return (
        f"{folder} {what}, so KeepStep cannot keep private files there",
        f"run `sudo rm -r {folder}`",
    )


def explain_planted(job_folder: Path) -> str | None:
    """Return a reason to suspect that another user has made a job's folder, or None.

    That user could have put their own code there. Raises OSError. After FileNotFoundError, the
    caller must not read the folder, because that user could create it right after this check.
    """
    # On NFS, root's files may belong to SQUASHED_ROOT.
    trusted_uids = (os.geteuid(), 0, SQUASHED_ROOT) if os.geteuid() == 0 else (os.geteuid(), 0)
    parent = job_folder.parent.resolve()
    world_writable = [
        folder for folder in (parent, *parent.parents) if folder.stat().st_mode & stat.S_IWOTH
    ]
    if not world_writable:
        return None
    # If all users can write to the parent, its owner could replace the job's folder too.
    folders_to_check = (job_folder, parent) if parent in world_writable else (job_folder,)
    for folder in folders_to_check:
        if folder.lstat().st_uid not in trusted_uids:
            return (
                f"all users can write in {world_writable[0]}, and {folder} belongs to "
                f"{describe_owner(folder)}"
            )
    return None


def make_storage_folder(folder: Path) -> None:
    """Make a folder in storage and its missing parents.

    Only the owner can enter, and the group if it can write in the folder above.
    """
    if folder.is_dir():
        return
    make_storage_folder(folder.parent)
    try:
        # We set the mode at once, because a chmod by a user outside the group would clear setgid.
        folder.mkdir(mode=0o770 if _is_group_shared(folder.parent) else 0o700)
    except FileExistsError:
        if not revalidate(folder).is_dir():
            raise
    else:
        # The umask may have removed the group's rights. We change the mode only if it has, because
        # some file systems have no permissions and refuse chmod.
        if _is_group_shared(folder.parent):
            ensure_mode(folder, folder.stat().st_mode | stat.S_IRWXG)


def restricted_mode(folder: Path) -> int:
    """Return the mode that ``make_storage_folder`` would have given an existing folder.

    Raises OSError.
    """
    mode = folder.stat().st_mode & ~OTHERS
    if _is_group_shared(folder.parent):
        mode |= stat.S_IRWXG
    return mode


def _is_group_shared(folder: Path) -> bool:
    """Return whether the folder's group can write there but others cannot.

    That is never the default, so its owner chose it.
    """
    return folder.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH) == stat.S_IWGRP


def ensure_mode(folder: Path, mode: int) -> None:
    """Set a mode, unless it is set already. Raises OSError."""
    if folder.stat().st_mode != mode:
        folder.chmod(stat.S_IMODE(mode))


def is_own(path: Path) -> bool:
    """Return whether ``path`` exists and belongs to this user. Does not follow links."""
    try:
        return path.lstat().st_uid == os.geteuid()
    except FileNotFoundError:
        return False


def is_own_folder(path: Path) -> bool:
    """Return whether ``path`` is a folder of this user; False for a link to one."""
    return is_own(path) and stat.S_ISDIR(path.lstat().st_mode)


def describe_owner(path: Path) -> str:
    uid = path.lstat().st_uid
    try:
        return f"user {pwd.getpwuid(uid).pw_name}"
    except KeyError:  # no account on this machine
        return f"user {uid}"


def remove_own(path: Path) -> None:
    """Remove a file, a link, or a folder and its contents as far as possible.

    Follows no links and leaves other users' files alone.
    """
    if is_own_folder(path):
        shutil.rmtree(path, ignore_errors=True)
    elif is_own(path):
        with contextlib.suppress(OSError):
            path.unlink()


def is_accessible(path: Path, to: int = OTHERS) -> bool:
    """Return whether other users can reach ``path`` and have any permission on it.

    ``to``: OTHERS or WORLD.
    """
    path = path.resolve()
    if not path.stat().st_mode & to:
        return False
    may_enter = to & 0o111  # their bits for searching a folder
    return all(parent.stat().st_mode & may_enter for parent in path.parents)


def find_unsafe_parent(path: Path) -> Path | None:
    """Return a folder above ``path`` where every user can replace the folders of other users.

    That is one that all can reach and write, without the sticky bit. None if there is none.
    """
    for parent in path.resolve().parents:
        mode = parent.stat().st_mode
        if mode & stat.S_IWOTH and not mode & stat.S_ISVTX and is_accessible(parent, WORLD):
            return parent
    return None


class HeldFolders:
    """Holds a shared lock on each folder, so that systemd-tmpfiles skips all that is in it."""

    def __init__(self) -> None:
        self._descriptors: dict[Path, int] = {}

    def hold(self, *folders: Path) -> None:
        """Lock those of ``folders`` that exist, and release all others."""
        self.release()
        for folder in set(folders):
            with contextlib.suppress(OSError):
                self._descriptors[folder] = os.open(
                    folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
                )
                fcntl.flock(self._descriptors[folder], fcntl.LOCK_SH | fcntl.LOCK_NB)

    def list_removed(self) -> list[Path]:
        """Return the folders that are gone, even if a new one has their name."""
        return [
            folder
            for folder, descriptor in self._descriptors.items()
            if not is_same_file(folder, os.fstat(descriptor))
        ]

    def release(self) -> None:
        while self._descriptors:
            _, descriptor = self._descriptors.popitem()
            os.close(descriptor)


def is_same_file(path: Path, known: os.stat_result) -> bool:
    try:
        return os.path.samestat(path.stat(), known)
    except OSError:
        return False


def path_exists(path: Path) -> bool:
    """Return whether ``path`` exists. Raises OSError if we cannot tell.

    ``Path.exists`` would take an outage or a lack of rights for a missing file.
    """
    try:
        revalidate(path).stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True
