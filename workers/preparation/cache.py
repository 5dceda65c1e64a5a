"""The node's cache: folders that are made once, and shared by jobs.

They are deleted when no job uses them and space is needed. Beside each folder NAME are three files:

- NAME.use has a shared lock while a process needs the folder. Deleting takes the exclusive one.
- NAME.make has an exclusive lock while a process makes the folder.
- NAME.complete, its mark, is written last. Until the folder is known to be on disk, the mark holds
  only for this boot, so a power failure invalidates it.
"""

import contextlib
import ctypes
import fcntl
import json
import math
import os
import shutil
import stat
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent import futures
from dataclasses import dataclass, replace
from pathlib import Path

from keepstep.protocol.node_files import (
    read_job_text,
    write_atomically,
)
from workers.system.background import start_thread
from workers.system.descriptors import closing_fd
from workers.system.private_files import is_own_folder, make_private

# Variables of the node.
ROOT = "KEEPSTEP_NODE_CACHE"
LIMIT = "KEEPSTEP_NODE_CACHE_GB"
DEFAULT_GB = 100.0
FREE_SHARE = 0.1  # of the disk; below this, unused folders go even within the limit
LOCK_POLL_S = 0.01
FLUSH_WAIT_S = 30.0
_WRITE_BITS = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


@dataclass(frozen=True)
class CacheEntry:
    """A complete folder. It stays until ``close``, or until this process ends."""

    path: Path
    lock: int  # the descriptor of its file NAME.use
    folder: int = -1  # its own descriptor, locked too, so that systemd-tmpfiles leaves it alone

    def close(self) -> None:
        if self.folder >= 0:
            os.close(self.folder)
        with contextlib.suppress(OSError):
            os.utime(f"{self.path}.complete")  # the time of its last use
        os.close(self.lock)

    def discard(self) -> None:
        """Close it, and make it the first to go when the cache needs space."""
        self.close()
        with contextlib.suppress(OSError):
            os.utime(f"{self.path}.complete", (0, 0))


class NodeCache:
    """Keeps the folders that a node's jobs share, and evicts unused ones.

    Safe to use from many processes and threads of one user. Methods raise OSError.
    """

    def __init__(self, root: Path, limit_bytes: float) -> None:
        self.root = root
        self._limit_bytes = limit_bytes
        self._flushes: set[futures.Future[None]] = set()

    @classmethod
    def of_this_node(cls) -> NodeCache:
        """Return the cache with this node's folder and size limit. Raises ValueError.

        The default is not in the home folder, because locks and hard links need a local disk.
        """
        text = os.environ.get(LIMIT) or str(DEFAULT_GB)
        with contextlib.suppress(ValueError):
            if 0 <= float(text) < math.inf:
                return cls(cache_root(), float(text) * 2**30)
        raise ValueError(f"{LIMIT} on the node must be a number of GiB, not {text!r}")

    def use(
        self, name: str, make: Callable[[Path], None], waiting: Callable[[], None]
    ) -> CacheEntry:
        """Return the folder ``name``.

        If it is not complete, call ``make`` with the empty folder, or wait for the process that
        does.

        ``name`` has no dot. ``waiting`` is called often during a wait, and may raise to end it.
        """
        make_private(self.root)
        entry = CacheEntry(self.root / name, self._lock(f"{name}.use", fcntl.LOCK_SH, waiting))
        try:
            if self._read_mark(name) is None:
                with closing_fd(self._lock(f"{name}.make", fcntl.LOCK_EX, waiting)):
                    if self._read_mark(name) is None:  # another process may have made it meanwhile
                        self._make_folder(entry, make)
            # Eviction goes by this time of the last use.
            os.utime(f"{entry.path}.complete")
            # Lock the folder itself too, so that systemd-tmpfiles leaves it alone.
            entry = replace(entry, folder=os.open(entry.path, os.O_RDONLY | os.O_DIRECTORY))
            fcntl.flock(entry.folder, fcntl.LOCK_SH)
        except BaseException:
            os.close(entry.lock)
            raise
        return entry

    def _make_folder(self, entry: CacheEntry, make: Callable[[Path], None]) -> None:
        """Fill the entry's folder from scratch with ``make``, and mark it as complete."""
        Path(f"{entry.path}.complete").unlink(missing_ok=True)
        _remove_folder(entry.path)
        # Make room before the new folder fills up.
        self.evict()
        entry.path.mkdir()
        try:
            make(entry.path)
        except BaseException:
            _remove_folder(entry.path)
            raise
        # A mark without a size holds only for this boot. The flush then adds the size.
        mark = self._write_mark(entry.path.name, size=None)
        self._flush_in_background(entry, mark)

    @contextlib.contextmanager
    def changing(self, entry: CacheEntry) -> Iterator[None]:
        """Let a program change a folder that it keeps consistent by itself, such as uv's cache."""
        # A mark without a size holds only for this boot, until the changes are on disk.
        self._write_mark(entry.path.name, size=None)
        try:
            yield
        finally:
            # Each mark has a unique id. A new mark keeps a flush that began before the end of these
            # changes from declaring them to be on disk.
            with contextlib.suppress(OSError):
                mark = self._write_mark(entry.path.name, size=None)
                self._flush_in_background(entry, mark)

    def _flush_in_background(self, entry: CacheEntry, mark: dict[str, object]) -> None:
        """In the background, flush the folder to disk, record its size, and apply the limit."""
        # Keep the folder locked until the flush is done, even if the entry is closed before.
        lock = os.dup(entry.lock)
        name = entry.path.name

        def settle() -> None:
            with closing_fd(lock):
                size = _measure_disk_bytes(entry.path)
                # A mark with a size says that the folder is on disk. Write none if the mark has
                # changed, because then a program has begun to change the folder again.
                if _flush_file_system(lock) and self._read_mark(name) == mark:
                    self._write_mark(name, size)
            self.evict()

        flush = start_thread(settle)
        self._flushes.add(flush)
        flush.add_done_callback(self._flushes.discard)

    def evict_all(self) -> None:
        """Delete all folders that no job uses.

        Our own flushes hold their locks too, so wait for those first.
        """
        futures.wait(self._flushes.copy(), FLUSH_WAIT_S)
        self.evict(math.inf)

    def evict(self, needed_bytes: float = 0.0) -> None:
        """Delete incomplete folders, then the least recently used, until ``needed_bytes`` fit.

        Those in use stay.
        """
        # Another user's names and links would choose what we delete.
        if not is_own_folder(self.root):
            return
        names = [file.stem for file in self.root.glob("*.use")]
        complete_sizes: dict[str, int] = {}
        for name in names:
            mark = self._read_mark(name)
            if mark is not None:
                size = mark["bytes"]
                if not isinstance(size, int):  # the mark gets its size only after the flush
                    size = _measure_disk_bytes(self.root / name)
                complete_sizes[name] = size
        names.sort(key=lambda name: self._last_used_at(name) if name in complete_sizes else 0.0)
        for name in names:
            disk = shutil.disk_usage(self.root)
            is_within_limit = sum(complete_sizes.values()) + needed_bytes <= self._limit_bytes
            leaves_disk_free = disk.free - needed_bytes >= FREE_SHARE * disk.total
            is_complete = name in complete_sizes
            if is_complete and is_within_limit and leaves_disk_free:
                continue
            if self._delete(name, even_if_complete=is_complete):
                complete_sizes.pop(name, None)

    def _delete(self, name: str, even_if_complete: bool) -> bool:
        """Delete a folder with its files, unless a process uses it. Return whether we did.

        Without ``even_if_complete``, also spare a folder that has been completed meanwhile.
        """
        try:
            lock = self._lock(f"{name}.use", fcntl.LOCK_EX, _never_wait)
        except BlockingIOError:
            return False
        with closing_fd(lock):
            if not even_if_complete and self._read_mark(name) is not None:
                return False
            # The pattern also matches drafts of the mark that an interrupted write has left.
            for mark in self.root.glob(f"{name}.complete*"):
                mark.unlink(missing_ok=True)
            _remove_folder(self.root / name)
            for suffix in ("make", "use"):
                (self.root / f"{name}.{suffix}").unlink(missing_ok=True)
        return True

    def _lock(self, name: str, kind: int, waiting: Callable[[], None]) -> int:
        """Wait for a ``flock`` of this ``kind`` on the file ``name``, and return its descriptor."""
        while True:
            lock = os.open(self.root / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, kind | fcntl.LOCK_NB)
                if os.fstat(lock).st_nlink:  # else it was deleted while we waited
                    return lock
            os.close(lock)
            waiting()
            time.sleep(LOCK_POLL_S)

    def _read_mark(self, name: str) -> dict[str, object] | None:
        """Return the mark of a complete folder; None for any other."""
        with contextlib.suppress(FileNotFoundError, ValueError):
            mark: dict[str, object] = json.loads(read_job_text(self.root / f"{name}.complete"))
            # The mark gets its size only after the flush. Without that, a power failure may have
            # lost files, so the mark counts only during the boot that wrote it.
            is_on_disk = mark["bytes"] is not None
            is_valid = is_on_disk or mark["boot"] == _read_boot_id()
            if is_valid and (self.root / name).is_dir():
                return mark
        return None

    def _write_mark(self, name: str, size: int | None) -> dict[str, object]:
        """Mark a folder as complete, and return the mark. ``size`` is None until it is on disk."""
        mark: dict[str, object] = {"bytes": size, "boot": _read_boot_id(), "id": uuid.uuid4().hex}
        draft = self.root / f"{name}.complete-{mark['id']}"
        write_atomically(self.root / f"{name}.complete", json.dumps(mark).encode(), draft=draft)
        return mark

    def _last_used_at(self, name: str) -> float:
        with contextlib.suppress(FileNotFoundError):
            return (self.root / f"{name}.complete").stat().st_mtime
        return 0.0


def cache_root() -> Path:
    return Path(os.environ.get(ROOT) or default_cache_root()).absolute()


def default_cache_root() -> Path:
    """Return the cache's default folder, outside /var/tmp if possible.

    Any user can write there, and build tools such as Cargo take settings from all folders above.
    """
    parent = "/var/cache" if os.geteuid() == 0 and os.access("/var/cache", os.W_OK) else "/var/tmp"
    return Path(parent, f"keepstep-{os.geteuid()}")


def set_writable(folder: Path, writable: bool) -> None:
    """Allow or forbid changes to all of a folder. Links are not followed."""
    for place, _, files in os.walk(folder):
        for path in (place, *(os.path.join(place, name) for name in files)):
            mode = os.lstat(path).st_mode
            is_writable = bool(mode & _WRITE_BITS)
            if not stat.S_ISLNK(mode) and is_writable != writable:
                os.chmod(path, mode | stat.S_IWUSR if writable else mode & ~_WRITE_BITS)


def _remove_folder(folder: Path) -> None:
    """Remove a folder, even if it is read-only."""
    # We change only the modes of folders, because files may be hard links that others use.
    for place, _, _ in os.walk(folder):
        with contextlib.suppress(OSError):
            os.chmod(place, 0o700)
    shutil.rmtree(folder, ignore_errors=True)


def _measure_disk_bytes(folder: Path) -> int:
    size = 0
    for place, _, files in os.walk(folder):
        for name in files:
            with contextlib.suppress(OSError):
                size += os.lstat(os.path.join(place, name)).st_blocks * 512
    return size


def _flush_file_system(descriptor: int) -> bool:
    """Write all of a file system to disk. One call is much faster than one for each file."""
    return bool(ctypes.CDLL(None).syncfs(descriptor) == 0)


def _read_boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def _never_wait() -> None:
    raise BlockingIOError
