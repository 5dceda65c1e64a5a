"""Decides whether a loss that had fallen calmly now stays far above where it began. PURE.

A restarted schedule or a loss near zero may rise a hundredfold, but not above its start. The losses
of GANs and RL are not calm. After you change a limit, run the exhaustive test in
``test_loss_rises.py``.

A *level* is the median of a block of BLOCK values. A loss is *calm* if its levels rarely rise far
above the lowest one so far. A *stage* is one of several trainings in a job.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from workers.contract.agent_messages import LossRise
from workers.metrics.loss_jumps import STAGE, MetricArray, is_loss, select_stage_series
from workers.metrics.series import EMPTY, MEAN, STEP, SeriesArray

BLOCK = 25  # a level is the median of this many values
HIGH_LEVELS = 3  # a rise has this many high levels in a row
LEVELS_BEFORE = 3  # and at least this many levels before them
# A high level exceeds the start and the lowest level by these factors, and is not near zero.
ABOVE_START = 2.0
ABOVE_LOWEST = 5.0
NEAR_ZERO = 0.01
FALLEN_SHARE = 0.95  # before a rise, the lowest level must be below this share of the start
WOBBLE_SHARE = 0.25  # a calm level exceeds the lowest before it by at most this share of the start
CALM_SHARE = 0.9  # a calm loss has at least this share of calm levels
# We remember this many of the first and of the newest values of each loss.
FIRST_VALUES = 8 * BLOCK
RECENT_VALUES = 80 * BLOCK
MAX_LOSSES = 16


class LossRiseWatch:
    """Follows the losses of one rank in ``generation``, within their newest stage."""

    def __init__(self, generation: int) -> None:
        self._generation = generation
        self._stage = 1.0
        self._newest_step = 0.0
        self._losses: dict[str, SeriesArray] = {}

    def add(self, metrics: Mapping[str, SeriesArray]) -> LossRise | None:
        """Take the values of new steps, and ignore the others.

        Return a rise that they have proved.
        """
        known_step = self._newest_step
        last_steps = [series[-1, STEP] for series in metrics.values() if len(series)]
        self._newest_step = max([known_step, *last_steps])
        stages = metrics.get(STAGE, EMPTY)
        if len(stages) and stages[-1, MEAN] != self._stage:  # a new stage is another training
            self._stage = stages[-1, MEAN]
            self._losses = {}
        for name in filter(is_loss, metrics):
            if name in self._losses or len(self._losses) < MAX_LOSSES:
                # Each flush repeats its whole segment, so skip to the steps that we don't know.
                series = metrics[name]
                unseen = series[series[:, STEP].searchsorted(known_step) :]
                # Keep only the finite values of the current stage, and drop ``known_step`` itself.
                new = select_stage_series({**metrics, name: unseen}, name, self._stage)
                new = new[(new[:, STEP] > known_step) & np.isfinite(new[:, MEAN])]
                # To limit the memory, keep only the first and the newest values.
                remembered = _drop_middle(self._losses.get(name, EMPTY))
                self._losses[name] = np.concatenate([remembered, new])
        for name in self._losses:
            rise = self._find_rise(name, known_step)
            if rise:
                return rise
        return None

    def _find_rise(self, name: str, known_step: float) -> LossRise | None:
        """Return the first rise of this loss that the steps after ``known_step`` have proved.

        A rise is HIGH_LEVELS high levels in a row, after all losses had been calm and this one had
        fallen. ``bad_step`` is the step that proves it, and ``good_step`` the last one whose
        weights still gave a low loss.
        """
        series = self._losses[name]
        if len(series) < (LEVELS_BEFORE + HIGH_LEVELS) * BLOCK:
            return None
        levels = _find_levels(series)
        start_level = _find_start_level(series)
        lowest_so_far = np.minimum.accumulate(levels)
        high_limit = np.maximum(
            ABOVE_LOWEST * lowest_so_far, max(ABOVE_START * start_level, NEAR_ZERO)
        )
        is_high = levels > high_limit
        # The blocks that are high, although the block before them is not.
        turns_high = np.flatnonzero(is_high[1:] & ~is_high[:-1]) + 1
        for first in turns_high:
            end = first + HIGH_LEVELS
            if first < LEVELS_BEFORE or is_high[first:end].sum() < HIGH_LEVELS:
                continue
            bad_step = series[end * BLOCK - 1, STEP]
            if bad_step <= known_step:  # an earlier call has judged this rise
                continue
            lowest = levels[:first].min()
            had_fallen = lowest < FALLEN_SHARE * start_level
            calm_until = series[(first - 1) * BLOCK, STEP]  # the rise may begin in the block before
            earlier_losses = (loss[loss[:, STEP] < calm_until] for loss in self._losses.values())
            if had_fallen and all(map(_is_calm, earlier_losses)):
                good_step = _find_good_step(
                    series, levels[:first], lowest + WOBBLE_SHARE * start_level
                )
                highest = levels[first:end].max()
                return LossRise(
                    self._generation, name, good_step, int(bad_step), float(lowest), float(highest)
                )
        return None


def _drop_middle(series: SeriesArray) -> SeriesArray:
    """Shorten a series to its first and its newest values, by dropping whole blocks."""
    surplus = max(0, len(series) - FIRST_VALUES - RECENT_VALUES) // BLOCK * BLOCK
    return np.delete(series, slice(FIRST_VALUES, FIRST_VALUES + surplus), axis=0)


def _find_levels(series: SeriesArray) -> MetricArray:
    """Return the median of each whole block of BLOCK values."""
    whole_length = len(series) // BLOCK * BLOCK
    blocks = series[:whole_length, MEAN].reshape(-1, BLOCK)
    return np.asarray(np.median(blocks, axis=1))


def _find_start_level(series: SeriesArray) -> float:
    """Return the level at which a loss began.

    It may fall most of the way within its first block, so we also look at its very first values.
    """
    return float(max(np.median(series[:5, MEAN]), np.median(series[:BLOCK, MEAN])))


def _is_calm(series: SeriesArray) -> bool:
    """Return whether a loss is never negative, and rarely rises far above its lowest level."""
    if len(series) < BLOCK:
        return True
    levels = _find_levels(series)
    is_calm = levels <= np.minimum.accumulate(levels) + WOBBLE_SHARE * _find_start_level(series)
    return bool(series[:, MEAN].min() >= 0 and is_calm.mean() >= CALM_SHARE)


def _find_good_step(series: SeriesArray, levels: MetricArray, limit: float) -> int:
    """Return the last step whose weights still gave a loss of at most ``limit``.

    We first find the last block whose level is that low. The rise may begin inside the following
    block, so we search the single values up to the end of that block.
    """
    last_low_block = np.flatnonzero(levels <= limit)[-1]
    search_end = (last_low_block + 2) * BLOCK
    last_low_value = np.flatnonzero(series[:search_end, MEAN] <= limit)[-1]
    # A step computes its loss with the weights of the step before.
    return int(series[last_low_value, STEP]) - 1
