"""Decides whether a curve jumps at a resume. PURE.

It looks at losses and learning rates, which it knows by their names. Other metrics, such as speed and memory, may change at any restart.
A correct resume is not always exact: GPUs round differently each time, and some loaders shuffle again. A mere difference does not count.
The limits come from simulated trainings. After you change one, run the exhaustive test in ``test_jumps.py``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from workers.metrics.series import COUNT, EMPTY, MEAN, STEP, Series

Values = NDArray[np.float64]
STAGE = "stage"  # this metric numbers the stages of a job; 1 where it is missing
_LOSS = re.compile(r"loss|\b(nll|ce|xent|cross ?entropy|r?mse|mae|ppl|perplexity|bpc|bpb)\b")
_RATE = re.compile(r"\b(lr|learning ?rate)\b")
_OTHER = re.compile(r"\b(scaler?|weight|time|seconds|secs?|s|ms|count|best|running|smooth(ed)?|ema|cum(ulative)?)\b")

# Numbers of values.
FEW, BASELINE, RECENT = 8, 10, 60  # before the resume: the fewest that show a curve; for its level; for its noise
WINDOWS = (3, 8, 20)  # after the resume
REPEATS = 6  # repeated steps; later, rounding may have grown to any size
# Shares of a value.
EQUAL, ROUNDING, NOTICEABLE = 1e-6, 0.002, 0.01
CONVERGED = 1e-10  # of the first loss; below it, only rounding is left
SIGMAS = 5.0  # a rise must exceed the recent spread this many times
RECORD = 1.3  # and the largest earlier rise this many times


@dataclass(frozen=True)
class Resume:
    """``step``: training continued after it. ``earlier``: the same for earlier resumes.

    ``repeatable``: the job was not resized, and its ranks update in lockstep. Otherwise only a loss that is back at its start counts."""

    step: int
    earlier: Sequence[int] = ()
    repeatable: bool = True


@dataclass(frozen=True)
class Jump:
    """``repeated``: the step that had both values; None if ``old`` is from before the resume."""

    metric: str
    old: float
    new: float
    repeated: int | None = None


def is_watched(name: str) -> bool:
    """Return whether a metric is a loss or a learning rate."""
    return _is(_LOSS, name) or _is(_RATE, name)


def _is(kind: re.Pattern[str], name: str) -> bool:
    words = " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)).lower()
    return bool(kind.search(words)) and not _OTHER.search(words)


def find_jumps(old: Mapping[str, Series], new: Mapping[str, Series], resume: Resume) -> list[Jump]:
    """Return the metrics that jump in ``new``, the values since the resume. Only the first ones count, up to the largest of WINDOWS.

    ``old``: what earlier generations reported, including the steps that were lost. It may leave out the middle of a long job."""
    stage, jumps = _stages(new, np.array([resume.step + 1.0]))[0], []
    for name in filter(is_watched, new):
        earlier, after = _in_stage(old, name, stage), _in_stage(new, name, stage)[: WINDOWS[-1]]
        before, lost = np.split(earlier, [earlier[:, STEP].searchsorted(resume.step, side="right")])
        if not np.isfinite(np.concatenate([before[-BASELINE:], lost, after])[:, MEAN]).all():
            continue  # NaN has its own event, and a script may change its course after a rollback
        curve = _Curve(name, before[np.isfinite(before[:, MEAN])], lost, after, resume)
        if len(before) and len(after) and (jump := _rate_jump(curve) if _is(_RATE, name) else _loss_jump(curve)):
            jumps.append(jump)
    return jumps


def _stages(metrics: Mapping[str, Series], steps: Values) -> Values:
    marks = metrics.get(STAGE, EMPTY)
    return np.append(1.0, marks[:, MEAN])[marks[:, STEP].searchsorted(steps, side="right")]


def _in_stage(metrics: Mapping[str, Series], name: str, stage: float) -> Series:
    series = metrics.get(name, EMPTY)
    return series.compress((series[:, COUNT] == 1) & (_stages(metrics, series[:, STEP]) == stage), axis=0)


class _Curve:
    """One metric ``before`` and ``after`` the resume. The ``repeated`` steps had the values ``first`` and have ``second`` now."""

    def __init__(self, name: str, before: Series, lost: Series, after: Series, resume: Resume) -> None:
        self.name, self.resume = name, resume
        self.steps, self.before, self.after = before[:, STEP], before[:, MEAN], after[:, MEAN]
        soon = after[after[:, STEP] <= resume.step + REPEATS]
        self.repeated, old, new = np.intersect1d(lost[:, STEP], soon[:, STEP], return_indices=True)
        self.first, self.second = lost[old, MEAN], soon[new, MEAN]
        self._gap = after[0, STEP] - before[-1, STEP] if len(before) and len(after) else np.inf

    @property
    def continues(self) -> bool:
        """Whether the job trains as before, and no values are missing at the resume. A node that dies takes its last ones with it."""
        return self.resume.repeatable and len(self.steps) > 2 and bool(self._gap <= 4 * np.median(np.diff(self.steps[-RECENT:])))

    def repeated_jump(self, index: int) -> Jump:
        return Jump(self.name, float(self.first[index]), float(self.second[index]), int(self.repeated[index]))

    def record(self, values: Values, start: int, reach: int) -> float:
        """Return the largest of ``values``, which belong to the steps from index ``start`` on. At least 0.

        Those within ``reach`` steps of an earlier resume do not count, or one wrong resume would excuse the next."""
        distances = np.abs(self.steps[start : start + len(values), None] - np.array(self.resume.earlier))
        return float(values[(distances > reach).all(axis=1)].max(initial=0))


# losses


def _loss_jump(curve: _Curve) -> Jump | None:
    if np.abs(curve.after).max() <= CONVERGED * abs(curve.before[0]):
        return None
    same = np.isclose(curve.first, curve.second, rtol=EQUAL, atol=0)
    if len(same) > 1 and same[0] and curve.resume.repeatable and (jump := _other_update(curve)):
        return jump
    if (len(same) > 2 and same.all()) or len(curve.before) < FEW or len(curve.after) < WINDOWS[0]:
        return None
    if _swings(curve):
        return None
    return _back_at_start(curve) or ((_rise(curve) or _spike(curve) or _climb(curve)) if curve.continues else None)


def _swings(curve: _Curve) -> bool:
    """Return whether a loss without noise passes the resume without a kink. Momentum makes such a loss swing up and down."""
    last = curve.before[-BASELINE:]
    turns = np.count_nonzero(np.diff(np.diff(last) > 0))
    bends = np.abs(np.diff(np.append(last, curve.after[:3]), 2))
    return bool(turns <= 2 and bends[-3:].max() <= 3 * bends[:-3].max())


def _other_update(curve: _Curve) -> Jump | None:
    """The first repeated step had the same weights and data. If the next ones differ by more than rounding, its update was another one."""
    recent = np.append(curve.before[-RECENT:], curve.first)
    gaps = np.diff(np.unique(recent))
    if len(gaps) + 1 < 0.9 * len(recent):  # values recur, so the first one may be equal by chance
        return None
    limit = np.maximum(ROUNDING * np.abs(curve.first), max(0.03 * _noise(recent), 2 * gaps.min()))
    excess = np.abs(curve.second - curve.first) / limit
    return curve.repeated_jump(int(excess.argmax())) if excess.max() > 1 else None


def _back_at_start(curve: _Curve) -> Jump | None:
    """The loss is where training began, and it has not been there since it fell."""
    before = curve.before
    for width in WINDOWS[:2]:
        if width > len(curve.after) or 2 * width > len(before):
            break
        levels, now = _medians(before, width), float(np.median(curve.after[:width]))
        start, end = levels[0], float(np.median(before[-max(5, width) :]))
        gain, spread = start - end, _noise(before[-RECENT:]) * np.sqrt(4 / width)
        if gain > max(_sigmas(before) * spread, NOTICEABLE * abs(end)) and abs(now - start) < gain / 3:
            fallen = int(np.argmax(levels < start - gain / 2))
            if curve.record(levels[fallen:] - end, fallen, 3 * BASELINE) < gain * 2 / 3:
                return Jump(curve.name, end, now)
    return None


def _rise(curve: _Curve) -> Jump | None:
    """The level of the loss rises at once, by more than it has ever done."""
    before, after = _logarithms(curve)
    for width in WINDOWS:
        if width > len(after) or len(before) < 2 * BASELINE + width - 3:
            break
        rise = np.median(after[:width]) - np.median(before[-BASELINE:])
        old, new = float(np.median(curve.before[-BASELINE:])), float(np.median(curve.after[:width]))
        if new - old <= NOTICEABLE * abs(old) or after[:3].max() - before[-3:].mean() < rise / 2:
            continue
        rises = _medians(before[BASELINE:], width) - _medians(before, BASELINE)[:-width]
        noise, recent = _noise(before[-RECENT:]), rises[-RECENT:]
        spread = max(1.25 * np.abs(recent - np.median(recent)).mean(), 1.2 * noise * np.sqrt(1 / width + 1 / BASELINE))
        record = curve.record(rises, BASELINE - 1, max(width, BASELINE))
        if rise > max(_sigmas(before) * spread, RECORD * record, _hidden_noise(curve, before)):
            return Jump(curve.name, old, new)
    return None


def _hidden_noise(curve: _Curve, values: Values) -> float:
    """Return how far a smooth curve may leap. An average over the epoch, as in Keras, shows its noise only when an epoch begins."""
    recent = values[-RECENT:]
    if np.median(np.abs(recent[FEW:] - recent[:-FEW])) < 1.7 * np.median(np.abs(np.diff(recent))):  # independent values give about 1
        return 0.0
    bends = np.diff(values, 2)
    zigzags = np.minimum(np.abs(bends[1:]), np.abs(bends[:-1])) * (bends[1:] * bends[:-1] < 0)
    return 8 * curve.record(zigzags, 1, BASELINE)  # the largest zigzag of an average is about half of its noise


def _spike(curve: _Curve) -> Jump | None:
    """One of the first two updates throws the loss up, as those of a new Adam do. Unlike after a bad batch, two more values are high."""
    before, after = _logarithms(curve)
    if len(before) < 3 * BASELINE or len(after) < 5:
        return None
    slope, noise = np.median(np.diff(before[-BASELINE:])), _noise(before[-RECENT:])
    course = np.median(np.append(before[-2:], after[0])) + slope * np.arange(2, 6)
    excess = after[1:5] - course
    peak = int(excess[:2].argmax())
    old, new = float(curve.after[0]), float(curve.after[peak + 1])
    if excess[peak] < 1.5 * _sigmas(before) * noise or np.sort(excess)[-3] < 3 * noise or new - old <= NOTICEABLE * abs(old):
        return None
    changes = np.diff(before)
    leaps = np.abs(changes[3:] - _medians(changes[:-1], 3))
    limit = max(2 * curve.record(leaps, 3, BASELINE), _hidden_noise(curve, before))
    return Jump(curve.name, old, new) if excess[peak] > limit else None


def _climb(curve: _Curve) -> Jump | None:
    """A smooth curve turns sharply and keeps rising, which it has never done. This is how an average shows a jump."""
    width = WINDOWS[1]
    if len(curve.after) < width:
        return None
    changes = np.diff(np.append(curve.before, curve.after[:width]))
    usual = sliding_window_view(np.abs(changes[:-width]), 5).max(axis=1)
    turns = sliding_window_view(changes[6:], width - 1).min(axis=1) - 2 * usual  # the first value comes before the first update
    old, new = float(curve.before[-1]), float(curve.after[width - 1])
    if turns[-1] > 0 and not curve.record(turns[:-width], 5, BASELINE) and new - old > 5 * NOTICEABLE * abs(old):
        return Jump(curve.name, old, new)
    return None


def _logarithms(curve: _Curve) -> tuple[Values, Values]:
    """Return the values before and after the resume. The noise of a positive loss grows with it, so take its logarithm."""
    positive = min(curve.before.min(), curve.after.min()) > 0
    return (np.log(curve.before), np.log(curve.after)) if positive else (curve.before, curve.after)


def _medians(values: Values, width: int) -> Values:
    ordered = np.sort(sliding_window_view(values, width), axis=1)
    return (ordered[:, width // 2] + ordered[:, (width - 1) // 2]) / 2


def _noise(values: Values) -> float:
    """Estimate the standard deviation around a trend. For normal noise, a second difference has a mean size of 1.95 of them."""
    return float(np.abs(np.diff(values, 2)).mean()) / 1.95


def _sigmas(values: Values) -> float:
    """Return SIGMAS, raised for a spread that is estimated from few values."""
    return SIGMAS * (1 + FEW / len(values))


# learning rates


def _rate_jump(curve: _Curve) -> Jump | None:
    """A schedule may lower the rate at any step, so a drop alone does not count."""
    same = np.isclose(curve.first, curve.second, rtol=ROUNDING, atol=0)
    if curve.resume.repeatable and not same.all():
        return curve.repeated_jump(int(same.argmin()))
    if not curve.continues:
        return None
    values = np.append(curve.before, curve.after)
    for at in range(len(curve.before) + len(same), min(len(curve.before) + 2, len(values))):  # the optimizer may keep its rate for a step
        if _may_cycle(curve, values[:at]):
            break
        if _has_fallen(values[:at]) and values[at] > values[at - 1] * (1 + NOTICEABLE):
            return Jump(curve.name, float(values[at - 1]), float(values[at]))
        if _starts_over(curve.before, values[at : at + FEW]):
            return Jump(curve.name, float(curve.before[-1]), float(values[at]))
    return None


def _may_cycle(curve: _Curve, rates: Values) -> bool:
    """Return whether the last of ``rates`` is about to reach zero, or is as low as when an earlier cycle ended."""
    before, changes = curve.before, np.diff(curve.before)
    rose_again = (changes > 0) & np.logical_or.accumulate(changes < 0)
    return bool(rates[-1] <= max(rates[-2] - rates[-1], curve.record(before[:-1] * rose_again, 0, 1)) * (1 + NOTICEABLE))


def _has_fallen(rates: Values) -> bool:
    """Return whether the last change was downward."""
    changes = np.diff(rates)
    return bool((changes[changes != 0][-1:] < 0).any())


def _starts_over(before: Values, after: Values) -> bool:
    """Return whether the rate leaves its course, and changes by the same factor as in the first steps of the job."""
    width = len(after)
    if width < 3 or len(before) < width + 3 or min(after.min(), before[-width]) <= 0:
        return False
    if (np.diff(before[-width:]) > 0).any() and (np.diff(before[-width:]) < 0).any():  # it has just turned
        return False
    now, lately = np.log(after[-1] / after[0]), np.log(before[-1] / before[-width])
    starts = [start for start in sliding_window_view(before, width)[:3] if start.min() > 0 and np.diff(start).all()]
    like_start = any(np.isclose(now, np.log(start[-1] / start[0]), rtol=2 * NOTICEABLE, atol=0) for start in starts)
    return like_start and abs(now) > 10 * EQUAL and bool(abs(now - lately) > max(abs(now), abs(lately)) / 2)
