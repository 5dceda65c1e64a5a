"""The series of a metric, how it shrinks, and the format of its files. PURE.

A *series* is an array of shape (points, 6), ordered by step. A point stands for a bucket of steps.
It has the step and Unix time of the bucket's last value, then the mean, minimum, maximum and number
of its values. The mean is NaN if any value was NaN or infinite. Minimum and maximum ignore such
values. Buckets of level n are 2**n steps wide and start at step 1. They nest, so shrinking in
stages gives the same result as shrinking at once.

A *segment* is a file with the metrics of consecutive steps. It has three zlib blocks, each preceded
by its length: an index in JSON, a summary with few points, and all points. A job can write to its
own folder, so readers trust nothing in the file.
"""

import json
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from keepstep.protocol.status_page import MAX_STEP
from keepstep.run.metric_buffer import MAX_NAME_BYTES, MAX_NAMES

SeriesArray = NDArray[np.float64]
STEP, TIME, MEAN, MIN, MAX, COUNT = range(6)
EMPTY: SeriesArray = np.empty((0, 6))


def build_series(
    steps: NDArray[np.float64], times: NDArray[np.float64], values: NDArray[np.float64]
) -> SeriesArray:
    """Return a series with one point per value.

    Values beyond the range of 32-bit floats count as infinite.
    """
    finite = np.where(np.abs(values) <= np.finfo(np.float32).max, values, np.nan)
    return np.column_stack([steps, times, finite, finite, finite, np.ones(len(steps))])


def slice_series(series: SeriesArray, first: int, last: int) -> SeriesArray:
    """Return the points from step ``first`` to step ``last``, both included."""
    start, end = series[:, STEP].searchsorted([first, last + 1])
    return series[start:end]


def choose_level(series: SeriesArray, points: int) -> int:
    """Return the lowest level at which the series has at most ``points`` buckets."""
    if len(series) <= points:
        return 0
    # The distance of two neighbors is the XOR of their steps, counted from 0. Its bit length is the
    # lowest level at which they share a bucket. With ``points`` buckets, only ``points - 1`` pairs
    # of neighbors may stay apart, so the pair with the next largest distance must merge.
    widest_to_merge = np.partition(_neighbor_distances(series), -points)[-points]
    level = int(widest_to_merge).bit_length()
    # A forged series can repeat a step, which gives a distance of 0. But level 0 merges nothing.
    return max(1, level)


def coarsen_series(series: SeriesArray, level: int) -> SeriesArray:
    """Merge the points that share a bucket of ``level``."""
    if not level or not len(series):
        return series
    # Find the indexes of the first and the last point in each bucket. The distance of two neighbors
    # is the XOR of their steps, counted from 0. A bucket starts where bits survive the shift.
    starts = np.append(0, np.flatnonzero(_neighbor_distances(series) >> level) + 1)
    lasts = np.append(starts[1:], len(series)) - 1
    merged: SeriesArray = series[lasts]  # a copy, with the step and time of each last point
    merged[:, COUNT] = np.add.reduceat(series[:, COUNT], starts)
    merged[:, MEAN] = np.add.reduceat(series[:, MEAN] * series[:, COUNT], starts) / merged[:, COUNT]
    merged[:, MIN] = np.fmin.reduceat(series[:, MIN], starts)
    merged[:, MAX] = np.fmax.reduceat(series[:, MAX], starts)
    return merged


def _neighbor_distances(series: SeriesArray) -> NDArray[np.int64]:
    """Return the XOR of the steps, counted from 0, for each pair of neighboring points.

    Its bit length is the lowest level at which the two share a bucket.
    """
    offsets = series[:, STEP].astype(np.int64) - 1
    return offsets[1:] ^ offsets[:-1]


class SeriesDownsampler:
    """Joins consecutive pieces into a series of at most ``points``, in bounded memory.

    ``level`` only rises.
    """

    def __init__(self, points: int, level: int) -> None:
        self.level = level
        self._max_points = points
        self._pieces = [EMPTY]
        self._points_since_shrink = 0

    def add(self, piece: SeriesArray) -> None:
        # A view would keep all other metrics of its segment in memory.
        self._pieces.append(piece.copy())
        self._points_since_shrink += len(piece)
        if self._points_since_shrink > 4 * self._max_points:  # shrink now and then, to bound memory
            self._pieces = [self.result()]
            self._points_since_shrink = 0

    def result(self) -> SeriesArray:
        """Return all pieces so far as one series that is short enough."""
        joined = np.concatenate(self._pieces)
        self.level = max(self.level, choose_level(joined, self._max_points))
        return coarsen_series(joined, self.level)


MAX_POINTS = 1 << 16  # of all metrics together
SUMMARY_POINTS = 1024
LATEST = 1e11  # Unix time; its year still has four digits
# Per point, before compression.
_VALUE_BYTES = 20
_BUCKET_BYTES = 32
_MAX_BLOCK = 2 * MAX_POINTS * _BUCKET_BYTES
# JSON needs up to 6 characters per byte; parsing it blocks all other threads.
_MAX_INDEX = MAX_NAMES * (6 * MAX_NAME_BYTES + 32)


class DamagedSegmentError(Exception):
    """The file is not a segment."""


@dataclass(frozen=True)
class SegmentContents:
    """The series of a decoded segment.

    ``levels``: how far each series was coarsened. ``last_step``: 0 if there are no points.
    """

    series: dict[str, SeriesArray]
    levels: dict[str, int]
    last_step: int


def summarize_metrics(metrics: Mapping[str, SeriesArray]) -> SegmentContents:
    """Shrink the series so that they have about SUMMARY_POINTS points together."""
    levels = {
        name: choose_level(series, SUMMARY_POINTS // len(metrics))
        for name, series in metrics.items()
    }
    summary = {
        name: coarsen_series(series, levels[name]).copy() for name, series in metrics.items()
    }
    return SegmentContents(
        summary, levels, max((int(series[-1, STEP]) for series in summary.values()), default=0)
    )


def encode_segment(metrics: Mapping[str, SeriesArray]) -> bytes:
    summary = summarize_metrics(metrics)
    # For each metric: its name, its summary's level, and its points in the summary and in all.
    index = [
        [name, summary.levels[name], len(summary.series[name]), len(series)]
        for name, series in metrics.items()
    ]
    blocks = [
        zlib.compress(data, 1)
        for data in (
            json.dumps(index).encode(),
            _pack(summary.series.values()),
            _pack(metrics.values()),
        )
    ]
    return b"".join(len(block).to_bytes(4) + block for block in blocks)


def decode_segment(read: Callable[[int], bytes], *, summary: bool) -> SegmentContents:
    """Return the summary or all points.

    ``read`` returns the next bytes of the file. Raises DamagedSegmentError.
    """
    try:
        index = json.loads(_read_block(read, _MAX_INDEX))
        summary_block = _read_block(read)
        # For each metric, the index has its name, its summary's level, and its numbers of points.
        counts = {
            name: int(summary_count if summary else full_count)
            for name, _level, summary_count, full_count in index
        }
        total_count = sum(counts.values())
        _require(len(counts) <= MAX_NAMES)
        _require(total_count <= (SUMMARY_POINTS if summary else MAX_POINTS))
        _require(
            all(
                len(name.encode()) <= MAX_NAME_BYTES and count > 0 for name, count in counts.items()
            )
        )
        points = _unpack(summary_block if summary else _read_block(read), total_count)
        # The points of the metrics follow each other, in the order of the index.
        series = {
            name: points[end - counts[name] : end]
            for name, end in zip(counts, accumulate(counts.values()), strict=True)
        }
        return SegmentContents(
            series,
            {name: int(level) if summary else 0 for name, level, _, _ in index},
            int(points[:, STEP].max(initial=0)),
        )
    except (
        ValueError,
        TypeError,
        AttributeError,
        OverflowError,
        RecursionError,
        zlib.error,
    ) as error:
        raise DamagedSegmentError(type(error).__name__) from error


def _read_block(read: Callable[[int], bytes], limit: int = _MAX_BLOCK) -> bytes:
    """Read and decompress the next block. It may have ``limit`` bytes, packed or not."""
    packed_size = int.from_bytes(read(4))
    stream = zlib.decompressobj()
    data = stream.decompress(read(min(packed_size, limit)), limit)
    _require(stream.eof)  # zlib verifies its checksum at the end
    return data


def _pack(series: Iterable[SeriesArray]) -> bytes:
    """Return the points of all series as bytes that compress well.

    Steps and milliseconds are stored as differences, and bytes of the same significance together.
    """
    points = np.concatenate([EMPTY, *series])
    steps_and_ms = np.rint(points[:, :MEAN] * (1, 1000)).astype("<i8")
    differences = np.diff(steps_and_ms, axis=0, prepend=0)
    # For single values, the minimum, maximum and count follow from the mean.
    has_only_single_values = (points[:, COUNT] == 1).all()
    values = points[:, MEAN : MEAN + 1] if has_only_single_values else points[:, MEAN:]
    parts = (differences, values.astype("<f4"))
    return b"".join(np.ascontiguousarray(part).view(np.uint8).T.tobytes() for part in parts)


def _unpack(data: bytes, count: int) -> SeriesArray:
    """Undo ``_pack`` for ``count`` points, and check them. Raises DamagedSegmentError."""
    _require(len(data) in (count * _VALUE_BYTES, count * _BUCKET_BYTES))
    if not count:
        return EMPTY
    # ``_pack`` has stored byte 0 of all points, then byte 1, and so on. Get a row for each point.
    rows = np.frombuffer(data, np.uint8).reshape(-1, count).T.copy()
    # A row has two 8-byte differences, of the step and of the milliseconds, and then floats.
    steps_and_seconds = rows[:, :16].view("<i8").cumsum(axis=0) / (1, 1000)
    points = np.hstack([steps_and_seconds, rows[:, 16:].view("<f4")])
    has_only_single_values = len(data) == count * _VALUE_BYTES
    if has_only_single_values:
        points = build_series(*points.T)
    _require(points[:, STEP].min() > 0 and points[:, STEP].max() <= MAX_STEP)
    _require(points[:, TIME].min() >= 0 and points[:, TIME].max() <= LATEST)
    return points


def _require(condition: object) -> None:
    if not condition:
        raise DamagedSegmentError("a size or number is out of range")
