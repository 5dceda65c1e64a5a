"""Keeps a few values from before and after each update of a script that never calls KeepStep.

After a restart, the weights before the first update show which logged update the script repeats.
That needs no count of steps, so it works for SGD too.

The log is a record of the job, so it outlasts its nodes. It is a ring of small files, because an
object store gets a whole file again after each change.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import struct
import threading
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from keepstep.system.nfs import revalidate

SEGMENT_UPDATES = 1024
SEGMENTS = 64
SAMPLE_BYTES = 512
FLUSH_S = 0.05
THREAD = "keepstep-updates"
_FIRST = "first"  # this file has the job's first update, which the ring would forget
_ENTRY = struct.Struct(f"<QQIIIIdd{SAMPLE_BYTES}s{SAMPLE_BYTES}s")


class LoggedUpdate(NamedTuple):
    """An update. Its samples have weights first, then a moment, and then zeros."""

    step: int  # of the job
    number: int  # in the optimizer's own count; 0 if it has none
    generation: int
    world_size: int
    layout: int  # equal if samples have the same elements of the same tensors
    random_state: int  # a checksum of torch's generators
    last_rate: float  # the learning rate of the update before; NaN if unknown
    rate: float
    before: bytes = b""
    after: bytes = b""


class UpdateLog:
    """The log in ``folder``. Only one process may write. Nothing here raises OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._segment: int | None = None
        self._file = -1
        self.first: LoggedUpdate | None = None  # of the job, once ``read`` has found it
        self._unwritten: deque[LoggedUpdate] = deque(maxlen=SEGMENT_UPDATES)
        self._has_work = threading.Event()
        self._writing = threading.Lock()
        self._writer: threading.Thread | None = None

    def read(self) -> list[LoggedUpdate]:
        """Return all updates, oldest first. Each step has only its newest run."""
        self.first = next(iter(_read_file(self._folder / _FIRST)), None)
        files = (self._folder / str(segment) for segment in range(SEGMENTS))
        updates = [update for file in files for update in _read_file(file)] if self.first else []
        return sorted(updates, key=lambda update: (update.generation, update.step))

    def add(self, update: LoggedUpdate) -> None:
        """Leave the update to a thread, so that storage that stalls does not stall training."""
        self._unwritten.append(update)
        self._has_work.set()
        if self._writer is None:
            self._writer = threading.Thread(target=self._flush_often, name=THREAD, daemon=True)
            with contextlib.suppress(RuntimeError):  # the process may have no more threads
                self._writer.start()
            atexit.register(self.flush)

    def _flush_often(self) -> None:
        while self._has_work.wait():
            self._has_work.clear()
            self.flush()
            time.sleep(FLUSH_S)  # each wake-up takes the GIL from training

    def flush(self) -> None:
        # A fork has no writer, and its copy of the lock may be held.
        if self._writer and self._writer.is_alive():
            with self._writing:
                while self._unwritten:
                    self._write(self._unwritten.popleft())

    def _write(self, update: LoggedUpdate) -> None:
        segment, index = divmod(update.step % (SEGMENTS * SEGMENT_UPDATES), SEGMENT_UPDATES)
        entry = _ENTRY.pack(*update)
        with contextlib.suppress(OSError):  # full storage must not end a training
            if self._segment is None and not _read_file(self._folder / _FIRST):
                self._folder.mkdir(parents=True, exist_ok=True)
                (self._folder / _FIRST).write_bytes(entry)
            if segment != self._segment:
                self._open(segment)
            os.pwrite(self._file, entry, index * _ENTRY.size)

    def _open(self, segment: int) -> None:
        file = os.open(self._folder / str(segment), os.O_WRONLY | os.O_CREAT, 0o666)
        old_file, self._file, self._segment = self._file, file, segment
        if old_file >= 0:
            os.close(old_file)


def _read_file(path: Path) -> list[LoggedUpdate]:
    try:
        data = revalidate(path).read_bytes()
    except OSError:
        return []
    entries = _ENTRY.iter_unpack(data[: len(data) - len(data) % _ENTRY.size])
    return [update for update in map(LoggedUpdate._make, entries) if update.step]  # 0: a hole


class ResumePoint(NamedTuple):
    """Where a process has begun to train."""

    loaded_step: int | None  # 0: it has started over. None: we cannot tell
    first_run: LoggedUpdate | None = None  # of the update that it repeats


def match_weights(
    logged: Sequence[LoggedUpdate],
    first: LoggedUpdate,
    update: LoggedUpdate,
    weight_bytes: int,
    has_loaded_count: bool,
) -> ResumePoint | None:
    """Return the point with the weights that a process had before its first ``update``. PURE.

    ``first`` is the job's first update. Several may have begun with these weights, if one has left
    them alone. Then the optimizer's count or the result must tell them apart.
    """
    weights = update.before[:weight_bytes]
    if update.after.startswith(weights):  # weights that never change would match any point
        return None
    if first.before.startswith(weights):
        if not has_loaded_count:  # a later training may begin with the same seed
            return ResumePoint(0 if logged[-1].number in (0, logged[-1].step) else None)
        # The job may have begun with an earlier job's checkpoint, and rightly use that again.
        return ResumePoint(None, first) if update.number == first.number else None
    runs = [one for one in logged if one.before.startswith(weights)]
    if len(runs) > 1:
        runs = [one for one in runs if one.after == update.after or 0 < one.number == update.number]
    if runs:
        return ResumePoint(runs[-1].step - 1 or None, runs[-1])
    return ResumePoint(logged[-1].step) if logged[-1].after.startswith(weights) else None


def match_count(
    logged: Sequence[LoggedUpdate], number: int | None, has_loaded_count: bool, layout: int | None
) -> ResumePoint:
    """Return the point that the optimizer's count ``number`` shows, if no weights match. PURE.

    ``has_loaded_count``: it exceeds this process's updates. ``layout``: of its samples, if any.
    """
    newest = logged[-1] if logged else None
    if number is None:
        return ResumePoint(None)
    # A script that builds an optimizer for each round may rightly resume with a new one.
    has_one_optimizer = newest is None or newest.number == newest.step
    if not has_loaded_count:
        return ResumePoint(0 if has_one_optimizer else None)
    # Beyond the newest update, the log has only those that an earlier restart has abandoned.
    is_logged = newest is not None and has_one_optimizer and number <= newest.number
    runs = [one for one in logged if is_logged and (one.number, one.layout) == (number, layout)]
    return ResumePoint(number - 1, runs[-1] if runs else None)
