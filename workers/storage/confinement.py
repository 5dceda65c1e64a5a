"""How ``LocalFolder`` stays inside a job's folder, and within the rights of the job's project.

- Above the job's folder, links are followed by their text. Whoever made them, they lead only to a
  folder with this job's id.
- From the job's folder on, no link is followed, no mount is crossed, and only plain files and
  folders are opened.
- Agents and coordinators have become the project's Unix user. The server takes that user's rights
  for each access.

A *handle* is a descriptor opened with O_PATH. It only names a file, so opening it has no effect.
"""

import contextlib
import errno
import os
import re
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

from keepstep.state.tree import StateError
from keepstep.system.nfs import revalidate_entry
from workers.contract.names import JOB
from workers.system.descriptors import HANDLE, closing_fd, descriptor_path, mount_id, open_resolved
from workers.system.unix_users import FileUser, file_rights_of, has_chosen_rights

# Takes a job's id. Returns None if the job has no Unix user. Raises OSError.
UserLookup = Callable[[str], FileUser | None]
_user_lookups: list[UserLookup] = []


class Untrusted(StateError, OSError):
    """A file that KeepStep refuses to open.

    A job could leave links that lead anywhere, and pipes or devices that never answer.
    """


@contextlib.contextmanager
def acting_as_job_users(lookup: UserLookup) -> Iterator[None]:
    """Make all threads of this process enter each job's folder as that job's user.

    It holds for the whole process, so that no caller can forget it.
    """
    _user_lookups.append(lookup)
    try:
        yield
    finally:
        _user_lookups.remove(lookup)


def find_job_user(job_id: str) -> FileUser | None:
    """Return whose rights this process takes in a job's folder, for a child process to use."""
    return _user_lookups[-1](job_id) if _user_lookups else None


def find_root(path: Path) -> Path | None:
    """Return the part of a path above a job's folder; None if it contains no job id."""
    for position, name in enumerate(path.parts):
        if re.fullmatch(JOB, name):
            return Path(*path.parts[:position])
    return None


@contextlib.contextmanager
def enter_folder(root: Path, path: Path, *, cross_mounts: bool) -> Iterator[int]:
    """Yield a handle of ``path``, at or below ``root``.

    Its names, and those on the way, are as storage has them now, whatever NFS had cached.
    Meanwhile, this thread has the job's rights. Raises Untrusted, OSError.
    """
    with closing_fd(open_resolved(root)) as current, contextlib.ExitStack() as rights:
        mount = None if cross_mounts else mount_id(current)
        revalidate_entry(current)
        # Open one name at a time, so that we can refuse each link or mount on the way.
        for depth, name in enumerate(path.relative_to(root).parts):
            with _checked_handle(current, name, path, stat.S_IFDIR, mount) as folder:
                # This is the job's own folder, so from here on we use the rights of its user.
                if depth == 0 and re.fullmatch(JOB, name):
                    user = _choose_user(root / name, os.fstat(current), os.fstat(folder).st_uid)
                    rights.enter_context(file_rights_of(user))
                os.dup2(folder, current, inheritable=False)  # move ``current`` one level down
            revalidate_entry(current)
        yield current


def open_plain_file(folder: int, path: Path, flags: int, *, cross_mounts: bool) -> int:
    """Open the last name of ``path`` in the entered ``folder``, with the ``flags`` of ``os.open``.

    Raises Untrusted, OSError.
    """
    if flags & os.O_CREAT:
        # An exclusive creation follows no link. If the name exists, we check it first.
        with contextlib.suppress(FileExistsError):
            return os.open(path.name, flags | os.O_EXCL, 0o666, dir_fd=folder)
    mount = None if cross_mounts else mount_id(folder)
    # Check the file through a handle, and then open that handle. So no one can swap it in between.
    with _checked_handle(folder, path.name, path, stat.S_IFREG, mount) as file:
        try:
            # Without O_NONBLOCK, a job could make us wait by taking a lease on the file.
            return os.open(descriptor_path(file), flags & ~os.O_CREAT | os.O_NONBLOCK)
        except OSError as error:
            error.filename = str(path)  # instead of /proc/self/fd/N
            raise


@contextlib.contextmanager
def _checked_handle(
    folder: int, name: str, path: Path, file_type: int, mount: int | None
) -> Iterator[int]:
    """Yield a handle of the entry ``name`` in ``folder``, on the way to ``path``.

    Raises Untrusted unless it has this ``file_type`` and is on ``mount``. None allows any mount.
    """
    if name == "..":
        raise Untrusted(f"{path} leads out of the job's folder")
    with closing_fd(os.open(name, HANDLE, dir_fd=folder)) as handle:
        found_type = stat.S_IFMT(os.fstat(handle).st_mode)
        if file_type == stat.S_IFDIR and found_type == stat.S_IFREG:
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
        if found_type != file_type:
            kind = "folder" if file_type == stat.S_IFDIR else "file"
            raise Untrusted(
                f"{path} is not a plain {kind}. "
                f"KeepStep follows no links in a job's folder: put {name} itself there"
            )
        if mount is not None and mount_id(handle) != mount:
            raise Untrusted(
                f"{path} is on another mount. KeepStep crosses no mounts in a job's folder: "
                f"put {name} itself there"
            )
        yield handle


def _choose_user(job_folder: Path, parent: os.stat_result, owner: int) -> FileUser | None:
    """Return whose rights we need in a job's folder that belongs to ``owner``; None for our own.

    ``parent`` is the status of the folder above it. Raises OSError.
    """
    # Only the server registers a lookup. If a caller has already chosen a user, that choice holds.
    if not _user_lookups or has_chosen_rights():
        return None
    # If the group or others can write to the parent, only the sticky bit keeps them from renaming
    # any folder in it.
    many_can_rename = bool(parent.st_mode & 0o022) and not parent.st_mode & stat.S_ISVTX
    # If we own both folders and others cannot rename, no job can have put this folder here. Then
    # our own rights are safe.
    both_are_ours = owner == parent.st_uid == os.geteuid()
    if both_are_ours and not many_can_rename:
        return None
    user = _user_lookups[-1](job_folder.name)
    if user is None or user.uid == owner:
        return user
    # If the job can rename folders here, it may have given its id to someone else's folder.
    if many_can_rename or parent.st_uid == user.uid:
        remedy = (
            f"If it really is this job's folder, an admin can run `chown -R {user.uid}` on it. "
            "Otherwise, rename it"
        )
        raise PermissionError(
            f"{job_folder} belongs to user {owner}, but the job's project runs as user "
            f"{user.uid}. {remedy}"
        )
    return FileUser.from_uid(owner)  # the job ran before its project got this user
