"""The study ``precision``: whether a job learns as well in mixed precision as in fp32. PURE."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import Literal

from keepstep.common.formatting.units import format_percent
from keepstep.reasons import EventReason, mark_source
from keepstep.schemas import Chart, Findings
from orchestrator.core.experiments.findings import build_findings, build_line, build_table
from orchestrator.core.experiments.trials import (
    StudyContext,
    TrialResult,
    UnusableTrialError,
    trial_spec,
)
from orchestrator.core.spec.experiments import Study
from orchestrator.core.spec.job_spec import JobSpec

WINDOW = 10  # values per mean, because single steps are noisy
FLOOR = 0.1  # of the first mean: near zero, any difference would be large in relative terms
ROWS = 10
POINTS = 200

ValuesByStep = Mapping[int, float]  # by step
PrecisionVerdict = Literal["agree", "differ", "unknown"]


@dataclass(frozen=True)
class CurveWindow:
    """Means of both curves from ``first_step`` to ``last_step``, and their relative difference.

    None: NaN or infinite.
    """

    first_step: int
    last_step: int
    fp32: float
    mixed: float | None
    difference: float | None


@dataclass(frozen=True)
class CurveComparison:
    """The verdict on a mixed-precision curve against its fp32 curve.

    ``parts_at``: first step of the first window that is outside the tolerance.
    """

    verdict: PrecisionVerdict
    message: str
    windows: tuple[CurveWindow, ...] = ()
    parts_at: int | None = None


def plan_trials(spec: JobSpec, study: Study) -> dict[str, JobSpec]:
    return {name: trial_spec(spec, study, name, fp32=name == "fp32") for name in ("fp32", "mixed")}


def conclude_study(trials: StudyContext) -> Findings:
    """Compare the fp32 and mixed-precision trials, and return the findings.

    The table has about ROWS windows, always with the last one, the worst one, and the one where
    the curves part.
    """
    study = trials.study
    result = compare_curves(
        _curve(trials.run("fp32"), study.metric),
        _curve(trials.run("mixed"), study.metric),
        study.tolerance,
    )
    data = asdict(result) | {"metric": study.metric, "tolerance": study.tolerance}
    windows = result.windows
    if not windows:
        return build_findings(result.verdict, result.message, data=data)
    every = math.ceil(len(windows) / ROWS)
    always = (windows[-1], max(windows, key=lambda window: window.difference or 0.0))
    shown = [
        one
        for number, one in enumerate(windows, 1)
        if number % every == 0 or one in always or one.first_step == result.parts_at
    ]
    rows = [
        [f"{one.first_step}-{one.last_step}", one.fp32, one.mixed, percent(one.difference)]
        for one in shown
    ]
    drawn = windows[:: 1 + len(windows) // POINTS]
    lines = [
        build_line(name, ((one.last_step, getattr(one, name)) for one in drawn))
        for name in ("fp32", "mixed")
    ]
    floored = any(abs(one.fp32) < FLOOR * abs(windows[0].fp32) for one in shown)
    return build_findings(
        result.verdict,
        result.message,
        tables=[
            build_table(f"Means of {study.metric}", ["steps", "fp32", "mixed", "difference"], rows)
        ],
        charts=[Chart(title=study.metric, x="step", y=study.metric, lines=lines)],
        data=data,
        notes=[
            (
                f"Where fp32 is below {100 * FLOOR:g} % of its first mean, "
                "the difference is relative to that limit."
            )
        ]
        * floored,
    )


def _curve(trial: TrialResult, metric: str) -> ValuesByStep:
    if trial.failure:
        raise UnusableTrialError(trial.failure)
    if not trial.curve:
        known = ", ".join([*trial.job.metrics][:10])
        remedy = f"Set --metric to one that it has: {known}." if known else "Pass it to `run.step`."
        raise UnusableTrialError(f"{trial.job.name} reported no metric {metric!r}. {remedy}")
    event = next(
        (event for event in trial.events if event.reason == EventReason.FP32_NOT_FORCED), None
    )
    if event:
        raise UnusableTrialError(f"{mark_source(event.message, event.source)}.")
    return {point.step: math.nan if point.value is None else point.value for point in trial.curve}


def compare_curves(fp32: ValuesByStep, mixed: ValuesByStep, tolerance: float) -> CurveComparison:
    """Compare the steps that both curves have.

    ``tolerance``: largest relative difference of a window, such as 0.02.
    """
    steps = sorted(fp32.keys() & mixed.keys())
    if not steps:
        return CurveComparison(
            "unknown",
            "The two runs reported this metric at different steps. Pass it to every `run.step`.",
        )
    broken = [step for step in steps if not math.isfinite(fp32[step])]
    if broken:
        return CurveComparison(
            "unknown",
            f"Even the fp32 run is NaN or infinite at step {broken[0]}. "
            "Check the learning rate and the data.",
        )
    if all(fp32[step] == mixed[step] for step in steps):
        text = (
            "Both curves are identical, so both runs used the same precision. "
            "KeepStep turns off autocast and Keras policies."
        )
        return CurveComparison(
            "unknown",
            f"{text} If your script picks data types itself, "
            "pick float32 when `run.force_fp32` is true.",
        )
    windows = _windows(steps, fp32, mixed)
    outside = [
        window for window in windows if window.difference is None or window.difference > tolerance
    ]
    limit = f"{100 * tolerance:g} %"
    if not outside:
        largest = percent(max(window.difference or 0.0 for window in windows))
        return CurveComparison(
            "agree",
            f"The curves agree within {limit} up to step {steps[-1]}. "
            f"The largest difference is {largest}.",
            windows,
        )
    first = outside[0]
    broken = [step for step in steps if not math.isfinite(mixed[step])]
    if broken:
        advice = (
            f"The mixed run is NaN or infinite at step {broken[0]}. "
            "Use bfloat16, or compute the loss in float32."
        )
    elif outside[-1] is windows[-1]:
        advice = (
            f"They end {percent(windows[-1].difference)} apart. Keep the weights in float32. "
            "With float16, use a gradient scaler."
        )
    else:
        advice = (
            f"They agree again after step {outside[-1].last_step}, so this may be harmless. "
            "Try another --seed."
        )
    text = (
        f"The curves part by more than {limit} at steps {first.first_step} to {first.last_step}. "
        f"{advice}"
    )
    return CurveComparison("differ", text, windows, first.first_step)


def _windows(steps: list[int], fp32: ValuesByStep, mixed: ValuesByStep) -> tuple[CurveWindow, ...]:
    count = max(1, len(steps) // WINDOW)  # windows share the remainder, so that none is short
    floor = FLOOR * fmean(abs(fp32[step]) for step in steps[:WINDOW])
    windows = []
    for index in range(count):
        span = steps[index * len(steps) // count : (index + 1) * len(steps) // count]
        expected, found = (sum(curve[step] for step in span) / len(span) for curve in (fp32, mixed))
        if math.isfinite(found):
            windows.append(
                CurveWindow(
                    span[0],
                    span[-1],
                    expected,
                    found,
                    abs(found - expected) / (max(abs(expected), floor) or 1.0),
                )
            )
        else:
            windows.append(CurveWindow(span[0], span[-1], expected, None, None))
    return tuple(windows)


def percent(share: float | None) -> str:
    """Return 0.0123 as "1.23 %"."""
    return format_percent(share, decimals=2) or "NaN"
