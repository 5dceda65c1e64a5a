"""The study ``precision``: compare a metric's curve in mixed precision with that in fp32. PURE."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import fmean

from keepstep.common.formatting import format_percent
from keepstep.protocol.reasons import EventReason
from keepstep.studies.findings import Chart, Findings, Line, Table, format_figure, thin_out
from keepstep.studies.study import WINDOW, NoAnswerError, Spec, Study, Trial

QUESTION = "Is mixed precision safe?"
FLOOR = 0.1  # of the first mean: near zero, any difference would be large in relative terms
ROWS = 10
ValuesByStep = Mapping[int, float]


@dataclass(frozen=True)
class Window:
    """The means of both curves over some steps, and their relative difference. None: not finite."""

    first_step: int
    last_step: int
    fp32: float
    mixed: float | None
    difference: float | None


def plan_trials(study: Study) -> list[Spec]:
    return [study.plan_trial("fp32", fp32=True), study.plan_trial("mixed")]


def conclude(study: Study) -> Findings:
    metric = study.options.metric
    fp32, mixed = (_read_values(study.run(spec), metric) for spec in plan_trials(study))
    return compare_curves(fp32, mixed, study.options.tolerance, metric)


def _read_values(trial: Trial, metric: str) -> ValuesByStep:
    problem = (
        trial.failure
        or trial.find_event(EventReason.FP32_NOT_FORCED)
        or trial.find_event(EventReason.NO_MIXED_PRECISION)
    )
    trial.require_curve(metric)
    if problem:
        raise NoAnswerError(problem)
    return {point.step: math.nan if point.value is None else point.value for point in trial.curve}


def compare_curves(
    fp32: ValuesByStep, mixed: ValuesByStep, tolerance: float, metric: str = "loss"
) -> Findings:
    """Return whether the curves "agree" or "differ" at the steps that both have.

    ``tolerance``: the largest relative difference between the means of a window, such as 0.02.
    Raises NoAnswerError.
    """
    steps = sorted(fp32.keys() & mixed.keys())
    _require_comparable(steps, fp32, mixed)
    windows = _average_windows(steps, fp32, mixed)
    differing = [one for one in windows if one.difference is None or one.difference > tolerance]
    worst = max(windows, key=lambda window: window.difference or 0.0)
    limit = f"{100 * tolerance:g} %"
    message = (
        f"The curves agree within {limit} up to step {steps[-1]}. "
        f"The largest difference is {_percent(worst.difference)}."
    )
    if differing:
        non_finite = [step for step in steps if not math.isfinite(mixed[step])]
        message = (
            f"The curves part by more than {limit} at steps {differing[0].first_step} to "
            f"{differing[0].last_step}. {_advise(differing[-1], windows[-1], non_finite)}"
        )
    stride = math.ceil(len(windows) / ROWS)
    shown = {*windows[stride - 1 :: stride], windows[-1], worst, *differing[:1]}
    rows = [
        [
            f"{one.first_step}-{one.last_step}",
            f"{one.fp32:.4g}",
            format_figure(one.mixed, "{:.4g}".format),
            _percent(one.difference),
        ]
        for one in windows
        if one in shown
    ]
    lines = [
        Line("fp32", [(one.last_step, one.fp32) for one in thin_out(windows)]),
        Line("mixed", [(one.last_step, one.mixed) for one in thin_out(windows)]),
    ]
    return Findings(
        "differ" if differing else "agree",
        message,
        tables=[Table(f"Means of {metric}", ["steps", "fp32", "mixed", "difference"], rows)],
        charts=[Chart(metric, "step", metric, lines)],
        notes=[
            f"A difference is relative to the fp32 mean, or to {format_percent(FLOOR)} of its "
            "first mean if that is larger."
        ],
        data={
            "metric": metric,
            "tolerance": tolerance,
            "parts_at": differing[0].first_step if differing else None,
            "windows": [*map(asdict, windows)],
        },
    )


def _advise(last_differing: Window, last: Window, non_finite_steps: Sequence[int]) -> str:
    if non_finite_steps:
        return (
            f"The mixed run is NaN or infinite at step {non_finite_steps[0]}. "
            "Use bfloat16, or compute the loss in float32."
        )
    if last_differing is last:
        return (
            f"They end {_percent(last.difference)} apart. Keep the weights in float32. "
            "With float16, use a gradient scaler."
        )
    return (
        f"They agree again after step {last_differing.last_step}, so this may be harmless. "
        "Try another --seed."
    )


def _require_comparable(steps: list[int], fp32: ValuesByStep, mixed: ValuesByStep) -> None:
    if not steps:
        raise NoAnswerError(
            "The two runs reported this metric at different steps. Pass it to every `run.step`."
        )
    for step in steps:
        if not math.isfinite(fp32[step]):
            raise NoAnswerError(
                f"Even the fp32 run is NaN or infinite at step {step}. "
                "Check the learning rate and the data."
            )
    if all(fp32[step] == mixed[step] for step in steps):
        raise NoAnswerError(
            "Both curves are identical, so both runs used the same precision. "
            "KeepStep turns off autocast and Keras policies. "
            "If your script picks data types itself, pick float32 when `run.force_fp32` is true."
        )


def _average_windows(steps: list[int], fp32: ValuesByStep, mixed: ValuesByStep) -> list[Window]:
    count = max(1, len(steps) // WINDOW)  # windows share the remainder, so that none is short
    smallest_scale = FLOOR * fmean(abs(fp32[step]) for step in steps[:WINDOW])
    windows = []
    for index in range(count):
        span = steps[index * len(steps) // count : (index + 1) * len(steps) // count]
        fp32_mean = sum(fp32[step] for step in span) / len(span)
        mixed_mean = sum(mixed[step] for step in span) / len(span)
        difference = abs(mixed_mean - fp32_mean) / (max(abs(fp32_mean), smallest_scale) or 1.0)
        if math.isfinite(mixed_mean):
            windows.append(Window(span[0], span[-1], fp32_mean, mixed_mean, difference))
        else:
            windows.append(Window(span[0], span[-1], fp32_mean, mixed=None, difference=None))
    return windows


def _percent(share: float | None) -> str:
    return format_percent(share, decimals=2) or "NaN"
