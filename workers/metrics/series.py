"""The series of one metric, and how it shrinks to fewer points. PURE.

A series is an array of shape (points, 6), ordered by step. A point stands for a bucket of steps. It
has the step and Unix time of the bucket's last value, then the mean, minimum, maximum and number of
its values. The mean is NaN if any value was NaN or infinite. Minimum and maximum ignore such
values.

Buckets of level n are 2**n steps wide and start at step 1. They nest, so shrinking in stages gives
the same result as shrinking at once.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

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
