"""Rules of ``keepstep study precision``: whether the curves of its two trials agree. PURE."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import fmean
from typing import Literal

WINDOW = 10  # values per mean, because single steps are noisy
FLOOR = 0.1  # of the first mean: near zero, any difference would be large in relative terms

Curve = Mapping[int, float]  # by step
Verdict = Literal["agree", "differ", "unknown"]


@dataclass(frozen=True)
class Window:
    """Means of both curves from ``first_step`` to ``last_step``, and their relative difference. None: NaN or infinite."""

    first_step: int
    last_step: int
    fp32: float
    mixed: float | None
    difference: float | None


@dataclass(frozen=True)
class Comparison:
    """``parts_at``: first step of the first window that is outside the tolerance."""

    verdict: Verdict
    message: str
    windows: tuple[Window, ...] = ()
    parts_at: int | None = None


def compare(fp32: Curve, mixed: Curve, tolerance: float) -> Comparison:
    """Compare the steps that both curves have. ``tolerance``: largest relative difference of a window, such as 0.02."""
    steps = sorted(fp32.keys() & mixed.keys())
    if not steps:
        return Comparison("unknown", "The two runs reported this metric at different steps. Pass it to every `run.step`.")
    if broken := [step for step in steps if not math.isfinite(fp32[step])]:
        return Comparison("unknown", f"Even the fp32 run is NaN or infinite at step {broken[0]}. Check the learning rate and the data.")
    if all(fp32[step] == mixed[step] for step in steps):
        text = "Both curves are identical, so both runs used the same precision. KeepStep turns off autocast and Keras policies."
        return Comparison("unknown", f"{text} If your script picks data types itself, pick float32 when `run.force_fp32` is true.")
    windows = _windows(steps, fp32, mixed)
    outside = [window for window in windows if window.difference is None or window.difference > tolerance]
    limit = f"{100 * tolerance:g} %"
    if not outside:
        largest = percent(max(window.difference or 0.0 for window in windows))
        return Comparison("agree", f"The curves agree within {limit} up to step {steps[-1]}. The largest difference is {largest}.", windows)
    first = outside[0]
    if broken := [step for step in steps if not math.isfinite(mixed[step])]:
        advice = f"The mixed run is NaN or infinite at step {broken[0]}. Use bfloat16, or compute the loss in float32."
    elif outside[-1] is windows[-1]:
        advice = f"They end {percent(windows[-1].difference)} apart. Keep the weights in float32. With float16, use a gradient scaler."
    else:
        advice = f"They agree again after step {outside[-1].last_step}, so this may be harmless. Try another --seed."
    text = f"The curves part by more than {limit} at steps {first.first_step} to {first.last_step}. {advice}"
    return Comparison("differ", text, windows, first.first_step)


def _windows(steps: list[int], fp32: Curve, mixed: Curve) -> tuple[Window, ...]:
    count = max(1, len(steps) // WINDOW)  # windows share the remainder, so that none is short
    floor = FLOOR * fmean(abs(fp32[step]) for step in steps[:WINDOW])
    windows = []
    for index in range(count):
        span = steps[index * len(steps) // count : (index + 1) * len(steps) // count]
        expected, found = (sum(curve[step] for step in span) / len(span) for curve in (fp32, mixed))
        if math.isfinite(found):
            windows.append(Window(span[0], span[-1], expected, found, abs(found - expected) / (max(abs(expected), floor) or 1.0)))
        else:
            windows.append(Window(span[0], span[-1], expected, None, None))
    return tuple(windows)


def percent(share: float | None) -> str:
    """Return 0.0123 as "1.23 %"."""
    return "NaN" if share is None else f"{100 * share:.2f} %"
