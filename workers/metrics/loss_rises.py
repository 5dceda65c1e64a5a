"""Decides whether a loss that had fallen calmly now stays far above where it began. PURE.

A restarted schedule or a loss near zero may rise a hundredfold, but not above its start. The losses
of GANs and RL are not calm. After you change a limit, run the exhaustive test in
``test_loss_rises.py``.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from workers.contract.agent_messages import LossRise
from workers.metrics.loss_jumps import STAGE, MetricArray, is_loss, select_stage_series
from workers.metrics.series import EMPTY, MEAN, STEP, SeriesArray

# Values in a level, which is their median; high levels in a row.
BLOCK = 25
LASTING = 3
# A high level exceeds both factors, and the last number.
ABOVE_START = 2.0
ABOVE_LOWEST = 5.0
NEAR_ZERO = 0.01
FALLEN = 0.95  # the lowest level as a share of the start
# A calm level exceeds the lowest before it by this share of the start at most; so many must be
# calm.
WOBBLE = 0.25
CALM_SHARE = 0.9
# That we remember.
FIRST_VALUES = 8 * BLOCK
RECENT_VALUES = 80 * BLOCK
MAX_LOSSES = 16


class LossRiseWatch:
    """Follows the losses of one rank in ``generation``, within their newest stage."""

    def __init__(self, generation: int) -> None:
        self._generation = generation
        self._stage = 1.0
        self._step = 0.0
        self._losses: dict[str, SeriesArray] = {}

    def add(self, metrics: Mapping[str, SeriesArray]) -> LossRise | None:
        """Take the values of new steps, and ignore the others.

        Return a rise that they have proved.
        """
        known_step = self._step
        self._step = max(
            [known_step, *(series[-1, STEP] for series in metrics.values() if len(series))]
        )
        stages = metrics.get(STAGE, EMPTY)
        if len(stages) and stages[-1, MEAN] != self._stage:
            self._stage = stages[-1, MEAN]
            self._losses = {}
        for name in filter(is_loss, metrics):
            if name in self._losses or len(self._losses) < MAX_LOSSES:
                # Each flush repeats its whole segment.
                unseen = metrics[name][metrics[name][:, STEP].searchsorted(known_step) :]
                new = select_stage_series({**metrics, name: unseen}, name, self._stage)
                new = new[(new[:, STEP] > known_step) & np.isfinite(new[:, MEAN])]
                self._losses[name] = np.concatenate([_shorten(self._losses.get(name, EMPTY)), new])
        return next(
            filter(None, (self._find_rise(name, known_step) for name in self._losses)), None
        )

    def _find_rise(self, name: str, known_step: float) -> LossRise | None:
        series = self._losses[name]
        if len(series) < (LASTING + 3) * BLOCK:
            return None
        levels = _find_levels(series)
        start = _find_start(series)
        is_high = levels > np.maximum(
            ABOVE_LOWEST * np.minimum.accumulate(levels), max(ABOVE_START * start, NEAR_ZERO)
        )
        for first in np.flatnonzero(is_high[1:] & ~is_high[:-1]) + 1:
            end = first + LASTING
            lowest = levels[:first].min()
            if (
                first < 3
                or is_high[first:end].sum() < LASTING
                or series[end * BLOCK - 1, STEP] <= known_step
            ):
                continue
            before = series[(first - 1) * BLOCK, STEP]
            if lowest < FALLEN * start and all(
                _is_calm(each[each[:, STEP] < before]) for each in self._losses.values()
            ):
                good_step = _find_good_step(series, levels[:first], lowest + WOBBLE * start)
                bad_step = int(series[end * BLOCK - 1, STEP])
                return LossRise(
                    self._generation,
                    name,
                    good_step,
                    bad_step,
                    float(lowest),
                    float(levels[first:end].max()),
                )
        return None


def _shorten(series: SeriesArray) -> SeriesArray:
    surplus = max(0, len(series) - FIRST_VALUES - RECENT_VALUES) // BLOCK * BLOCK
    return np.delete(series, slice(FIRST_VALUES, FIRST_VALUES + surplus), axis=0)


def _find_levels(series: SeriesArray) -> MetricArray:
    return np.asarray(
        np.median(series[: len(series) // BLOCK * BLOCK, MEAN].reshape(-1, BLOCK), axis=1)
    )


def _find_start(series: SeriesArray) -> float:
    """A loss may fall most of the way within its first block."""
    return float(max(np.median(series[:5, MEAN]), np.median(series[:BLOCK, MEAN])))


def _is_calm(series: SeriesArray) -> bool:
    if len(series) < BLOCK:
        return True
    levels = _find_levels(series)
    is_calm = levels <= np.minimum.accumulate(levels) + WOBBLE * _find_start(series)
    return bool(series[:, MEAN].min() >= 0 and is_calm.mean() >= CALM_SHARE)


def _find_good_step(series: SeriesArray, levels: MetricArray, limit: float) -> int:
    """Return the step whose weights gave the last low value of the last low level, or of the block
    after it.
    """
    end = (np.flatnonzero(levels <= limit)[-1] + 2) * BLOCK
    return int(series[np.flatnonzero(series[:end, MEAN] <= limit)[-1], STEP]) - 1
