"""Decides whether a loss is back at its first value after a resume. PURE.

This is for resumes that stay unverified, for example after a resize, or if the weights are in no
part. It knows losses by their names. The limits come from simulated trainings. After you change
one, run the exhaustive test in ``test_loss_jumps.py``.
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
_OTHER = re.compile(
    r"\b(scaler?|weight|time|seconds|secs?|s|ms|count|best|running|smooth(ed)?|ema|cum(ulative)?)\b"
)

# Values before the resume: the fewest that show a curve; for its noise.
FEW = 8
RECENT = 60
WINDOWS = (3, 8)  # values after the resume
NEAR_RESUME = 30  # steps
NOTICEABLE = 0.01  # share of a value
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
    words = " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)).lower()
    return bool(_LOSS.search(words)) and not _OTHER.search(words)


def find_jumps(
    old: Mapping[str, SeriesArray], new: Mapping[str, SeriesArray], resume: ResumePoint
) -> list[LossJump]:
    """Return the losses that jump in ``new``, the values since the resume.

    Only the first ones count, up to the largest of WINDOWS.

    ``old``: what earlier generations reported, including the steps that were lost. It may leave out
    the middle of a long job.
    """
    stage = _stages(new, np.array([resume.step + 1.0]))[0]
    jumps = []
    for name in filter(is_loss, new):
        earlier = select_stage_series(old, name, stage)
        after = select_stage_series(new, name, stage)[: WINDOWS[-1]]
        before, lost = np.split(earlier, [earlier[:, STEP].searchsorted(resume.step, side="right")])
        if not np.isfinite(np.concatenate([before[-FEW:], lost, after])[:, MEAN]).all():
            continue  # NaN has its own event, and a script may change its course after a rollback
        jump = _find_return_to_start(
            name, before[np.isfinite(before[:, MEAN])], after[:, MEAN], resume
        )
        if jump:
            jumps.append(jump)
    return jumps


def _stages(metrics: Mapping[str, SeriesArray], steps: MetricArray) -> MetricArray:
    marks = metrics.get(STAGE, EMPTY)
    return np.append(1.0, marks[:, MEAN])[marks[:, STEP].searchsorted(steps, side="right")]


def select_stage_series(metrics: Mapping[str, SeriesArray], name: str, stage: float) -> SeriesArray:
    series = metrics.get(name, EMPTY)
    return series.compress(
        (series[:, COUNT] == 1) & (_stages(metrics, series[:, STEP]) == stage), axis=0
    )


def _find_return_to_start(
    name: str, history: SeriesArray, after: MetricArray, resume: ResumePoint
) -> LossJump | None:
    """Return a jump if the loss is where training began, and has not been there since it fell."""
    before = history[:, MEAN]
    # Leave out earlier resumes, or one wrong resume would excuse the next.
    is_undisturbed = (np.abs(history[:, STEP, None] - np.array(resume.earlier)) > NEAR_RESUME).all(
        axis=1
    )
    for width in WINDOWS:
        if len(after) < width or len(before) < max(FEW, 2 * width):
            break
        levels = np.median(sliding_window_view(before, width), axis=1)
        start = levels[0]
        end = float(np.median(before[-max(5, width) :]))
        now = float(np.median(after[:width]))
        gain = start - end
        if (
            gain > max(SIGMAS * _estimate_spread(before, width), NOTICEABLE * abs(end))
            and abs(now - start) < gain / 3
        ):
            has_fallen = np.logical_or.accumulate(levels < start - gain / 2)
            if (levels[has_fallen & is_undisturbed[: len(levels)]] < start - gain / 3).all():
                return LossJump(name, end, now)
    return None


def _estimate_spread(values: MetricArray, width: int) -> float:
    """Return the standard deviation of the difference between two medians of ``width`` values,
    raised for a short history.
    """
    # A second difference of normal noise has this mean size.
    noise = np.abs(np.diff(values[-RECENT:], 2)).mean() / 1.95
    return float(noise * np.sqrt(4 / width) * (1 + FEW / len(values)))
