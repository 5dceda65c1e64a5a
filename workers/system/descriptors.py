"""Move through folders by file descriptor, so that a job cannot swap anything between a check and
its use.
"""

import contextlib
import ctypes
import os
import stat
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from keepstep.system.nfs import revalidate, statx

# Such a descriptor only names a file. It needs no right to read it, and has no effect on pipes or
# devices.
HANDLE = os.O_PATH | os.O_NOFOLLOW
FOLDER_HANDLE = HANDLE | os.O_DIRECTORY

# From statx(2), which Python does not offer.
_AT_EMPTY_PATH = 0x1000
_AT_STATX_DONT_SYNC = 0x4000
_STATX_MNT_ID = 0x1000
_MOUNT_ID_IN_ANSWER = struct.Struct("144xQ104x")


@contextlib.contextmanager
def closing_fd(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def descriptor_path(descriptor: int) -> Path:
    """Return a path that leads to the open file itself, whatever happens to its name."""
    return Path(f"/proc/self/fd/{descriptor}")


def mount_id(descriptor: int) -> int:
    """Return the id of the mount that a file is on; 0 before Linux 5.8.

    Unlike ``st_dev``, it also tells bind mounts apart.
    """
    answer = ctypes.create_string_buffer(_MOUNT_ID_IN_ANSWER.size)
    if statx is not None:
        statx(descriptor, b"", _AT_EMPTY_PATH | _AT_STATX_DONT_SYNC, _STATX_MNT_ID, answer)
    return int(_MOUNT_ID_IN_ANSWER.unpack(answer.raw)[0])


def open_resolved(path: Path) -> int:
    """Return a handle of a folder, and follow links only by their text. Raises OSError.

    The kernel would follow ``/proc/PID/root`` into that process's own mounts, which any user can
    arrange. Its text is only ``/``.
    """
    try:
        return _open_without_links(path.absolute())
    except NotADirectoryError, FileNotFoundError:  # a link, or a miss that NFS may have cached
        return _open_without_links(revalidate(Path(os.path.realpath(path))))


def _open_without_links(path: Path) -> int:
    folder = os.open("/", FOLDER_HANDLE)
    try:
        for name in path.parts[1:]:
            with closing_fd(folder) as parent:
                folder = os.open(name, FOLDER_HANDLE, dir_fd=parent)
    except OSError as error:
        error.filename = str(path)
        raise
    return folder


@dataclass
class _WalkLevel:
    """A folder on the way down. ``unvisited``: the names in it that the walk has not visited."""

    name: str
    info: os.stat_result
    unvisited: list[str]


def walk_bottom_up(
    top: int, list_names: Callable[[Path], list[str]] = os.listdir
) -> Iterator[tuple[int, str]]:
    """Yield each entry below ``top`` as (a handle of its folder, its name), contents first.

    Enters no link and no mount. A job chooses the depth, so this uses neither recursion nor a
    descriptor per level: one handle moves down and up. Raises OSError, also if a folder moves
    meanwhile.
    """
    mount = mount_id(top)
    levels = [_WalkLevel("", os.fstat(top), list_names(descriptor_path(top)))]
    with closing_fd(os.dup(top)) as current:
        while levels[-1].unvisited or len(levels) > 1:
            # This folder is done, so move up and yield it. If it was moved meanwhile, ".." leads
            # somewhere else, so check that we are back in the same parent.
            if not levels[-1].unvisited:
                finished = levels.pop()
                has_moved_up = _try_enter(current, "..", mount)
                if not (has_moved_up and os.path.samestat(os.fstat(current), levels[-1].info)):
                    raise OSError(f"the folder {finished.name!r} was moved meanwhile")
                yield current, finished.name
                continue
            name = levels[-1].unvisited.pop()
            if _try_enter(current, name, mount):
                levels.append(
                    _WalkLevel(name, os.fstat(current), list_names(descriptor_path(current)))
                )
            else:
                yield current, name


def _try_enter(current: int, name: str, mount: int) -> bool:
    """Point the descriptor ``current`` to its entry ``name``, if that is a folder on this mount.

    Return whether it is.
    """
    try:
        folder = os.open(name, FOLDER_HANDLE, dir_fd=current)
    except FileNotFoundError, NotADirectoryError:
        return False
    with closing_fd(folder):
        if mount_id(folder) != mount:
            return False
        os.dup2(folder, current, inheritable=False)
    return True


def remove_entry(folder: int, name: str) -> None:
    """Remove a file, a link or an empty folder. Raises OSError."""
    info = os.stat(name, dir_fd=folder, follow_symlinks=False)
    remove = os.rmdir if stat.S_ISDIR(info.st_mode) else os.unlink
    remove(name, dir_fd=folder)


def remove_contents(top: int) -> None:
    """Empty a folder as far as possible, even if its owner has made parts of it read-only."""
    with contextlib.suppress(OSError):
        for folder, name in walk_bottom_up(top, _remove_leaves):
            with contextlib.suppress(OSError):
                remove_entry(folder, name)


def _remove_leaves(folder: Path) -> list[str]:
    """Remove a folder's files and empty subfolders, and return the names that are left.

    It removes entries while it scans them, so that a huge folder needs no list of all its names in
    memory. First it gives the owner full access, because the folder may be read-only.
    """
    mode = folder.stat().st_mode
    if mode & stat.S_IRWXU != stat.S_IRWXU:
        with contextlib.suppress(OSError):
            folder.chmod(stat.S_IMODE(mode) | stat.S_IRWXU)
    with os.scandir(folder) as entries:
        for entry in entries:
            with contextlib.suppress(OSError):
                remove = os.rmdir if entry.is_dir(follow_symlinks=False) else os.unlink
                remove(entry.path)
    return os.listdir(folder)


def change_owner(top: int, uid: int) -> None:
    """Give a folder to ``uid``, with all in it that its previous owner has. Raises OSError.

    A hard link can bring any file into the folder. So other users' files stay theirs, and so do
    root's if they have another name.
    """
    previous_uid = os.fstat(top).st_uid
    mount = mount_id(top)
    for folder, name in walk_bottom_up(top):
        with (
            contextlib.suppress(FileNotFoundError),
            closing_fd(os.open(name, HANDLE, dir_fd=folder)) as entry,
        ):
            info = os.fstat(entry)
            linked_by_root = (
                previous_uid == 0 and info.st_nlink > 1 and not stat.S_ISDIR(info.st_mode)
            )
            if info.st_uid == previous_uid and not linked_by_root and mount_id(entry) == mount:
                os.chown(descriptor_path(entry), uid, -1)
    # The top comes last, because callers take its owner as the sign that the rest is done.
    os.chown(descriptor_path(top), uid, -1)
