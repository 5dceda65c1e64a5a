"""Decides whether a loss is back at its first value after a resume. PURE.

This is for resumes that stay unverified, for example after a resize, or if the weights are in no
part. It knows losses by their names. The limits come from simulated trainings. After you change
one, run the exhaustive test in ``test_loss_jumps.py``.

A *stage* is one of several trainings in a job. We compare losses only within a stage. A series has
a row for each point, with columns such as STEP and MEAN.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from workers.metrics.series import COUNT, EMPTY, MEAN, STEP, SeriesArray

MetricArray = NDArray[np.float64]
STAGE = "stage"  # this metric numbers the stages of a job; 1 where it is missing
_LOSS = re.compile(r"loss|\b(nll|ce|xent|cross ?entropy|r?mse|mae|ppl|perplexity|bpc|bpb)\b")
_NOT_A_LOSS = re.compile(
    r"\b(scaler?|weight|time|seconds|secs?|s|ms|count|best|running|smooth(ed)?|ema|cum(ulative)?)\b"
)

MIN_VALUES_BEFORE = 8  # the fewest values before the resume that show a curve
NOISE_VALUES = 60  # we estimate the noise from this many values before the resume
WINDOWS = (3, 8)  # we judge the median of this many values after the resume
NEAR_RESUME = 30  # values within this many steps of an earlier resume do not count
MIN_FALL_SHARE = 0.01  # the loss must have fallen by this share of its last value
SIGMAS = 5.0  # the loss must have fallen by this many times its recent spread


@dataclass(frozen=True)
class ResumePoint:
    """Where a job has resumed.

    ``step``: training continued after it. ``earlier``: the same for earlier resumes.
    """

    step: int
    earlier: Sequence[int] = ()


@dataclass(frozen=True)
class LossJump:
    metric: str
    old: float
    new: float


def is_loss(name: str) -> bool:
    """Guess from a metric's name whether it is a loss, and not, say, a loss scale or a time."""
    words = " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)).lower()
    return bool(_LOSS.search(words)) and not _NOT_A_LOSS.search(words)


def find_jumps(
    old: Mapping[str, SeriesArray], new: Mapping[str, SeriesArray], resume: ResumePoint
) -> list[LossJump]:
    """Return the losses that are back at their first value after the resume.

    ``old``: what earlier generations reported, including the steps that were lost. It may leave out
    the middle of a long job.
    ``new``: the values since the resume. Only the first ones count, up to the largest of WINDOWS.
    """
    # Compare within the stage of the first step after the resume.
    (stage,) = _find_stages(new, np.array([resume.step + 1.0]))
    jumps = []
    for name in filter(is_loss, new):
        earlier = select_stage_series(old, name, stage)
        after = select_stage_series(new, name, stage)[: max(WINDOWS)]
        resume_index = earlier[:, STEP].searchsorted(resume.step, side="right")
        before = earlier[:resume_index]
        # The restart has undone these steps.
        lost = earlier[resume_index:]
        around_resume = np.concatenate([before[-MIN_VALUES_BEFORE:], lost, after])
        if not np.isfinite(around_resume[:, MEAN]).all():
            continue  # NaN has its own event, and a script may change its course after a rollback
        finite_before = before[np.isfinite(before[:, MEAN])]
        jump = _find_return_to_start(name, finite_before, after[:, MEAN], resume)
        if jump:
            jumps.append(jump)
    return jumps


def _find_stages(metrics: Mapping[str, SeriesArray], steps: MetricArray) -> MetricArray:
    """Return the stage of each step: the last value of the metric STAGE up to it, or else 1."""
    marks = metrics.get(STAGE, EMPTY)
    stages = np.append(1.0, marks[:, MEAN])
    return stages[marks[:, STEP].searchsorted(steps, side="right")]


def select_stage_series(metrics: Mapping[str, SeriesArray], name: str, stage: float) -> SeriesArray:
    """Return a metric's points in one stage, without buckets that merge several values."""
    series = metrics.get(name, EMPTY)
    is_single_value = series[:, COUNT] == 1
    is_in_stage = _find_stages(metrics, series[:, STEP]) == stage
    return series.compress(is_single_value & is_in_stage, axis=0)


def _find_return_to_start(
    name: str, history: SeriesArray, after: MetricArray, resume: ResumePoint
) -> LossJump | None:
    """Return a jump if the loss is where training began, and has not been there since it fell.

    ``history``: the loss before the resume. ``after``: its first values since. A level is the
    median of a window of values.
    """
    before = history[:, MEAN]
    # Leave out the steps near earlier resumes, or one wrong resume would excuse the next.
    distances_to_resumes = np.abs(history[:, STEP, None] - np.array(resume.earlier))
    is_undisturbed = (distances_to_resumes > NEAR_RESUME).all(axis=1)
    # The narrow window gives an early answer. The wide one has less noise.
    for width in WINDOWS:
        if len(after) < width or len(before) < max(MIN_VALUES_BEFORE, 2 * width):
            break
        levels = np.median(sliding_window_view(before, width), axis=1)
        start_level = levels[0]
        level_before = float(np.median(before[-max(5, width) :]))
        level_after = float(np.median(after[:width]))
        fall = start_level - level_before
        noise_limit = SIGMAS * _estimate_spread(before, width)
        had_fallen_clearly = fall > max(noise_limit, MIN_FALL_SHARE * abs(level_before))
        is_back_at_start = abs(level_after - start_level) < fall / 3
        if had_fallen_clearly and is_back_at_start:
            # A loss that has gone back up before may do so again, whatever the resume did. So once
            # it had made half of its fall, it must never have come near its start again.
            has_fallen = np.logical_or.accumulate(levels < start_level - fall / 2)
            later_levels = levels[has_fallen & is_undisturbed[: len(levels)]]
            if (later_levels < start_level - fall / 3).all():
                return LossJump(name, level_before, level_after)
    return None


def _estimate_spread(values: MetricArray, width: int) -> float:
    """Estimate the standard deviation of the difference between two medians of ``width`` values.

    The estimate is higher for a short history, because it is less certain.
    """
    # Second differences cancel a trend. For normal noise, their mean size is 1.95 sigma.
    sigma = np.abs(np.diff(values[-NOISE_VALUES:], 2)).mean() / 1.95
    short_history_factor = 1 + MIN_VALUES_BEFORE / len(values)
    return float(sigma * np.sqrt(4 / width) * short_history_factor)
