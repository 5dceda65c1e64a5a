"""Downloads a job's files.

Each grows under a hidden name, and gets its own only after its checksum is verified.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, TypeVar

import xxhash

from keepstep.client.errors import BadInput, DownloadDamaged, ServerDown
from keepstep.client.transfer.target_folder import can_create, enter_target_folder
from keepstep.client.transport import PATIENT, HttpTransport
from keepstep.common.validation.file_paths import is_plain_path

if TYPE_CHECKING:
    from keepstep.schemas import File

PATIENCE_S = 120.0  # for a server that sends no new byte
RETRY_S = 1.0
T = TypeVar("T")


def choose_files(
    job: str, what: str | None, outputs: Sequence[str], listed: Callable[[str], Sequence[File]]
) -> dict[str, File]:
    """Return the files that ``what`` names, by their path in the target folder.

    Raises BadInput if there are none.
    """
    if what is None and not outputs:
        raise BadInput(
            f"job {job} has no `outputs` in its spec. "
            f"Name a path from `keepstep files {job}`, such as work"
        )
    name = (what or "").rstrip("/")
    tops = (
        ["outputs"]
        if what is None
        else [f"outputs/{name}"]
        if name in outputs
        else [name, f"work/{name}"]
    )
    for top in filter(None, tops):
        files = listed(top)
        if files:
            chosen = {
                file["path"][len(top) + 1 :] or top.rpartition("/")[2]: file for file in files
            }
            odd = next((path for path in chosen if not is_plain_path(path)), None)
            if odd:
                raise BadInput(
                    f"the server lists the path {odd!r}, which would leave the folder. "
                    "Nothing was downloaded"
                )
            odd = next((path for path in chosen if not can_create(path)), None)
            if odd:
                raise BadInput(
                    f"Windows does not allow the name {odd!r}, so nothing was downloaded. "
                    "Choose other files, or use WSL"
                )
            if what is None and (
                absent := set(outputs) - {path.partition("/")[0] for path in chosen}
            ):
                raise BadInput(
                    f"the output {min(absent)} of job {job} is not stored yet. "
                    "Wait for the job, or name another output"
                )
            return chosen
    if what is None or name in outputs:
        raise BadInput(
            f"job {job} has not stored its outputs. It does that when it succeeds; "
            f"`keepstep files {job}` lists its other files"
        )
    raise BadInput(
        f"job {job} has no output or path {what!r}; `keepstep files {job}` lists its files"
    )


@dataclass
class FileDownloader:
    """Downloads and verifies a job's files.

    ``server`` returns the current connection.

    ``route``: of the job's files. ``progress`` gets the bytes done so far.

    ``top``: the part of each target's path that the user has chosen.
    """

    server: Callable[[], HttpTransport]
    route: str
    progress: Callable[[int], object]
    top: Path
    _done: int = 0
    _heard_at: float = 0.0

    def fetch(self, file: File, target: Path) -> File:
        """Make ``target`` a verified copy of ``file``, and return ``file`` with its checksum.

        Raises DownloadDamaged, OSError.
        """
        if file["xxh3"] is None:
            file = self._patiently(
                lambda: self.server().get_within(
                    f"{self.route}/checksum", PATIENT, path=file["path"]
                )
            )
        with enter_target_folder(self.top, target.parent) as folder:
            if _has_copy(folder, _name_in(folder, target), file):
                self._advance(file["bytes"])
            else:
                self._write(file, folder, target)
        return file

    def _write(self, file: File, folder: int | None, target: Path) -> None:
        part = _name_in(
            folder,
            target.with_name(f".keepstep-{xxhash.xxh3_64_hexdigest(target.name.encode())}.part"),
        )
        with _open_file(folder, part, "a+b") as opened:
            is_locked = _lock(opened, target)
            is_intact = self._fill(file, opened)
            if not is_locked:
                opened.close()
            if is_intact:
                os.replace(part, _name_in(folder, target), src_dir_fd=folder, dst_dir_fd=folder)
                return
            os.unlink(part, dir_fd=folder)
        raise DownloadDamaged(
            f"{file['path']} does not match its checksum. If the job is writing it, try again; "
            "otherwise, check storage"
        )

    def _fill(self, file: File, opened: IO[bytes]) -> bool:
        """Add the missing bytes, and return whether the checksum matches."""
        self._advance(opened.tell())
        for _ in range(2):  # the first bytes may be those of an earlier version
            self._patiently(lambda: self._append(file, opened))
            opened.flush()
            if _checksum(opened) == file["xxh3"]:
                os.fsync(opened.fileno())
                return True
            self._advance(-opened.tell())
            opened.truncate(opened.seek(0))
        return False

    def _append(self, file: File, opened: IO[bytes]) -> None:
        if opened.tell() < file["bytes"]:
            for chunk in self.server().byte_range(
                f"{self.route}/download", opened.tell(), file["bytes"], path=file["path"]
            ):
                opened.write(chunk)
                self._heard_at = time.monotonic()
                self._advance(len(chunk))

    def _advance(self, size: int) -> None:
        self._done += size
        self.progress(self._done)

    def _patiently(self, call: Callable[[], T]) -> T:
        self._heard_at = time.monotonic()
        while True:
            try:
                return call()
            except ServerDown as error:
                if time.monotonic() - self._heard_at > PATIENCE_S:
                    raise ServerDown(
                        f"{error.what}. Run the download again to continue it",
                        nothing_listens=False,
                    ) from error
                time.sleep(RETRY_S)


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


def _name_in(folder: int | None, path: Path) -> str:
    return str(path) if folder is None else path.name


def _open_file(folder: int | None, name: str, mode: str) -> IO[bytes]:
    if folder is None:
        if os.path.islink(name):
            raise BadInput(f"{name} is a link. Download into a new folder")
        return open(name, mode)
    return open(
        name,
        mode,
        opener=lambda _, flags: os.open(
            name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666, dir_fd=folder
        ),
    )


def _has_copy(folder: int | None, name: str, file: File) -> bool:
    with suppress(FileNotFoundError):
        info = os.lstat(name, dir_fd=folder)
        if stat.S_ISREG(info.st_mode) and info.st_size == file["bytes"]:
            with _open_file(folder, name, "rb") as opened:
                return _checksum(opened) == file["xxh3"]
    return False


def _checksum(file: IO[bytes]) -> str:
    digest = xxhash.xxh3_64()
    file.seek(0)
    while chunk := file.read(1 << 20):
        digest.update(chunk)
    return digest.hexdigest()
