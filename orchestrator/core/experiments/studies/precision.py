"""The study ``precision``: whether a job learns as well in mixed precision as in fp32. PURE.

It runs the job twice, and compares the curves of a metric. A window is a stretch of steps over
which both curves are averaged.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import Literal

from keepstep.common.formatting.units import format_percent
from keepstep.protocol.reasons import EventReason, mark_if_from_job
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


def conclude_study(context: StudyContext) -> Findings:
    """Compare the fp32 and mixed-precision trials, and return the findings."""
    study = context.study
    result = compare_curves(
        _read_curve(context.run("fp32"), study.metric),
        _read_curve(context.run("mixed"), study.metric),
        study.tolerance,
    )
    data = asdict(result) | {"metric": study.metric, "tolerance": study.tolerance}
    windows = result.windows
    if not windows:
        return build_findings(result.verdict, result.message, data=data)
    shown = _select_table_windows(result)
    rows = [
        [f"{one.first_step}-{one.last_step}", one.fp32, one.mixed, percent(one.difference)]
        for one in shown
    ]
    stride = 1 + len(windows) // POINTS
    drawn = windows[::stride]
    lines = [
        build_line("fp32", ((window.last_step, window.fp32) for window in drawn)),
        build_line("mixed", ((window.last_step, window.mixed) for window in drawn)),
    ]
    # Near zero, ``_compare_windows`` divides by a floor instead of the fp32 mean. Say so if that
    # applies to a row of the table.
    notes = []
    if any(abs(window.fp32) < FLOOR * abs(windows[0].fp32) for window in shown):
        notes.append(
            f"Where fp32 is below {100 * FLOOR:g} % of its first mean, "
            "the difference is relative to that limit."
        )
    return build_findings(
        result.verdict,
        result.message,
        tables=[
            build_table(f"Means of {study.metric}", ["steps", "fp32", "mixed", "difference"], rows)
        ],
        charts=[Chart(title=study.metric, x="step", y=study.metric, lines=lines)],
        data=data,
        notes=notes,
    )


def _select_table_windows(result: CurveComparison) -> list[CurveWindow]:
    """Return about ``ROWS`` evenly spaced windows.

    They always include the last one, the worst one, and the one where the curves part.
    """
    windows = result.windows
    stride = math.ceil(len(windows) / ROWS)
    worst = max(windows, key=lambda window: window.difference or 0.0)
    return [
        window
        for number, window in enumerate(windows, start=1)
        if number % stride == 0
        or window in (windows[-1], worst)
        or window.first_step == result.parts_at
    ]


def _read_curve(trial: TrialResult, metric: str) -> ValuesByStep:
    """Return a trial's values of the metric by step, with NaN where they are not finite.

    Raises UnusableTrialError if it has failed, lacks the metric, or could not be forced into fp32.
    """
    if trial.failure:
        raise UnusableTrialError(trial.failure)
    if not trial.curve:
        metric_names = ", ".join([*trial.job.metrics][:10])
        remedy = (
            f"Set --metric to one that it has: {metric_names}."
            if metric_names
            else "Pass it to `run.step`."
        )
        raise UnusableTrialError(f"{trial.job.name} reported no metric {metric!r}. {remedy}")
    for event in trial.events:
        if event.reason == EventReason.FP32_NOT_FORCED:
            raise UnusableTrialError(f"{mark_if_from_job(event.message, event.source)}.")
    return {point.step: math.nan if point.value is None else point.value for point in trial.curve}


def compare_curves(fp32: ValuesByStep, mixed: ValuesByStep, tolerance: float) -> CurveComparison:
    """Return whether a metric's curve in mixed precision agrees with its curve in fp32.

    Only the steps that both have count. ``tolerance``: the largest relative difference between the
    means of a window, such as 0.02.
    """
    steps = sorted(fp32.keys() & mixed.keys())
    obstacle = _explain_incomparable(steps, fp32, mixed)
    if obstacle is not None:
        return CurveComparison("unknown", obstacle)
    windows = _compare_windows(steps, fp32, mixed)
    # A window has no difference if the mixed run is NaN or infinite there.
    differing = [
        window for window in windows if window.difference is None or window.difference > tolerance
    ]
    limit = f"{100 * tolerance:g} %"
    if not differing:
        largest = percent(max(window.difference or 0.0 for window in windows))
        return CurveComparison(
            "agree",
            f"The curves agree within {limit} up to step {steps[-1]}. "
            f"The largest difference is {largest}.",
            windows,
        )
    first = differing[0]
    non_finite_steps = [step for step in steps if not math.isfinite(mixed[step])]
    if non_finite_steps:
        advice = (
            f"The mixed run is NaN or infinite at step {non_finite_steps[0]}. "
            "Use bfloat16, or compute the loss in float32."
        )
    elif differing[-1] is windows[-1]:
        advice = (
            f"They end {percent(windows[-1].difference)} apart. Keep the weights in float32. "
            "With float16, use a gradient scaler."
        )
    else:
        advice = (
            f"They agree again after step {differing[-1].last_step}, so this may be harmless. "
            "Try another --seed."
        )
    text = (
        f"The curves part by more than {limit} at steps {first.first_step} to {first.last_step}. "
        f"{advice}"
    )
    return CurveComparison("differ", text, windows, parts_at=first.first_step)


def _explain_incomparable(steps: list[int], fp32: ValuesByStep, mixed: ValuesByStep) -> str | None:
    """Return why comparing the curves at their common ``steps`` would prove nothing, or None."""
    if not steps:
        return "The two runs reported this metric at different steps. Pass it to every `run.step`."
    for step in steps:
        if not math.isfinite(fp32[step]):
            return (
                f"Even the fp32 run is NaN or infinite at step {step}. "
                "Check the learning rate and the data."
            )
    if all(fp32[step] == mixed[step] for step in steps):
        return (
            "Both curves are identical, so both runs used the same precision. "
            "KeepStep turns off autocast and Keras policies. "
            "If your script picks data types itself, pick float32 when `run.force_fp32` is true."
        )
    return None


def _compare_windows(
    steps: list[int], fp32: ValuesByStep, mixed: ValuesByStep
) -> tuple[CurveWindow, ...]:
    """Cut ``steps`` into windows of about ``WINDOW``, and compare the curves' means in each."""
    count = max(1, len(steps) // WINDOW)  # windows share the remainder, so that none is short
    # The divisor has a floor, because near zero any difference would be large in relative terms.
    smallest_scale = FLOOR * fmean(abs(fp32[step]) for step in steps[:WINDOW])
    windows = []
    for index in range(count):
        span = steps[index * len(steps) // count : (index + 1) * len(steps) // count]
        fp32_mean = sum(fp32[step] for step in span) / len(span)
        mixed_mean = sum(mixed[step] for step in span) / len(span)
        if math.isfinite(mixed_mean):
            scale = max(abs(fp32_mean), smallest_scale) or 1.0
            difference = abs(mixed_mean - fp32_mean) / scale
            windows.append(CurveWindow(span[0], span[-1], fp32_mean, mixed_mean, difference))
        else:
            windows.append(CurveWindow(span[0], span[-1], fp32_mean, mixed=None, difference=None))
    return tuple(windows)


def percent(share: float | None) -> str:
    """Return 0.0123 as "1.23 %"."""
    return format_percent(share, decimals=2) or "NaN"
