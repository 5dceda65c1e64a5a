"""Walks and reads a script's files without following links, and tells them from its code.

Paths are relative, with forward slashes. A *name* is a path in the job's folder, such as
``work/best.pt``.
"""

import contextlib
import errno
import fcntl
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from workers.storage.folders import LocalFolder, RemoteFolder, Untrusted
from workers.system.memory_budget import MemoryBudget

EARLIER_START = "earlier-start"
SCRIPT_TOPS = ("work", "saved", EARLIER_START)
# An empty file that is newer than the job's code, and older than all that the job writes.
UNPACKED = ".unpacked"
GIT_FOLDER = "work/.git"  # part of the code, and never a result
MAX_SHOWN_NAMES = 5


def resolve_name(home: Path, path: Path) -> str | None:
    """Return the name of what ``path`` leads to after all links; None outside of SCRIPT_TOPS."""
    name = os.path.relpath(os.path.realpath(path), os.path.realpath(home))
    return name if name.partition("/")[0] in SCRIPT_TOPS else None


def make_written_test(home: LocalFolder) -> Callable[[os.stat_result], bool]:
    """Return a function that says whether a file has changed since the job's code was unpacked.

    An old mtime proves nothing, because a retry inherits checkpoints with theirs.
    """
    marker = home.stat(UNPACKED)
    start_ns = marker.st_mtime_ns if marker else 0
    return lambda info: info.st_ctime_ns > start_ns


def format_file_names(names: Iterable[str]) -> str:
    """Return the first few names for a message, and how many more there are."""
    sorted_names = sorted(names)
    text = ", ".join(sorted_names[:MAX_SHOWN_NAMES])
    if len(sorted_names) > MAX_SHOWN_NAMES:
        text += f" and {len(sorted_names) - MAX_SHOWN_NAMES} more"
    return text


# Each folder is opened from the top, so the cost grows with the square of the depth.
MAX_DEPTH = 100
# A folder with one of these inside is a Python environment or a cache. See bford.info/cachedir.
CACHE_MARKS = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
TickCallback = Callable[[], None]  # called after each piece of work; it raises to cancel the rest


def is_below(path: str, top: str) -> bool:
    """Return whether ``path`` is ``top`` itself, or lies inside it."""
    return f"{path}/".startswith(f"{top}/")


def locate_file[Folder: LocalFolder | RemoteFolder](root: Folder, path: str) -> tuple[Folder, str]:
    """Return the folder that holds ``path``, and its name there."""
    parent, _, name = path.rpartition("/")
    folder = root.child(parent) if parent else root
    return folder, name  # type: ignore[return-value]


def walk_files(
    root: LocalFolder, top: str, budget: MemoryBudget | None = None, *, skips_caches: bool = False
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield everything at or below ``top`` except folders.

    Yields nothing if a link or a file is on the way to it. Raises OSError. A folder is yielded in
    place of its contents if it is a mount point, unreadable, or deeper than ``MAX_DEPTH``.
    ``skips_caches`` leaves out the environments and caches below ``top``.
    """
    folder, name = locate_file(root, top)
    try:
        info = folder.stat(name)
    except OSError as error:
        if isinstance(error, Untrusted) or error.errno == errno.ENAMETOOLONG:
            return
        raise
    if info is not None:
        yield from _walk_entry(root, top, info, budget or MemoryBudget(root.url), skips_caches)


def _walk_entry(
    root: LocalFolder, path: str, info: os.stat_result, budget: MemoryBudget, skips_caches: bool
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the entry at ``path``, or everything below it if it is a folder that we can walk.

    A folder that is too deep, a mount point (``Untrusted``) or unreadable is yielded itself.
    ``budget`` limits the memory for listing names.
    """
    if not stat.S_ISDIR(info.st_mode) or path.count("/") >= MAX_DEPTH:
        yield path, info
        return
    try:
        for name, entry_info in root.child(path).entries(budget):
            entry = f"{path}/{name}"
            if not (skips_caches and stat.S_ISDIR(entry_info.st_mode) and _is_cache(root, entry)):
                yield from _walk_entry(root, entry, entry_info, budget, skips_caches)
    except Untrusted, NotADirectoryError, PermissionError:
        yield path, info


def _is_cache(root: LocalFolder, path: str) -> bool:
    with contextlib.suppress(OSError):  # the walk reports a folder that it cannot enter
        has_mark = any(root.child(path).stat(mark) for mark in CACHE_MARKS)
        return has_mark or path.rpartition("/")[2] == "__pycache__"
    return False


def file_stamp(info: os.stat_result) -> tuple[int, int, int]:
    """Return a value that changes when a file is written or replaced."""
    return info.st_ino, info.st_size, info.st_mtime_ns


class Changed(OSError):
    """A file changed after it was listed."""


def read_unchanged(
    root: LocalFolder, path: str, listed: os.stat_result, tick: TickCallback
) -> Iterator[bytes]:
    """Yield a file in chunks. Raises Changed if it differs from when it was ``listed``, OSError."""
    folder, name = locate_file(root, path)
    try:
        with folder.open(name) as file:
            while True:
                tick()
                # Ask for at least one byte, but allocate no large buffer for a small file.
                chunk = file.read(min(listed.st_size + 1, 8 << 20))
                if file_stamp(os.fstat(file.fileno())) != file_stamp(listed):
                    raise Changed(f"{path} changed while it was copied")
                if not chunk:
                    return
                yield chunk
    except FileNotFoundError:
        raise Changed(f"{path} was removed while it was copied") from None


INCOMING_COPY = ".incoming-copy"  # outside of ``work/``, so that the script never sees half a file


def copy_file(
    source: LocalFolder,
    name: str,
    info: os.stat_result,
    root: LocalFolder,
    target: str,
    tick: TickCallback,
) -> None:
    """Copy a file with its mode and its time, by which scripts find their newest checkpoint.

    Where the file system allows, the copy shares its blocks. Raises Changed, StorageFull, OSError.
    """
    folder, base = locate_file(source, name)
    try:
        with folder.open(base) as original, root.open(INCOMING_COPY, "wb") as copy:
            fcntl.ioctl(copy, fcntl.FICLONE, original.fileno())
            os.fsync(copy)
    except OSError:
        root.write(INCOMING_COPY, read_unchanged(source, name, info, tick))
    with root.open(INCOMING_COPY) as copy:
        os.chmod(copy.fileno(), info.st_mode & 0o777 | 0o600)
        os.utime(copy.fileno(), ns=(info.st_mtime_ns, info.st_mtime_ns))
    tick()  # raises if this work was given up, because ranks may be running by now
    move_entry(root, INCOMING_COPY, target)


def move_entry(root: LocalFolder, name: str, target: str) -> None:
    """Rename a file or a folder, and replace whatever is at ``target``. Raises OSError."""
    old_folder, old_base = locate_file(root, name)
    folder, base = locate_file(root, target)
    folder.make()
    # A rename replaces only a file by another.
    infos = (old_folder.stat(old_base), folder.stat(base))
    if any(info and stat.S_ISDIR(info.st_mode) for info in infos):
        folder.child(base).remove_all()
    with old_folder.entered() as old, folder.entered() as new:
        os.replace(old_base, base, src_dir_fd=old, dst_dir_fd=new)
