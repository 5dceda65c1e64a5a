"""Copies the metric buffers of one node to the job's history in storage, in a thread that may hang
with that storage.

Values stay in the buffer until their segment is full. Until then, each flush rewrites that segment,
because object stores cannot append. So the buffer holds all state, and a new agent continues where
a killed one stopped.
"""

from __future__ import annotations

import contextlib
import glob
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from keepstep.protocol.node_files import NodeFiles
from keepstep.rank.reporting.metric_buffer import (
    CAPACITY,
    FIRST_STEP,
    FREED,
    HEADER,
    MAX_NAME_BYTES,
    MAX_NAMES,
    NAME,
    NAMES,
    VALUE,
    VALUES_AT,
)
from workers.contract.agent_messages import LossRise
from workers.metrics.history import SegmentStore
from workers.metrics.loss_jumps import STAGE, is_loss
from workers.metrics.loss_rises import MAX_LOSSES, LossRiseWatch
from workers.metrics.resume_check import PAST_STEPS, LossJumpCheck, read_around_resume
from workers.metrics.segment import LATEST, MAX_POINTS
from workers.metrics.series import SeriesArray, build_series, slice_series

_log = logging.getLogger(__name__)
FLUSH_S = 1.0
# At the start and after a full segment, so that a very fast loop does not fill the buffer.
BUSY_FLUSH_S = 0.2
CLOSE_S = 3.0  # for storage to accept the last values
CHECK_S = 2.0  # for the check of a resume that came just before the job's end


class _MetricBufferReader:
    """The agent's side of a metric buffer.

    It does not map the file, because a script that truncates it would crash the agent.
    """

    def __init__(self, path: Path, is_last_rank: bool) -> None:
        self.is_last_rank = is_last_rank
        self.watch: LossRiseWatch | None = None
        self.path = path
        self.file = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK)
        self.stored = -1  # how many of its values are in storage; -1 before the first flush

    def header(self) -> tuple[int, ...]:
        return HEADER.unpack(self._read(0, HEADER.size))

    def names(self, count: int) -> list[str]:
        slots = self._read(HEADER.size, min(count, MAX_NAMES) * NAME.size)
        return [name.decode(errors="replace") for (name,) in NAME.iter_unpack(slots)]

    def values(self, start: int, count: int) -> NDArray[np.float64]:
        """Return an array of shape (count, 4) with the fields of VALUE."""
        data = self._read(
            VALUES_AT + start % CAPACITY * VALUE.size,
            min(count, CAPACITY - start % CAPACITY) * VALUE.size,
        )
        return np.frombuffer(data + self._read(VALUES_AT, count * VALUE.size - len(data))).reshape(
            -1, 4
        )

    def free(self, count: int) -> None:
        os.pwrite(self.file, count.to_bytes(8, sys.byteorder), FREED * 8)

    def _read(self, at: int, size: int) -> bytes:
        return os.pread(self.file, size, at).ljust(size, b"\0")


class MetricRecorder:
    """Copies a node's metric buffers to storage. ``mask`` hides secrets in a name."""

    def __init__(
        self,
        shm: Path,
        storage_url: str,
        attempt: int,
        mask: Callable[[str], str],
        require_mounted: Callable[[], None] = lambda: None,
    ) -> None:
        self._require_mounted = require_mounted
        self._shm = shm
        self._url = storage_url
        self._attempt = attempt
        self._mask = mask
        self.check = LossJumpCheck()
        self.rise: LossRise | None = None  # the newest
        self._waiting: list[threading.Event] = []  # for the next flush
        # By generation, and whether it is the last rank's.
        self._buffers: dict[tuple[int, bool], _MetricBufferReader] = {}
        # For ``_buffers`` and ``_waiting``; never held while we use storage.
        self._lock = threading.Lock()
        self._wake = threading.Event()
        self._finished = -1  # set by ``finish_check``
        self._deadline = 0.0  # set by ``close``
        self._failing = self._is_draining = False
        self._thread = threading.Thread(target=self._run, name="keepstep-metrics", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def flush_soon(self) -> None:
        self._wake.set()

    def finish_check(self, generation: int) -> None:
        """Wait until the checks have seen all values of the job's last ``generation``, at most
        CHECK_S seconds.
        """
        self._finished = generation
        flushed = threading.Event()
        with self._lock:
            self._waiting.append(flushed)
        self.flush_soon()
        flushed.wait(CHECK_S)

    def close(self) -> None:
        """Begin the last flush.

        Once this returns, the caller may remove the node's shared memory.
        """
        self._open_buffers()
        self._deadline = time.monotonic() + CLOSE_S
        self.flush_soon()

    def drain(self) -> None:
        """Instead of ``start``: remove the buffers that a lost attempt has left, and store their
        values in the background.
        """
        self.close()
        for buffer in self._buffers.values():
            buffer.path.unlink(missing_ok=True)
        self._is_draining = True
        self.start()

    def settle(self) -> None:
        """Wait for the last flush, until at most CLOSE_S seconds after ``close``."""
        self._thread.join(max(0.0, self._deadline - time.monotonic()))

    def _run(self) -> None:
        while not self._deadline:
            self._wake.wait(BUSY_FLUSH_S if self._try_flush() or not self._buffers else FLUSH_S)
            self._wake.clear()
        self._try_flush()
        while self._failing and time.monotonic() + FLUSH_S < self._deadline:
            time.sleep(FLUSH_S)
            self._try_flush()
        with self._lock:
            while self._buffers:
                os.close(self._buffers.popitem()[1].file)

    def _try_flush(self) -> bool:
        with self._lock:
            waiting = self._waiting
            self._waiting = []
        try:
            busy = self.flush()
            self._failing = False
            if waiting:
                self._find_earlier_rise(self._finished)
        except Exception as error:  # storage libraries raise many types
            if not self._failing:
                _log.warning("storing metrics failed; KeepStep keeps trying: %s", error)
            busy = False
            self._failing = True
        for flushed in waiting:
            flushed.set()
        return busy

    def flush(self) -> bool:
        """Store all new values, and remove the buffers of earlier generations.

        Returns whether a segment began. Raises storage's errors.
        """
        buffers = self._open_buffers()
        began = False
        for generation, buffer in buffers:
            began |= buffer.stored < 0 < buffer.header()[FIRST_STEP]
            while self._store_segment(generation, buffer):
                began = True
            if generation < buffers[-1][0] and not self._is_draining:
                with self._lock:
                    buffer.path.unlink(missing_ok=True)
                    os.close(self._buffers.pop((generation, buffer.is_last_rank)).file)
        self.check.compare(newest=buffers[-1][0] if buffers else 0)
        for is_last_rank in {buffer.is_last_rank for _, buffer in buffers if began}:
            SegmentStore(self._url, is_last_rank=is_last_rank).compact()
        return began

    def _open_buffers(self) -> list[tuple[int, _MetricBufferReader]]:
        with self._lock:
            for name in (
                ()
                if self._is_draining
                else glob.glob(NodeFiles(self._shm).metrics("*").name, root_dir=self._shm)
            ):
                with contextlib.suppress(OSError, ValueError):
                    generation, is_last_rank = int(name.split("-")[1]), name.endswith("-last")
                    if (generation, is_last_rank) not in self._buffers:
                        self._buffers[generation, is_last_rank] = _MetricBufferReader(
                            self._shm / name, is_last_rank
                        )
            return [
                (generation, buffer) for (generation, _), buffer in sorted(self._buffers.items())
            ]

    def _store_segment(self, generation: int, buffer: _MetricBufferReader) -> bool:
        """Write the buffer's oldest segment if it has changed.

        Returns whether another one follows.
        """
        first_step, _, written, freed = buffer.header()
        if not first_step or written == buffer.stored or not 0 <= written - freed <= CAPACITY:
            return False
        values = buffer.values(freed, min(written - freed, MAX_POINTS + 1))
        full = len(values) > MAX_POINTS
        if full:
            # A step stays in one segment.
            values = values[: values[:, 0].searchsorted(values[-1, 0]) or MAX_POINTS]
        names = [
            self._mask(name).encode()[:MAX_NAME_BYTES].decode(errors="ignore")
            for name in buffer.names(buffer.header()[NAMES])
        ]
        start = int(values[0, 0]) if freed else first_step
        metrics = _by_name(names, values)
        self._require_mounted()
        SegmentStore(self._url, is_last_rank=buffer.is_last_rank).write(
            self._attempt, generation, start, metrics
        )
        if not buffer.is_last_rank:
            self.check.add(generation, start, metrics)
        losses = [*filter(is_loss, metrics)][:MAX_LOSSES]
        if losses:
            buffer.watch = buffer.watch or self._begin_watch(
                generation, buffer.is_last_rank, {*losses, STAGE}, first_step
            )
            self.rise = buffer.watch.add(metrics) or self.rise
        buffer.stored = freed + len(values)
        if full:
            buffer.free(buffer.stored)
        return full

    def _find_earlier_rise(self, generation: int) -> None:
        """Check the history if a resumed generation has ended without reporting a loss, and so
        without a watch.
        """
        resume = self.check.pending.get(generation)
        if resume is None or any(
            buffer.watch for number, buffer in self._open_buffers() if number == generation
        ):
            return
        for is_last_rank in (False, True):
            losses = [*filter(is_loss, SegmentStore(self._url, is_last_rank=is_last_rank).names())][
                :MAX_LOSSES
            ]
            if losses:
                self._begin_watch(generation, is_last_rank, {*losses, STAGE}, resume.step + 1)

    def _begin_watch(
        self, generation: int, is_last_rank: bool, names: set[str], first_step: int
    ) -> LossRiseWatch:
        """Return a watch that knows the losses from before a restart.

        Report their rise, because its alarm may have been lost.
        """
        watch = LossRiseWatch(generation)
        history = SegmentStore(self._url, (self._attempt, generation), is_last_rank)
        if first_step > 1 and (starts := history.starts()):
            earlier = read_around_resume(history, names, min(starts.values()), first_step - 1)
            # An older rise may only be the gap in what we have read.
            for last in (first_step - PAST_STEPS // 2, first_step - 1):
                rise = watch.add(
                    {name: slice_series(series, 0, last) for name, series in earlier.items()}
                )
            self.rise = replace(rise, is_from_history=True) if rise else self.rise
        return watch


def _by_name(names: list[str], values: NDArray[np.float64]) -> dict[str, SeriesArray]:
    """Split a buffer's values into series. If masking made two names equal, the later one wins."""
    steps, times, numbers, readings = values.take(
        values[:, 2].astype(np.uint16).argsort(kind="stable"), axis=0
    ).T
    parts = np.split(
        build_series(steps, times.clip(0, LATEST), readings),
        numbers.searchsorted(range(1, len(names))),
    )
    return {name: series for name, series in zip(names, parts, strict=False) if len(series)}
