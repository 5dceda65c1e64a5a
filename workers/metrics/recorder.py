"""Copies the metric buffers of one node to the job's history in storage.

It does so in a thread, which may hang with that storage. Values stay in the buffer until their
segment is full. Until then, each flush rewrites that segment, because object stores cannot append.
So the buffer holds all state, and a new agent continues where a killed one stopped.

A *buffer* is a ring in shared memory. Rank 0 and the last rank each fill one in each generation. A
*segment* is a file of the history.
"""

import contextlib
import glob
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from keepstep.protocol.node_files import NodeFiles, open_job_file
from keepstep.run.metric_buffer import (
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
from workers.metrics.history import SegmentStore
from workers.metrics.segment import LATEST, MAX_POINTS, SeriesArray, build_series

_log = logging.getLogger(__name__)
FLUSH_S = 1.0
# At the start and after a full segment, so that a very fast loop does not fill the buffer.
BUSY_FLUSH_S = 0.2
CLOSE_S = 3.0  # for storage to accept the last values


class _MetricBufferReader:
    """The agent's side of a metric buffer: a ring in shared memory that a rank fills.

    It does not map the file, because a script that truncates it would crash the agent.
    """

    def __init__(self, path: Path, is_last_rank: bool) -> None:
        self.is_last_rank = is_last_rank
        self.path = path
        self.descriptor = open_job_file(path, os.O_RDWR)
        self.stored_count = -1  # how many of its values are in storage; -1 before the first flush

    def read_header(self) -> tuple[int, ...]:
        """Return the first step, and the counts of names, written values and freed values."""
        return HEADER.unpack(self._read(0, HEADER.size))

    def read_names(self, count: int) -> list[str]:
        slots = self._read(HEADER.size, min(count, MAX_NAMES) * NAME.size)
        return [name.decode(errors="replace") for (name,) in NAME.iter_unpack(slots)]

    def read_values(self, start: int, count: int) -> NDArray[np.float64]:
        """Return ``count`` values from number ``start`` on, as an array of shape (count, 4).

        A row has the step, the time, the number of the metric's name, and the metric's value.
        """
        position = start % CAPACITY
        count_until_wrap = min(count, CAPACITY - position)
        data = self._read(VALUES_AT + position * VALUE.size, count_until_wrap * VALUE.size)
        data += self._read(VALUES_AT, count * VALUE.size - len(data))  # from the ring's start
        return np.frombuffer(data).reshape(-1, 4)

    def free(self, count: int) -> None:
        """Tell the rank that it may overwrite the first ``count`` values."""
        os.pwrite(self.descriptor, count.to_bytes(8, sys.byteorder), FREED * 8)

    def _read(self, at: int, size: int) -> bytes:
        """Read ``size`` bytes at an offset. Fill up with zeros if the file was truncated."""
        return os.pread(self.descriptor, size, at).ljust(size, b"\0")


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
        # By generation, and whether it is the last rank's.
        self._buffers: dict[tuple[int, bool], _MetricBufferReader] = {}
        self._lock = threading.Lock()  # for ``_buffers``; never held while we use storage
        self._wake = threading.Event()
        self._close_deadline = 0.0  # set by ``close``
        self._is_failing = False
        self._thread = threading.Thread(target=self._run, name="keepstep-metrics", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def flush_soon(self) -> None:
        self._wake.set()

    def close(self) -> None:
        """Begin the last flush.

        Once this returns, the caller may remove the node's shared memory.
        """
        self._open_buffers()
        self._close_deadline = time.monotonic() + CLOSE_S
        self.flush_soon()

    def settle(self) -> None:
        """Wait for the last flush, until at most CLOSE_S seconds after ``close``."""
        self._thread.join(max(0.0, self._close_deadline - time.monotonic()))

    def _run(self) -> None:
        """Flush regularly until ``close``. Then flush the rest, and close the buffers."""
        while not self._close_deadline:
            has_begun_segment = self._try_flush()
            # Flush sooner at the start and after a full segment, or a very fast loop could fill its
            # buffer.
            is_busy = has_begun_segment or not self._buffers
            self._wake.wait(BUSY_FLUSH_S if is_busy else FLUSH_S)
            self._wake.clear()
        self._try_flush()
        while self._is_failing and time.monotonic() + FLUSH_S < self._close_deadline:
            time.sleep(FLUSH_S)
            self._try_flush()
        with self._lock:
            while self._buffers:
                _, buffer = self._buffers.popitem()
                os.close(buffer.descriptor)

    def _try_flush(self) -> bool:
        """Flush, and log a failure once. Return whether a segment began."""
        try:
            has_begun_segment = self.flush()
            self._is_failing = False
        except Exception as error:  # storage libraries raise many types
            if not self._is_failing:
                _log.warning("storing metrics failed; KeepStep keeps trying: %s", error)
            has_begun_segment = False
            self._is_failing = True
        return has_begun_segment

    def flush(self) -> bool:
        """Store all new values, and remove the buffers of earlier generations.

        Returns whether a segment began. Raises storage's errors.
        """
        buffers = self._open_buffers()
        newest_generation = max((generation for generation, _ in buffers), default=0)
        has_begun_segment = False
        for generation, buffer in buffers:
            # A segment begins with a buffer's first step, and after each full segment.
            is_first_flush = buffer.stored_count < 0
            if is_first_flush and buffer.read_header()[FIRST_STEP] > 0:
                has_begun_segment = True
            while self._store_segment(generation, buffer):
                has_begun_segment = True
            # The ranks of an earlier generation have ended, so their buffer is complete and can go.
            if generation < newest_generation:
                with self._lock:
                    buffer.path.unlink(missing_ok=True)
                    os.close(self._buffers.pop((generation, buffer.is_last_rank)).descriptor)
        if has_begun_segment:  # there may be too many now, so merge the oldest
            for is_last_rank in {buffer.is_last_rank for _, buffer in buffers}:
                SegmentStore(self._url, is_last_rank=is_last_rank).compact()
        return has_begun_segment

    def _open_buffers(self) -> list[tuple[int, _MetricBufferReader]]:
        """Open new buffers, and return all open ones with their generation, the oldest first."""
        with self._lock:
            names = glob.glob(NodeFiles(self._shm).metrics("*").name, root_dir=self._shm)
            for name in names:
                with contextlib.suppress(OSError, ValueError):
                    generation = int(name.split("-")[1])
                    is_last_rank = name.endswith("-last")
                    if (generation, is_last_rank) not in self._buffers:
                        reader = _MetricBufferReader(self._shm / name, is_last_rank)
                        self._buffers[generation, is_last_rank] = reader
            return [
                (generation, buffer) for (generation, _), buffer in sorted(self._buffers.items())
            ]

    def _store_segment(self, generation: int, buffer: _MetricBufferReader) -> bool:
        """Write the buffer's oldest segment if it has changed.

        Returns whether that segment is full, so that another one follows.
        """
        # The counts run over all values that the rank has ever written. The freed ones are in full
        # segments, and the held ones are still in the ring. ``first_step`` is 0 before any step.
        first_step, _, written_count, freed_count = buffer.read_header()
        held_count = written_count - freed_count
        is_header_valid = 0 <= held_count <= CAPACITY  # the script can overwrite it
        if not first_step or written_count == buffer.stored_count or not is_header_valid:
            return False
        # Read one value more than a segment takes, which shows whether it is full.
        values = buffer.read_values(freed_count, min(held_count, MAX_POINTS + 1))
        is_full = len(values) > MAX_POINTS
        if is_full:
            # Leave all values of the last step to the next segment, so that no step is split. Only
            # a step that fills a segment by itself is cut.
            steps = values[:, 0]
            values = values[: steps.searchsorted(steps[-1]) or MAX_POINTS]
        names = [
            self._mask(name).encode()[:MAX_NAME_BYTES].decode(errors="ignore")
            for name in buffer.read_names(buffer.read_header()[NAMES])
        ]
        # The first segment starts at the generation's first step, even if that has no values. So it
        # replaces all steps that the restart has undone.
        segment_start = int(values[0, 0]) if freed_count else first_step
        metrics = _split_by_name(names, values)
        self._require_mounted()
        store = SegmentStore(self._url, is_last_rank=buffer.is_last_rank)
        store.write(self._attempt, generation, segment_start, metrics)
        buffer.stored_count = freed_count + len(values)
        if is_full:
            buffer.free(buffer.stored_count)
        return is_full


def _split_by_name(names: list[str], values: NDArray[np.float64]) -> dict[str, SeriesArray]:
    """Split a buffer's values into series. If masking made two names equal, the later one wins.

    A row of ``values`` has the step, the time, the index in ``names``, and the metric's value.
    """
    # A stable sort groups the rows by metric, and keeps each group in the order of its steps.
    order_by_name = values[:, 2].astype(np.uint16).argsort(kind="stable")
    steps, times, name_indexes, readings = values.take(order_by_name, axis=0).T
    points = build_series(steps, times.clip(0, LATEST), readings)
    parts = np.split(points, name_indexes.searchsorted(range(1, len(names))))
    return {name: series for name, series in zip(names, parts, strict=False) if len(series)}
