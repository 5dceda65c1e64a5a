"""Names, lists and copies the files that a script writes.

A name is a path in the job's folder, such as ``work/best.pt``, or ``outside/`` and an absolute
path. No access follows a link.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import uuid
from collections.abc import Callable, Iterable, Iterator
from io import FileIO
from pathlib import Path

from workers.files.tree import (
    Changed,
    TickCallback,
    is_below,
    locate_file,
    read_unchanged,
    walk_files,
)
from workers.storage.folders import CHUNK, LocalFolder, Untrusted, flush_in_pieces

SCRIPT_TOPS = ("work", "saved")
KEPT = "kept"  # what restarts have replaced, for the user
BACKUP = "backup"  # the last whole copy of the script's own checkpoint
OUTSIDE = "outside"
# An empty file that is newer than the job's code, and older than all that the job writes.
UNPACKED = ".unpacked"
# The same from the job's first node, if each node unpacks the code itself.
STARTED = f"{BACKUP}/started"
# Only in a copy of the storage: an empty file with the mtime of the first file of the code.
OLDEST_CODE = ".oldest-code"
DISK_SHARE = 0.25  # of the free space, so that our copies never fill the disk
GB = 1 << 30
MAX_SHOWN_NAMES = 5


class ScriptFiles:
    """Names, lists and copies the files that a script writes.

    ``reaches_outside``: the job has our rights and our view of the machine, so it is not in a
    container.

    Methods raise OSError.
    """

    def __init__(self, home: Path, reaches_outside: bool = False) -> None:
        self.home = home
        self.root = LocalFolder(home, home)
        self.reaches_outside = reaches_outside

    def resolve(self, path: Path) -> str | None:
        """Return the name of what ``path`` leads to after all links.

        Return None if that is out of our reach, or one of KeepStep's own files.
        """
        real = Path(os.path.realpath(path))
        home = Path(os.path.realpath(self.home))
        if real.is_relative_to(home):
            name = str(real.relative_to(home))
            # In the job's folder, only the subfolders ``SCRIPT_TOPS`` belong to the script.
            return name if name.partition("/")[0] in SCRIPT_TOPS else None
        # A folder above the job's folder would include KeepStep's own files.
        contains_job_folder = home.is_relative_to(real)
        if self.reaches_outside and not contains_job_folder:
            return f"{OUTSIDE}{real}"
        return None

    def _split_root(self, name: str) -> tuple[LocalFolder, str]:
        """Return the folder at which ``name`` starts, and the path from there."""
        if not is_below(name, OUTSIDE):
            return self.root, name
        if not self.reaches_outside:
            raise Untrusted(f"{format_file_name(name)} is outside the job's folder")
        return LocalFolder(Path("/")), name.removeprefix(f"{OUTSIDE}/")

    def walk(self, top: str) -> Iterator[tuple[str, os.stat_result]]:
        """Yield all but folders at or below ``top``, like ``tree.walk_files``."""
        root, path = self._split_root(top)
        for relative_path, info in walk_files(root, path):
            yield top + relative_path.removeprefix(path), info

    def stat(self, name: str) -> os.stat_result | None:
        """Return the file's status; None if it is missing or behind a link."""
        with contextlib.suppress(Untrusted):
            folder, base = locate_file(*self._split_root(name))
            return folder.stat(base)
        return None

    def open(self, name: str) -> FileIO:
        folder, base = locate_file(*self._split_root(name))
        return folder.open(base)

    def read(self, name: str, listed: os.stat_result, tick: TickCallback) -> Iterator[bytes]:
        """Yield a file in chunks. Raises Changed if it differs from when it was ``listed``."""
        return read_unchanged(*self._split_root(name), listed, tick)

    def read_prefix(self, name: str, size: int, tick: TickCallback) -> Iterator[bytes]:
        """Yield the first ``size`` bytes of a file that may grow, in chunks.

        ``tick`` is called before each chunk, and may raise to cancel. Raises Changed if the file
        has become shorter than ``size``.
        """
        with self.open(name) as file:
            while file.tell() < size:
                tick()
                chunk = file.read(min(size - file.tell(), CHUNK))
                if not chunk:
                    raise Changed(f"{name} shrank while it was copied")
                yield chunk

    def write(
        self, name: str, chunks: Iterable[bytes], written_ns: int, durable: bool = True
    ) -> None:
        """Create a new file from ``chunks``, with ``written_ns`` as its mtime.

        The write is not atomic, so ``name`` should be a temporary one from ``creating``.
        """
        folder, base = locate_file(*self._split_root(name))
        folder.make()
        with folder.open(base, "xb") as raw, open(raw.fileno(), "wb", closefd=False) as file:
            file.writelines(flush_in_pieces(chunks, file.fileno()) if durable else chunks)
            file.flush()
            os.utime(file.fileno(), ns=(written_ns, written_ns))
            if durable:
                os.fsync(file.fileno())

    @contextlib.contextmanager
    def creating(self, name: str) -> Iterator[str]:
        """Yield a temporary name for a file or a folder, which gets ``name`` once it is whole."""
        temporary = f"{os.path.dirname(name)}/.keepstep-part-{uuid.uuid4().hex}"
        try:
            yield temporary
            self.move(temporary, name)
        except BaseException:
            self.remove(temporary)
            raise

    def move(self, name: str, new_name: str) -> None:
        source, base = locate_file(*self._split_root(name))
        target, new_base = locate_file(*self._split_root(new_name))
        target.make()
        with source.entered() as old, target.entered() as new:
            os.replace(base, new_base, src_dir_fd=old, dst_dir_fd=new)

    def remove(self, name: str) -> None:
        root, path = self._split_root(name)
        root.child(path).remove_all()

    def choose_kept_name(self, name: str, label: str) -> str:
        """Return a free name in ``kept/``, so that a later copy never replaces an earlier one."""
        kept_name = f"{KEPT}/{label}/{name}"
        number = 1
        while self.stat(kept_name) is not None:
            number += 1
            kept_name = f"{KEPT}/{label}-{number}/{name}"
        return kept_name

    def read_start_ns(self, top: str = "work") -> int:
        """Return the time before which the job wrote nothing below ``top``; 0 if it is unknown.

        It is the mtime of a marker file, so it comes from the clock of the file system.
        """
        # UNPACKED marks when the code was unpacked here, and STARTED when the job's first node did
        # so. Outside the job's folder, an earlier node may have written too.
        marks = (UNPACKED, STARTED) if is_below(top, OUTSIDE) else (UNPACKED,)
        return min((info.st_mtime_ns for info in map(self.stat, marks) if info), default=0)

    def make_written_test(self, top: str = "work") -> Callable[[os.stat_result], bool]:
        """Return a function that says whether the job has written a file below ``top``.

        Such a file has changed since the job's start. In a copy of the storage, all ctimes are new,
        so we also rule out the mtimes of the job's code. An old mtime alone proves nothing, because
        a retry inherits checkpoints with theirs.
        """
        start_ns = self.read_start_ns(top)
        oldest_code = self.stat(OLDEST_CODE)  # only a copy has this marker
        code_times = range(oldest_code.st_mtime_ns, start_ns + 1) if oldest_code else range(0)
        return lambda info: info.st_ctime_ns > start_ns and info.st_mtime_ns not in code_times

    def mark_code_in(self, copy: ScriptFiles) -> None:
        """Leave an empty marker file in ``copy`` whose mtime is that of the job's oldest code file.

        We tell the job's code from the files that it wrote by their ctimes. In a copy of this
        folder, all ctimes are new, but the mtimes are kept. There, files with an mtime between the
        marker's and the job's start count as code.
        """
        is_written = self.make_written_test()
        code_times_ns = [info.st_mtime_ns for _, info in self.walk("work") if not is_written(info)]
        if code_times_ns:
            copy.remove(OLDEST_CODE)
            copy.write(OLDEST_CODE, [], min(code_times_ns), durable=False)

    def measure_spare_bytes(self) -> int:
        """Return how much of the disk's free space our copies may take."""
        return int(shutil.disk_usage(self.home).free * DISK_SHARE)


def is_transient(name: str) -> bool:
    """Return whether it is bytecode, or a copy that is not whole yet."""
    return "/__pycache__/" in name or "/.keepstep-part-" in name


def format_file_name(name: str) -> str:
    """Return a name for messages."""
    return name.removeprefix(OUTSIDE)


def format_file_names(names: Iterable[str]) -> str:
    """Return the first few names for a message, and how many more there are."""
    sorted_names = sorted(map(format_file_name, names))
    text = ", ".join(sorted_names[:MAX_SHOWN_NAMES])
    if len(sorted_names) > MAX_SHOWN_NAMES:
        text += f" and {len(sorted_names) - MAX_SHOWN_NAMES} more"
    return text


def describe_limit(keep_gb: float) -> str:
    return f"restart.keep_gb = {keep_gb:g} and {DISK_SHARE * 100:g} % of the free disk space"
