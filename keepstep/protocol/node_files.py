"""The files that an agent, its launcher and its ranks keep in their node's shared memory.

``NodeFiles`` has their names. A job can replace any of them, so open them with the functions here.
``RoundFiles`` are those for the rounds that make a large snapshot safe: the agent leaves its
verdict in a file, and ranks ring a bell, which is a pipe.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from dataclasses import astuple, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from keepstep.protocol.sanitizing import parse_json, sanitize

MAX_FILE_BYTES = 1 << 20
SLOTS = 3  # of a rank, in memory
DISK_SLOT = SLOTS
ALL_SLOTS = range(DISK_SLOT + 1)
_PROC_DEVICE = os.stat("/proc/self").st_dev if os.path.exists("/proc/self") else None


@dataclass(frozen=True)
class NodeFiles:
    """The paths of the files in a node's shared memory. ``shm``: the node's folder.

    Where a method takes a string, "*" makes the name a pattern for ``glob``.
    """

    shm: Path

    # Written by the agent

    def launcher_config(self) -> Path:
        return self.shm / "launcher.json"

    def trusted(self) -> Path:
        """Two lines: the addresses and the networks that may connect to ranks."""
        return self.shm / "trusted"

    def copies(self, step: int | str) -> Path:
        """A folder with copies of snapshots."""
        return self.shm / f"copies-{step}"

    def parity(self, local_rank: int | str, slot: int | str) -> Path:
        return self.shm / f"parity-{local_rank}-{slot}"

    def restore_pending(self) -> Path:
        """Exists until the snapshots to restore are complete and verified on all nodes."""
        return self.shm / "restore-pending"

    def pieces(self) -> Path:
        """The socket at which ranks ask for state that other nodes keep."""
        return self.shm / "pieces"

    def staged(self, checkpoint: str) -> Path:
        """A folder with a checkpoint from storage, for a restart."""
        return self.shm / f"staged-{checkpoint}"

    def disk(self) -> Path:
        """A link to a folder on the node's disk, for a state that does not fit into memory."""
        return self.shm / "disk"

    def state_folders(self) -> tuple[Path, Path]:
        """The two places for a checkpoint from storage."""
        return self.shm, self.disk()

    def collective_question(self, rank: int) -> Path:
        return self.shm / f"collective-{rank}.ask"

    def verdict(self) -> Path:
        """The agent's verdict on which step of its ranks' snapshots is safe."""
        return self.shm / "verdict"

    def bell(self) -> Path:
        """A pipe with which ranks wake their agent when a snapshot is complete."""
        return self.shm / "bell"

    # Written by the launcher

    def launcher_output(self) -> Path:
        return self.shm / "launcher.err"

    def launcher_error(self) -> Path:
        """The exception that ended the launcher or a rendezvous store."""
        return self.shm / "launcher-error.json"

    # Written by ranks

    def status_page(self, rank: int) -> Path:
        return self.shm / f"board-{rank}"

    def counted_steps(self, rank: int) -> Path:
        """A second status page, for a script that reports no steps itself."""
        return self.shm / f"counted-{rank}"

    def trainer_checkpoint(self, generation: int) -> Path:
        """Exists once a trainer without snapshots has saved a checkpoint of its own."""
        return self.shm / f"trainer-checkpoint-{generation}"

    def protection(self, rank: int) -> Path:
        """Exists while the rank trains with less than snapshots, and knows why."""
        return self.shm / f"protection-{rank}.json"

    def snapshot(self, rank: int | str, slot: int | str) -> Path:
        folder = self.disk() if slot == DISK_SLOT else self.shm
        return folder / f"snap-{rank}-{slot}"

    def sketch(self, rank: int | str, slot: int | str) -> Path:
        """A summary of the step after a snapshot, with which a resume is verified."""
        return self.shm / f"sketch-{rank}-{slot}"

    def verification(self, rank: int) -> Path:
        return self.shm / f"verification-{rank}.json"

    def replica_digests(self, rank: int | str) -> Path:
        return self.shm / f"replica-{rank}.json"

    def array_digests(self, rank: int, step: int) -> Path:
        return self.shm / f"replica-{rank}-{step}.json"

    def error(self, rank: int) -> Path:
        return self.shm / f"error-{rank}.json"

    def last_program(self, rank: int) -> Path:
        """How the last Python program of a rank's shell script has ended."""
        return self.shm / f"program-{rank}"

    def note(self, reason: str, key: str) -> Path:
        return self.shm / f"note-{reason}-{key}"

    def metrics(self, generation: int | str, is_last_rank: bool = False) -> Path:
        suffix = "-last" if is_last_rank else ""
        return self.shm / f"metrics-{generation}{suffix}"

    def collective_answer(self, rank: int) -> Path:
        return self.shm / f"collective-{rank}.json"

    def claim(self, rank: int) -> Path:
        """A process locks bytes of this file to claim the rank for itself."""
        return self.shm / f"claim-{rank}"

    def launch(self, rank: int) -> Path:
        return self.shm / f"launch-{rank}.json"

    def launch_lock(self, rank: int, generation: int, outer_launch: str) -> Path:
        return self.shm / f"launch-{rank}-{generation}-{outer_launch}.lock"

    def stages(self, rank: int) -> Path:
        """What a process hands over about its stages to the next process of the same rank."""
        return self.shm / f"stages-{rank}.json"

    def held(self, staged: str) -> Path:
        """A folder with links to a staged checkpoint that a later stage needs."""
        return self.shm / f"held-{staged}"


def open_job_file(file: Path | str, flags: int = os.O_RDONLY) -> int:
    """Like ``os.open``, for a file that a job can replace. Raises OSError unless it is plain.

    An agent runs as its job's user. Only through /proc does it reach more than the job, such as
    its TLS key. So the folders above the file may be links, as on many sites, but not into /proc.
    Where the file itself may be a link, pass its ``os.path.realpath``: that key has no real path.
    """
    opened = os.open(file, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    info = os.fstat(opened)
    if not stat.S_ISREG(info.st_mode) or info.st_dev == _PROC_DEVICE:
        os.close(opened)
        raise PermissionError(errno.EACCES, "Not a plain file", str(file))
    return opened


def read_job_text(file: Path | str) -> str:
    """Return the text of a file that a job can replace. Raises like ``open_job_file``."""
    with open(file, encoding="utf-8", errors="replace", opener=open_job_file) as opened:
        return opened.read()


def read_rank_file(file: Path) -> bytes:
    """Return the first MAX_FILE_BYTES of a file that a rank can replace.

    Raises OSError, also for a link or a pipe.
    """
    opened = open_job_file(file)
    try:
        return os.pread(opened, MAX_FILE_BYTES, 0)
    finally:
        os.close(opened)


def read_rank_json(file: Path, kind: Any) -> Any:
    """Return the valid parts of a rank's JSON file as a ``kind``. Raises OSError, ValueError."""
    parsed = parse_json(read_rank_file(file), "the file")
    value, _ = sanitize(kind, parsed, "the file")
    return value


def open_owned_file(file: Path | str, flags: int) -> int:
    """Like ``open_job_file``, but also refuse another user's file.

    Once a cleanup has removed our folder, another user can create one with its name.
    """
    opened = open_job_file(file, flags)
    if os.fstat(opened).st_uid != os.geteuid():
        os.close(opened)
        raise PermissionError(f"{file} belongs to another user")
    return opened


def write_atomically(
    file: Path,
    data: bytes,
    *,
    draft: Path | None = None,
    mode: int = 0o666,
    fsync: bool = False,
) -> None:
    """Replace a file so that readers see the old or the new content. Raises OSError.

    The data goes to ``draft`` first. If a file has several writers, each must name its own.
    The umask applies to ``mode``. With ``fsync``, the data is on disk before it gets its name.
    """
    draft = draft or file.with_suffix(".new")
    draft.unlink(missing_ok=True)
    with open(draft, "xb", opener=partial(os.open, mode=mode)) as opened:  # "x" follows no link
        opened.write(data)
        if fsync:
            opened.flush()
            os.fsync(opened.fileno())
    draft.replace(file)


@dataclass(frozen=True)
class RoundVerdict:
    """What the rounds have settled.

    Within a generation, only ``agreed`` may decrease: back to ``safe``, if it is damaged.
    """

    safe: int = 0  # all ranks have this step; 0: none yet
    agreed: int = 0  # all ranks have this step too; it is ahead of ``safe`` until it has parity
    next: int = 1  # the first step that may still become safe

    @property
    def first_pending(self) -> int:
        """The first step that is not safe yet but may become so.

        In a generation's first round, ``next`` is the restored step, which is safe already.
        """
        return max(self.next, self.safe + 1)


class RoundFiles:
    """The files through which a node's ranks and their agent coordinate rounds."""

    def __init__(self, shm: Path) -> None:
        self._verdict_path = NodeFiles(shm).verdict()
        self._bell_path = NodeFiles(shm).bell()
        # Encode it once, because a rank with a small state looks for the file at each step.
        self._encoded_verdict_path = os.fsencode(self._verdict_path)

    def verdict(self) -> RoundVerdict | None:
        """Return the agent's verdict, or None if the ranks take part in no rounds yet."""
        if not os.access(self._encoded_verdict_path, os.F_OK):
            return None
        try:
            # Each snapshot reads this several times, and the built-in ``open`` is far slower.
            file = open_job_file(self._verdict_path)
        except FileNotFoundError:  # a cleaner of shared memory has just removed it
            return None
        try:
            return RoundVerdict(*map(int, os.read(file, 256).split()))
        finally:
            os.close(file)

    def published_at(self) -> float:
        """Return the Unix time of the agent's verdict, or 0 if there is none."""
        try:
            return self._verdict_path.stat().st_mtime
        except FileNotFoundError:
            return 0.0

    def publish(self, verdict: RoundVerdict) -> None:
        """Write the verdict for the ranks. Raises OSError."""
        write_atomically(self._verdict_path, b"%d %d %d" % astuple(verdict))

    @property
    def has_bell(self) -> bool:
        """Whether an agent runs rounds once a rank rings."""
        return self._bell_path.exists()

    def ring(self) -> None:
        """Wake the agent, because a snapshot is complete. It never blocks."""
        with contextlib.suppress(OSError):
            # Open it for reading too, so that the write cannot cause SIGPIPE.
            bell = os.open(self._bell_path, os.O_RDWR | os.O_NONBLOCK)
            try:
                os.write(bell, b"!")
            finally:
                os.close(bell)

    def install_bell(self) -> int:
        """Return the file from which the agent reads the rings. Raises OSError."""
        os.mkfifo(self._bell_path, 0o600)
        return os.open(self._bell_path, os.O_RDWR)

    def clear(self) -> None:
        """Remove what an earlier generation has left. Call it while no rank runs."""
        self._verdict_path.unlink(missing_ok=True)
        self._bell_path.unlink(missing_ok=True)
