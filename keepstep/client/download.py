"""Downloads a job's files.

Each file grows under a hidden name, and gets its real name only after its checksum is verified.
Folders are entered by descriptor: a job knows their names, so it can plant links there first, as in
/tmp.
"""

from __future__ import annotations

import errno
import os
import posixpath
import re
import stat
import tarfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import IO, TYPE_CHECKING, TypeVar, cast

import xxhash

from keepstep.client.errors import BadInput, DownloadDamaged, ServerDown
from keepstep.client.transport import NO_READ_TIMEOUT, HttpTransport
from keepstep.common.validation import is_plain_path
from keepstep.system.compat import HAS_DIR_FD

if TYPE_CHECKING:
    from keepstep.schemas import File

T = TypeVar("T")

PATIENCE_S = 120.0  # for a server that sends no new byte
RETRY_S = 1.0
# A request for each of many small files would take far longer than their bytes.
SMALL_BYTES = 4 << 20
FEW_FILES = 10


def choose_files(
    job: str, what: str | None, outputs: Sequence[str], list_files: Callable[[str], Sequence[File]]
) -> dict[str, File]:
    """Return the files to download, by their path in the target folder.

    ``what`` is the name of one of the job's ``outputs``, a path among its files, or None for all
    outputs. ``list_files`` returns the job's files at or below a path. Raises BadInput if there are
    none.
    """
    if what is None and not outputs:
        raise BadInput(
            f"job {job} has no `outputs` in its spec. "
            f"Name a path from `keepstep job files {job}`, such as work"
        )
    name = (what or "").rstrip("/")
    # The job's files have its stored outputs below outputs/, and its working directory below work/.
    # The first candidate that has files counts.
    if what is None:
        candidate_roots = ["outputs"]
    elif name in outputs:
        candidate_roots = [f"outputs/{name}"]
    else:
        candidate_roots = [name, f"work/{name}"]
    for root in filter(None, candidate_roots):
        files = list_files(root)
        if not files:
            continue
        chosen = {_path_in_target(file["path"], root): file for file in files}
        _check_target_paths(chosen)
        if what is None:
            missing_outputs = set(outputs) - {path.partition("/")[0] for path in chosen}
            if missing_outputs:
                raise BadInput(
                    f"the output {min(missing_outputs)} of job {job} is not stored yet. "
                    "Wait for the job, or name another output"
                )
        return chosen
    if what is None or name in outputs:
        raise BadInput(
            f"job {job} has not stored its outputs. It does that when it succeeds; "
            f"`keepstep job files {job}` lists its other files"
        )
    raise BadInput(
        f"job {job} has no output or path {what!r}; `keepstep job files {job}` lists its files"
    )


def _path_in_target(path: str, root: str) -> str:
    """Return ``path`` relative to ``root``, or just the file's name if ``root`` is that file."""
    relative_path = path[len(root) + 1 :]
    return relative_path or root.rpartition("/")[2]


def _check_target_paths(chosen: dict[str, File]) -> None:
    """Raise BadInput if a path would leave the target folder, or this system forbids it."""
    escaping_path = next((path for path in chosen if not is_plain_path(path)), None)
    if escaping_path:
        raise BadInput(
            f"the server lists the path {escaping_path!r}, which would leave the folder. "
            "Nothing was downloaded"
        )
    forbidden_path = next((path for path in chosen if not can_create(path)), None)
    if forbidden_path:
        raise BadInput(
            f"Windows does not allow the name {forbidden_path!r}, so nothing was downloaded. "
            "Choose other files, or use WSL"
        )


@dataclass
class FileDownloader:
    """Downloads and verifies a job's files.

    ``transport`` returns the current connection. ``route`` is the URL path of the job's files.
    ``progress`` gets the bytes done so far. ``trusted_folder`` is the folder that the user has
    chosen, so links in its path are trusted.
    """

    transport: Callable[[], HttpTransport]
    route: str
    progress: Callable[[int], object]
    trusted_folder: Path
    _done_bytes: int = 0
    _last_progress_at: float = 0.0

    def fetch_all(self, file_by_target: dict[Path, File]) -> dict[Path, File]:
        """Make each target a verified copy of its file, and return the files with their checksums.

        Raises DownloadDamaged, OSError.
        """
        small = {
            target: file for target, file in file_by_target.items() if file["bytes"] <= SMALL_BYTES
        }
        done = self._fetch_small(small) if len(small) > FEW_FILES else {}
        return {
            target: done.get(target) or self.fetch(file, target)
            for target, file in file_by_target.items()
        }

    def _fetch_small(self, file_by_target: dict[Path, File]) -> dict[Path, File]:
        """Fetch the files as one tar, as far as that is faster, and return those that are done."""
        top = posixpath.commonpath([file["path"] for file in file_by_target.values()])
        files = {file["path"]: file for file in file_by_target.values()}
        if any(file["xxh3"] is None for file in files.values()):
            query = {"path": top, "max_bytes": SMALL_BYTES, "checksums": True, "limit": 50_000}
            listed = self._retry_during_outage(
                lambda: [*self.transport().iter_items(self.route, NO_READ_TIMEOUT, **query)]
            )
            files |= {file["path"]: file for file in listed}
        done = {}
        missing = {}  # the targets, by their file's path in the job
        for target, old in file_by_target.items():
            if self._count_copy(files[old["path"]], target):
                done[target] = files[old["path"]]
            else:
                missing[old["path"]] = target
        while _is_worth_a_tar(files, missing):
            last = max(missing)
            with suppress(ServerDown, tarfile.TarError):
                for path, data in self._iter_tar(top, start_at=min(missing)):
                    if path in missing and xxhash.xxh3_64_hexdigest(data) == files[path]["xxh3"]:
                        self._store(data, missing[path])
                        done[missing.pop(path)] = files[path]
                    if path >= last:
                        break
                break  # the job has changed the files that are still missing
            # A single download waits out an outage, or says what is wrong.
            target = missing.pop(min(missing))
            done[target] = self.fetch(file_by_target[target], target)
        return done

    def _iter_tar(self, top: str, start_at: str) -> Iterator[tuple[str, bytes]]:
        """Yield the path and the content of each small file below ``top``."""
        chunks = self.transport().download(
            f"{self.route}/download", path=top, max_bytes=SMALL_BYTES, start_at=start_at
        )
        stream = cast("IO[bytes]", SimpleNamespace(read=lambda size: next(chunks, b"")))
        with closing(chunks), tarfile.open(fileobj=stream, mode="r|", encoding="utf-8") as tar:
            for member in tar:
                if member.isfile() and (content := tar.extractfile(member)):
                    yield posixpath.join(posixpath.dirname(top), member.name), content.read()

    def _store(self, data: bytes, target: Path) -> None:
        """Write a small file. It is not flushed to the disk, which would take longest of all."""

        def fill(opened: IO[bytes]) -> bool:
            opened.truncate(0)
            opened.write(data)
            opened.flush()
            return True

        with enter_target_folder(self.trusted_folder, target.parent) as folder_fd:
            _replace(folder_fd, target, fill)
        self._add_progress(len(data))

    def _count_copy(self, file: File, target: Path) -> bool:
        """Return whether ``target`` is an intact copy already, which counts as progress."""
        if not os.path.lexists(target):
            return False
        with enter_target_folder(self.trusted_folder, target.parent) as folder_fd:
            has_copy = _has_copy(folder_fd, _name_for_dir_fd(folder_fd, target), file)
        if has_copy:
            self._add_progress(file["bytes"])
        return has_copy

    def fetch(self, file: File, target: Path) -> File:
        """Make ``target`` a verified copy of ``file``, and return ``file`` with its checksum.

        Raises DownloadDamaged, OSError.
        """
        # The list has no checksum for this file. The server must read it all to compute one, which
        # may take minutes.
        if file["xxh3"] is None:
            file = self._fetch_checksum(file["path"])
        if self._count_copy(file, target):
            return file
        # Work through a descriptor of the folder, so that no link that a job has planted can
        # redirect us.
        with enter_target_folder(self.trusted_folder, target.parent) as folder_fd:
            if _replace(folder_fd, target, lambda opened: self._complete_and_verify(file, opened)):
                return file
        raise DownloadDamaged(
            f"{file['path']} does not match its checksum. If the job is writing it, try again; "
            "otherwise, check storage"
        )

    def _fetch_checksum(self, path: str) -> File:
        page = self._retry_during_outage(
            lambda: self.transport().get_within(
                self.route, NO_READ_TIMEOUT, path=path, checksums=True, limit=1
            )
        )
        files: list[File] = page["items"]
        if not files or files[0]["path"] != path:
            raise DownloadDamaged(f"the job has removed {path}. Run the download again")
        return files[0]

    def _complete_and_verify(self, file: File, opened: IO[bytes]) -> bool:
        """Add the missing bytes, and return whether the checksum matches."""
        self._add_progress(opened.tell())
        # The bytes already there may come from an earlier version, so a second try starts over.
        for _ in range(2):
            self._retry_during_outage(lambda: self._append_missing_bytes(file, opened))
            opened.flush()
            if _checksum(opened) == file["xxh3"]:
                os.fsync(opened.fileno())
                return True
            self._add_progress(-opened.tell())
            opened.seek(0)
            opened.truncate(0)
        return False

    def _append_missing_bytes(self, file: File, opened: IO[bytes]) -> None:
        if opened.tell() < file["bytes"]:
            for chunk in self.transport().byte_range(
                f"{self.route}/download", opened.tell(), file["bytes"], path=file["path"]
            ):
                opened.write(chunk)
                self._last_progress_at = time.monotonic()
                self._add_progress(len(chunk))

    def _add_progress(self, size: int) -> None:
        self._done_bytes += size
        self.progress(self._done_bytes)

    def _retry_during_outage(self, call: Callable[[], T]) -> T:
        """Repeat ``call`` while the server is down, until no byte has come for PATIENCE_S."""
        self._last_progress_at = time.monotonic()
        while True:
            try:
                return call()
            except ServerDown as error:
                if time.monotonic() - self._last_progress_at > PATIENCE_S:
                    raise ServerDown(
                        f"{error.what}. Run the download again to continue it",
                        nothing_listens=False,
                    ) from error
                time.sleep(RETRY_S)


def _is_worth_a_tar(files: dict[str, File], missing: Collection[str]) -> bool:
    """Return whether a request for each missing file costs more than the others between them."""
    if len(missing) <= FEW_FILES:
        return False
    first, last = min(missing), max(missing)
    between = (file for path, file in files.items() if first < path < last and path not in missing)
    return sum(file["bytes"] for file in between) < len(missing) * SMALL_BYTES


def _replace(folder_fd: int | None, target: Path, fill: Callable[[IO[bytes]], bool]) -> bool:
    """Let ``fill`` write a hidden file, or continue one. It becomes ``target`` if that succeeds."""
    # The hidden name depends only on the target, so that a later download finds the file and
    # continues it.
    name_hash = xxhash.xxh3_64_hexdigest(target.name.encode())
    part = _name_for_dir_fd(folder_fd, target.with_name(f".keepstep-{name_hash}.part"))
    with _open_file(folder_fd, part, "a+b") as opened:
        is_locked = _lock(opened, target)
        is_intact = fill(opened)
        # Only Windows gives us no lock, and it cannot rename an open file. Elsewhere, keep the
        # file open, so that the lock lasts until the rename.
        if not is_locked:
            opened.close()
        if is_intact:
            name = _name_for_dir_fd(folder_fd, target)
            os.replace(part, name, src_dir_fd=folder_fd, dst_dir_fd=folder_fd)
        else:
            os.unlink(part, dir_fd=folder_fd)
    return is_intact


def _lock(opened: IO[bytes], target: Path) -> bool:
    """Keep other downloads away.

    Return False on Windows, which instead refuses to rename a file while any process has it open.
    """
    try:
        import fcntl

        fcntl.flock(opened, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except ImportError:
        return False
    except BlockingIOError:
        raise BadInput(
            f"another download is writing {target}. Wait for it, or choose another folder"
        ) from None
    return True


def _name_for_dir_fd(folder_fd: int | None, path: Path) -> str:
    """Return the name to pass with ``dir_fd=folder_fd``. Without a descriptor, it is the path."""
    return str(path) if folder_fd is None else path.name


def _open_file(folder_fd: int | None, name: str, mode: str) -> IO[bytes]:
    """Open a file in the target folder, but never through a link, which a job may have planted.

    ``folder_fd`` is the folder's descriptor. On Windows it is None, and ``name`` is a whole path.
    """
    if folder_fd is None:
        if os.path.islink(name):
            raise BadInput(f"{name} is a link. Download into a new folder")
        return open(name, mode)
    return open(
        name,
        mode,
        # O_NOFOLLOW refuses a link. O_NONBLOCK keeps the call from hanging on a named pipe.
        opener=lambda _, flags: os.open(
            name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666, dir_fd=folder_fd
        ),
    )


def _has_copy(folder_fd: int | None, name: str, file: File) -> bool:
    """Return whether ``name`` already is an intact copy of ``file``."""
    with suppress(FileNotFoundError):
        info = os.lstat(name, dir_fd=folder_fd)
        if stat.S_ISREG(info.st_mode) and info.st_size == file["bytes"]:
            with _open_file(folder_fd, name, "rb") as opened:
                return _checksum(opened) == file["xxh3"]
    return False


def _checksum(file: IO[bytes]) -> str:
    digest = xxhash.xxh3_64()
    file.seek(0)
    while chunk := file.read(1 << 20):
        digest.update(chunk)
    return digest.hexdigest()


# macOS lacks O_PATH.
_FOLDER_FLAGS = getattr(os, "O_PATH", os.O_RDONLY) | getattr(os, "O_DIRECTORY", 0)
# With a colon, a name could choose another drive. Windows drops a dot or a space at the end, and
# opens a device for a name like NUL.
_NOT_ON_WINDOWS = re.compile(
    r'[<>:"|?*\x00-\x1f]|[. ](/|$)|(^|/)(CON|PRN|AUX|NUL|COM\d|LPT\d)(\.|/|$)', re.IGNORECASE
)


def can_create(path: str) -> bool:
    """Return whether this system allows a file with this relative path."""
    return HAS_DIR_FD or not _NOT_ON_WINDOWS.search(path)


@contextmanager
def enter_target_folder(top: Path, folder: Path) -> Iterator[int | None]:
    """Create ``folder``, and yield a descriptor of it for ``dir_fd``.

    ``folder`` is at or below ``top``, which the user has chosen. Raises BadInput, OSError. On
    Windows, it yields None, and only notices the links that are already there.
    """
    top.mkdir(parents=True, exist_ok=True)
    if not HAS_DIR_FD:
        if not folder.resolve().is_relative_to(top.resolve()):
            raise BadInput(f"a link leads {folder} out of {top}. Download into a new folder")
        folder.mkdir(parents=True, exist_ok=True)
        yield None
        return
    # Go down one folder at a time, so that each step can refuse a planted link.
    current_fd = os.open(top, _FOLDER_FLAGS)
    try:
        path = top
        for name in folder.relative_to(top).parts:
            path /= name
            child_fd = _open_child(current_fd, path)
            os.close(current_fd)
            current_fd = child_fd
        yield current_fd
    except OSError as error:
        error.filename = str(folder)  # with dir_fd, it has only the last name
        raise
    finally:
        os.close(current_fd)


def _open_child(parent_fd: int, path: Path) -> int:
    """Create and open the last folder of ``path``, and return its descriptor.

    Follow a link there only if no other user could have planted it.
    """
    with suppress(FileExistsError):
        os.mkdir(path.name, dir_fd=parent_fd)
    info = os.fstat(parent_fd)
    belongs_to_other_user = info.st_uid not in (0, os.geteuid())  # root is trusted
    others_can_write = belongs_to_other_user or info.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    flags = _FOLDER_FLAGS | os.O_NOFOLLOW if others_can_write else _FOLDER_FLAGS
    try:
        return os.open(path.name, flags, dir_fd=parent_fd)
    except OSError as error:
        if error.errno in (errno.ENOTDIR, errno.ELOOP):
            raise BadInput(
                f"{path} is a file, or a link that another user may have planted. "
                "Download into a new folder"
            ) from None
        raise
