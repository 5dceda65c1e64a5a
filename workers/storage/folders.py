"""Files of a job in durable storage.

Local and network folders use plain system calls, everything else uses fsspec.

- A job cannot make us leave its folder, or open something that may hang, such as a pipe. See
  ``confinement``.
- A file gets its final name only after fsync, so an interrupted write never leaves a broken file.
- No answer comes from the cache of an NFS client, so what another machine has written counts.
- Free space decides whether a disk is full, not the error code.
"""

import contextlib
import ctypes
import errno
import glob
import os
import re
import shutil
import stat
import uuid
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from typing import Any, BinaryIO, Protocol

import xxhash

from keepstep.state.tree import StateError
from keepstep.system.nfs import revalidate_entry
from workers.storage.confinement import Untrusted as Untrusted
from workers.storage.confinement import enter_folder, find_root, open_plain_file
from workers.storage.uploads import upload_file
from workers.system.descriptors import closing_fd, descriptor_path, remove_contents, remove_entry
from workers.system.disks import describe_full_disks
from workers.system.memory_budget import MemoryBudget
from workers.system.private_files import make_storage_folder

CHUNK = 8 << 20  # bytes per read
MOST_THREADS = 8  # files that a node reads or writes at once
# A flush shows no progress, and the page cache can hold a whole checkpoint. With pieces of this
# size, 128 nodes with 8 files each wait about a minute for storage that takes 1 GB/s.
FLUSH_BYTES = 64 << 20
STALL_S = 300.0  # storage that accepts no data for this long hangs; a flush may take minutes
# Of memory for one of our folders inside a job's; enough for 200,000 entries.
LISTING_BYTES = 40 << 20
_STAT_BATCH = 200  # a result takes ten times the memory of its name
_OBJECT_STORES = ("s3", "s3a", "gs", "gcs", "az", "abfs", "abfss", "oss", "oci")
_REMEDIES = {
    errno.ENOSPC: "free some space or lower keep_last",
    errno.EDQUOT: "this user's disk quota is used up; raise it or lower keep_last",
    errno.EFBIG: "the file size limit is reached; raise it",
}


class StorageFull(StateError):
    """The file system is full. The message begins with DISK_FULL."""


def local_path(url: str) -> Path | None:
    """Return the path of a local or network folder; None for an object store.

    Like fsspec, this does not decode percent signs.
    """
    if url.startswith(("file://", "local://")):
        url = url.split("://", 1)[1]
    return None if "://" in url else Path(url)


def open_folder(url: str) -> LocalFolder | RemoteFolder:
    """Return the folder at ``url``, a path or an fsspec URL."""
    path = local_path(url)
    if path is not None:
        return LocalFolder(path)
    import fsspec

    filesystem, prefix = fsspec.url_to_fs(url)
    return RemoteFolder(filesystem, prefix, url.rstrip("/"))


def find_url_problem(url: str) -> str | None:
    """Return why ``url`` cannot be a folder, with the remedy; None if we see no problem here."""
    path = local_path(url)
    if path is not None:
        existing = next((place for place in (path, *path.parents) if place.exists()), path)
        if existing.is_dir():
            return None
        return f"{existing} is a file, so {path} cannot be a folder; choose another path"
    import fsspec

    try:
        fsspec.get_filesystem_class(url.split("://", 1)[0])
    except ValueError as error:
        return f"{error}; use an absolute path, s3:// or another scheme that fsspec supports"
    except ImportError as error:
        return f"{error}, on the server and on every node (for s3://, install keepstep[s3])"
    return None


@dataclass(frozen=True)
class StoredFile:
    """A file in a folder. ``inode`` survives renaming; it is None in storage without inodes."""

    name: str
    size: int
    inode: int | None


class LocalFolder:
    """A folder on a file system of this machine. All methods raise Untrusted and OSError.

    A job controls all below ``root``, so we follow no link and cross no mount there. By default,
    that is the path above a job's folder. ``entered()`` opens the folder under these rules, and
    yields its descriptor. A ``name`` is that of one entry, never a path.
    """

    def __init__(self, path: Path, root: Path | None = None, *, cross_mounts: bool = False) -> None:
        root = root or find_root(path)
        self._path = path
        self._root = root or path
        # Without a root, the path is in no job's folder. Operators may mount what they like there.
        self._cross_mounts = cross_mounts or root is None
        self._held_handle: int | None = None
        self.url = str(path)

    def child(self, name: str) -> LocalFolder:
        path = self._path / name
        # Only a path with a job's id has a root. Inside a job's folder, we must cross no mounts, so
        # don't pass on this folder's root and its permission to cross them.
        enters_job_folder = self._cross_mounts and find_root(path) is not None
        if enters_job_folder:
            return LocalFolder(path)
        return LocalFolder(path, self._root, cross_mounts=self._cross_mounts)

    def _parent(self) -> LocalFolder:
        if self._path == self._root:
            return LocalFolder(self._path.parent)
        return LocalFolder(self._path.parent, self._root, cross_mounts=self._cross_mounts)

    def entered(self) -> contextlib.AbstractContextManager[int]:
        """Return a context that yields a handle of the folder, for use as ``dir_fd``.

        Inside it, this thread has only the job's rights.
        """
        if self._held_handle is not None:
            return contextlib.nullcontext(self._held_handle)
        return enter_folder(self._root, self._path, cross_mounts=self._cross_mounts)

    @contextlib.contextmanager
    def held(self) -> Iterator[LocalFolder]:
        """Yield this folder, entered once for many calls of this thread."""
        with self.entered() as handle:
            folder = LocalFolder(self._path, self._root, cross_mounts=self._cross_mounts)
            folder._held_handle = handle
            yield folder

    def _check_name(self, name: str) -> str:
        if "/" in name or "\0" in name or name in ("", ".", ".."):
            raise Untrusted(f"{name!r} is not the name of a file in {self._path}")
        return name

    def make(self) -> None:
        """Make the folder and its missing parents. Raises Untrusted, OSError."""
        with contextlib.suppress(FileNotFoundError), self.entered():
            return  # it exists
        if self._path == self._root:
            make_storage_folder(self._path)
            return
        # Below the root, make one level at a time, through the parent's descriptor. A plain path
        # could lead through a link that the job has made.
        above = self._parent()
        above.make()
        with above.entered() as folder:
            make_storage_folder(descriptor_path(folder) / self._path.name)

    def folders(self) -> list[str]:
        """Return the names of its subfolders; empty if it does not exist."""
        return sorted(self._list_names(self._make_listing_budget(), only_folders=True))

    def files(self) -> list[StoredFile]:
        """Return its plain files; empty if it does not exist."""
        return [
            StoredFile(name, info.st_size, info.st_ino)
            for name, info in self.entries(self._make_listing_budget())
            if stat.S_ISREG(info.st_mode)
        ]

    def _make_listing_budget(self) -> MemoryBudget:
        """Limit the memory of a listing inside a job's folder, because the job can fill that."""
        if find_root(self._path):
            return MemoryBudget(self.url, LISTING_BYTES)
        return MemoryBudget(self.url)

    def entries(self, budget: MemoryBudget) -> Iterator[tuple[str, os.stat_result]]:
        """Yield all that it contains, without following links; nothing if it does not exist."""
        names = self._list_names(budget)
        for start in range(0, len(names), _STAT_BATCH):
            yield from self._stat_all(names[start : start + _STAT_BATCH]).items()

    def _list_names(self, budget: MemoryBudget, *, only_folders: bool = False) -> list[str]:
        """Return the names in the folder; empty if it does not exist.

        Each name is charged to ``budget``, so that a huge folder cannot exhaust our memory.
        """
        names = []
        with (
            contextlib.suppress(FileNotFoundError),
            self.entered() as folder,
            os.scandir(descriptor_path(folder)) as entries,
        ):
            for entry in entries:
                if not only_folders or entry.is_dir(follow_symlinks=False):
                    budget.charge(entry.name)
                    names.append(entry.name)
        return names

    def _stat_all(self, names: list[str]) -> dict[str, os.stat_result]:
        info_by_name = {}
        with contextlib.suppress(FileNotFoundError), self.entered() as folder:
            for name in names:
                with contextlib.suppress(FileNotFoundError):  # renamed since it was listed
                    info_by_name[name] = _stat_entry(folder, name)
        return info_by_name

    def size(self, name: str) -> int | None:
        """Return the size of a file, or of a link itself; None if the name does not exist."""
        info = self.stat(name)
        return None if info is None else info.st_size

    def stat(self, name: str) -> os.stat_result | None:
        """Return the facts of a file, or of a link itself; None if the name does not exist."""
        with contextlib.suppress(FileNotFoundError, NotADirectoryError), self.entered() as folder:
            return _stat_entry(folder, self._check_name(name))
        return None

    def open(self, name: str, mode: str = "rb") -> FileIO:
        """Open a plain file, unbuffered.

        ``mode``: as for ``open``. Raises Untrusted for anything else, OSError.
        """
        path = self._path / self._check_name(name)
        with self.entered() as folder:
            file = FileIO(
                path,
                mode,
                opener=lambda _, flags: open_plain_file(
                    folder, path, flags, cross_mounts=self._cross_mounts
                ),
            )
        # A job could create a huge sparse file at no cost, and we would never finish reading it.
        info = os.fstat(file.fileno())
        usage = os.fstatvfs(file.fileno())
        disk_bytes = usage.f_blocks * usage.f_frsize  # 0 if the file system reports no size
        if 0 < disk_bytes < info.st_size:  # only a sparse file can be that large
            file.close()
            raise Untrusted(
                f"{self._path / name} claims {info.st_size} bytes, more than its file system holds"
            )
        return file

    def create(self, name: str, data: bytes) -> None:
        """Write a file atomically, unless it exists.

        Of several writers, the first wins. Raises like ``write``.
        """
        part_name = f".{name}.{uuid.uuid4().hex}.part"
        self.write(part_name, [data])
        try:
            # Unlike a rename, a hard link fails if the name exists.
            with self.entered() as folder, contextlib.suppress(FileExistsError):
                os.link(
                    part_name, name, src_dir_fd=folder, dst_dir_fd=folder, follow_symlinks=False
                )
        finally:
            self.remove(part_name)

    def write(
        self, name: str, chunks: Iterable[bytes | memoryview], *, make_folder: bool = True
    ) -> tuple[int, str]:
        """Write a file atomically. Returns its size in bytes and its xxh3 in hex.

        Raises StorageFull, OSError. The old file, if any, is then unchanged, and no partial file
        remains.
        """
        self._check_name(name)
        is_new_folder = make_folder and not self.exists()
        part_name = f".{name[:50]}.{uuid.uuid4().hex}.part"  # names end at 255 bytes
        digest = xxhash.xxh3_64()
        size = 0
        try:
            if make_folder:
                self.make()
            with self.entered() as folder:
                with open(_create_exclusively(part_name, folder), "wb", buffering=0) as file:
                    for chunk in chunks:
                        digest.update(chunk)
                        _write_all(file, chunk)
                        size += len(chunk)
                        if size % FLUSH_BYTES < len(chunk):  # it has passed a multiple
                            os.fsync(file.fileno())
                    os.fsync(file.fileno())
                os.replace(part_name, name, src_dir_fd=folder, dst_dir_fd=folder)
                sync_folder(descriptor_path(folder))
        except OSError as error:
            # Check whether the disk is full now, while the partial file still takes its space.
            why_full = _explain_full_disk(self._path, error)
            with contextlib.suppress(OSError):
                self.remove(part_name)
            if why_full is not None:
                raise StorageFull(
                    f"DISK_FULL: only {size} bytes of {self._path / name} could be written; "
                    f"{why_full}"
                ) from error
            raise
        except BaseException:
            self.remove(part_name)
            raise
        if is_new_folder:  # the folder's own name must survive a power failure too
            with self._parent().entered() as parent:
                sync_folder(descriptor_path(parent))
        return size, digest.hexdigest()

    def write_many(self, data_by_name: Mapping[str, bytes]) -> None:
        """Create small files. They are durable only after ``sync``, and may be partial until then.

        Raises StorageFull, OSError.
        """
        try:
            self.make()
            with self.entered() as folder:
                for name, data in data_by_name.items():
                    with FileIO(_create_exclusively(self._check_name(name), folder), "wb") as file:
                        _write_all(file, data)
        except OSError as error:
            if why_full := _explain_full_disk(self._path, error):
                raise StorageFull(
                    f"DISK_FULL: cannot write into {self._path}; {why_full}"
                ) from error
            raise

    def sync(self) -> None:
        """Flush the folder's whole file system, which is much faster than each of many files."""
        with self.entered() as handle, closing_fd(os.open(".", os.O_RDONLY, dir_fd=handle)) as fd:
            if ctypes.CDLL(None, use_errno=True).syncfs(fd):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), self.url)

    def read(self, name: str) -> Iterator[bytes]:
        """Yield the file in chunks. Raises Untrusted, OSError."""
        with self.open(name) as file:
            while chunk := file.read(CHUNK):
                yield chunk

    def remove(self, name: str) -> None:
        """Remove a file, or a link but not its target. Does nothing if it does not exist."""
        with contextlib.suppress(FileNotFoundError), self.entered() as folder:
            os.unlink(self._check_name(name), dir_fd=folder)
            sync_folder(descriptor_path(folder))

    def rename(self, name: str, new_name: str) -> None:
        """Rename an entry atomically. That replaces a file or an empty folder with the new name."""
        with self.entered() as folder:
            os.replace(
                self._check_name(name),
                self._check_name(new_name),
                src_dir_fd=folder,
                dst_dir_fd=folder,
            )

    def remove_all(self) -> None:
        """Remove the folder and its contents as far as possible.

        It removes nothing behind links or mounts. ``exists`` says whether it worked.
        """
        parent = self._parent()
        info = parent.stat(self._path.name)
        if info is None:
            return
        if stat.S_ISDIR(info.st_mode):
            with (
                contextlib.suppress(FileNotFoundError),
                parent.child(self._path.name).entered() as folder,
            ):
                remove_contents(folder)
        # Remove the emptied folder, or the file or link that is in its place.
        with contextlib.suppress(OSError), parent.entered() as folder:
            remove_entry(folder, self._path.name)

    def exists(self) -> bool:
        """Return whether the name exists, even as a file or a link."""
        return not self._path.name or self._parent().stat(self._path.name) is not None


class RemoteFolder:
    """A prefix of an object store or another fsspec file system.

    Writes are atomic there, so they need no temporary name.
    """

    def __init__(self, filesystem: Any, path: str, url: str) -> None:
        self._fs = filesystem
        self._path = path.rstrip("/")
        self.url = url

    def child(self, name: str) -> RemoteFolder:
        return RemoteFolder(self._fs, self._key(name), f"{self.url}/{name}")

    def _key(self, name: str) -> str:
        """Return the path of ``name``.

        Raises Untrusted if it has "..", which some stores resolve.
        """
        if ".." in re.split(r"[/\\]", name):
            raise Untrusted(f"{name!r} is not a name inside {self.url}")
        return f"{self._path}/{name}"

    def make(self) -> None:
        # An object store has no folders. Its driver would look for the bucket and try to create it,
        # which rights for one prefix do not allow.
        if self.url.partition("://")[0] not in _OBJECT_STORES:
            self._fs.makedirs(self._path, exist_ok=True)

    def folders(self) -> list[str]:
        return sorted(entry.name for entry in self._list_entries("directory"))

    def files(self) -> list[StoredFile]:
        return self._list_entries("file")

    def _list_entries(self, kind: str) -> list[StoredFile]:
        """Return the entries of one of fsspec's types, "file" or "directory"."""
        # fsspec caches listings, which miss the changes of other processes.
        self._fs.invalidate_cache()
        stored = []
        with contextlib.suppress(FileNotFoundError):
            for entry in self._fs.ls(self._path, detail=True):
                if entry["type"] == kind:
                    name = entry["name"].rstrip("/").rsplit("/", 1)[-1]
                    stored.append(StoredFile(name, entry["size"] or 0, inode=None))
        return stored

    def total_bytes(self) -> int:
        """Return the size of all files below this prefix."""
        self._fs.invalidate_cache()
        return sum(entry["size"] or 0 for entry in self._fs.find(self._path, detail=True).values())

    def size(self, name: str) -> int | None:
        # fsspec caches listings, which miss the changes of other processes.
        self._fs.invalidate_cache()
        try:
            return int(self._fs.info(self._key(name))["size"])
        except FileNotFoundError:
            return None

    def create(self, name: str, data: bytes) -> None:
        """Write a file unless it exists.

        In S3 and GCS, the first of several writers wins. Raises the file system's errors.
        """
        self.make()
        with contextlib.suppress(FileExistsError):
            self._fs.pipe_file(self._key(name), data, mode="create")

    def write(
        self, name: str, chunks: Iterable[bytes | memoryview], *, make_folder: bool = True
    ) -> tuple[int, str]:
        """Write a file.

        Returns its size in bytes and its xxh3 in hex. Raises the file system's errors.
        """
        digest = xxhash.xxh3_64()
        size = 0

        def hash_chunks() -> Iterator[bytes | memoryview]:
            nonlocal size
            for chunk in chunks:
                digest.update(chunk)
                size += len(chunk)
                yield chunk

        if make_folder:
            self.make()
        upload_file(self._fs, self._key(name), hash_chunks())
        return size, digest.hexdigest()

    def write_many(self, data_by_name: Mapping[str, bytes]) -> None:
        """Write small files, with many requests at a time where the driver can."""
        self.make()
        self._fs.pipe({self._key(name): data for name, data in data_by_name.items()})

    def sync(self) -> None:
        """Do nothing, because each write is durable."""

    def open(self, name: str) -> BinaryIO:
        self._fs.invalidate_cache()
        file: BinaryIO = self._fs.open(self._key(name), "rb", block_size=CHUNK)
        return file

    def read_at_once(self, listed: StoredFile, limit: int) -> bytes:
        """Return at most ``limit`` bytes of a file.

        It takes a single request, so the result is whole even if the file is replaced meanwhile.
        """
        if listed.size == 0:  # S3 refuses a range of an empty object
            return b""
        return bytes(self._fs.cat_file(self._key(listed.name), start=0, end=limit))

    def read(self, name: str) -> Iterator[bytes]:
        with self.open(name) as file:
            while chunk := file.read(CHUNK):
                yield chunk

    def remove(self, name: str) -> None:
        if self.size(name) is not None:
            self._fs.rm_file(self._key(name))

    def remove_all(self) -> None:
        self._fs.invalidate_cache()
        if self._fs.exists(self._path):
            self._fs.rm(glob.escape(self._path), recursive=True)  # it takes a pattern

    def exists(self) -> bool:
        self._fs.invalidate_cache()
        return bool(self._fs.exists(self._path))


class ReadableFolder(Protocol):
    """A folder whose files can be read in chunks."""

    def read(self, name: str) -> Iterator[bytes]: ...


def read_small_file(folder: ReadableFolder, name: str, limit: int = 1 << 20) -> bytes:
    """Read a whole file. Raises StateError if it has more than ``limit`` bytes, OSError."""
    data = bytearray()
    for chunk in folder.read(name):
        data += chunk
        if len(data) > limit:
            raise StateError(f"{name} has more than {limit} bytes, so KeepStep did not write it")
    return bytes(data)


def _stat_entry(folder: int, name: str) -> os.stat_result:
    revalidate_entry(folder, name)
    return os.stat(name, dir_fd=folder, follow_symlinks=False)


def _create_exclusively(name: str, folder: int) -> int:
    return os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666, dir_fd=folder)


def _explain_full_disk(path: Path, error: OSError) -> str | None:
    """Return why nothing more fits below ``path``, with the remedy.

    Return None if there is space, and ``error`` names no limit.
    """
    place = next(
        (candidate for candidate in (path, *path.parents) if candidate.exists()), Path("/")
    )
    usage = describe_full_disks([str(place)])
    if usage is not None:
        return f"{usage}; {_REMEDIES[errno.ENOSPC]}"
    # The disk has space, but the error may still name a limit, such as a quota or a file size.
    if error.errno in _REMEDIES:
        return (
            f"{error.strerror}, although {shutil.disk_usage(place).free} bytes are free on "
            f"{place}; {_REMEDIES[error.errno]}"
        )
    return None


def _write_all(file: BinaryIO | Any, chunk: bytes | memoryview) -> None:
    view = memoryview(chunk)
    while view:
        written = file.write(view)
        view = view[written:]


def sync_folder(path: Path) -> None:
    """Make the names in a folder survive a power failure."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


# Object stores raise these types without a number.
_REFUSALS = (PermissionError, FileNotFoundError, NotADirectoryError, FileExistsError)


def explain_refusal(storage_url: str, error: Exception) -> str | None:
    """Return why the job cannot write its folder, with the remedy; None if the error may pass."""
    is_read_only = isinstance(error, OSError) and error.errno == errno.EROFS
    if not (is_read_only or isinstance(error, _REFUSALS)):
        return None
    remedy = (
        "Set checkpoint.storage to a place that the job can write from every node, "
        "or ask an admin for access"
    )
    return f"checkpoint.storage: the job cannot write {storage_url}: {error}. {remedy}"
