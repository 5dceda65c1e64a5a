"""The figures, tables and charts of the study ``compare``. PURE.

A trial is a short run of a compared job, and ``job.runs`` are its trials. The target is
``study.until``, a value of the metric to reach. The full run is the real training, as projected
from the trials.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from keepstep.common.formatting.units import format_money, format_number
from keepstep.schemas import Chart, Line, Table
from orchestrator.core.experiments.findings import (
    build_line,
    build_table,
    format_seconds,
    format_share,
)
from orchestrator.core.experiments.studies.equal_work import ComparedJob, describe_target
from orchestrator.core.experiments.studies.full_run import RunEstimate
from orchestrator.core.experiments.trials import (
    MedianRange,
    TrialResult,
    known_mean,
    measure_timing,
)
from orchestrator.core.model.periods import HOUR
from orchestrator.core.spec.experiments import Study

MAX_CURVE_POINTS = 200  # of a curve in the chart
ComparisonRow = dict[str, Any]


def collect_figures(
    job: ComparedJob, killed: TrialResult, run: RunEstimate, labor_cost: float | None
) -> ComparisonRow:
    """Return a job's figures, for the report's tables and its ``data``.

    ``killed``: the trial that was killed to measure the recovery. ``run``: the projected full run.
    ``labor_cost``: the wages for the hours that people spend on this job, if those are given.
    """
    timings = [measure_timing(each) for each in job.runs]
    price_per_s = None if run.hourly is None else run.hourly / HOUR
    lost_cost = None if price_per_s is None else run.lost_s * price_per_s
    # ``job.distances`` says for each trial whether it has reached the target, and in how many
    # steps. It is empty if the study has no target.
    steps_to_target = [distance.steps for distance in job.distances if distance.has_reached]
    seconds_to_target = None
    cost_to_target = None
    if len(steps_to_target) == len(timings):  # every trial has reached the target
        # The time to the target leaves out ``end_s``, which a run needs after its last step.
        seconds_to_target = MedianRange.of(
            [
                timed.seconds_for(steps) - timed.end_s
                for timed, steps in zip(timings, steps_to_target, strict=True)
            ]
        )
        if price_per_s is not None:
            cost_to_target = seconds_to_target.scaled_by(price_per_s)
    return {
        "name": job.name,
        "framework": job.spec.framework,
        "nodes": job.spec.resources.nodes,
        "hardware": run.hardware,
        "price_per_hour": run.hourly,
        "global_batch": job.batch,
        "first_step_seconds": MedianRange.of([each.start_s for each in timings]),
        "steps_per_second": MedianRange.of([1 / each.step_s for each in timings]),
        "communication": known_mean([each.communication for each in timings]),
        "recovery_seconds": killed.recovery_s,
        "recovery_failed": killed.recovery_failed,
        "trials_at_target": len(steps_to_target),
        "steps_to_target": MedianRange.of(steps_to_target) if seconds_to_target else None,
        "seconds_to_target": seconds_to_target,
        "cost_to_target": cost_to_target,
        "steps": run.steps,
        "seconds": run.seconds,
        "expected_failures": run.failures,
        # ``run.cost`` includes the cost of failures, which has its own figure.
        "cost_of_nodes": run.cost.value - (lost_cost or 0.0) if run.cost else None,
        "cost_of_failures": lost_cost,
        "cost_of_people": labor_cost,
        "total_cost": run.cost.plus(labor_cost or 0.0) if run.cost else None,
    }


def build_tables(
    rows: Sequence[ComparisonRow], study: Study, currency: str | None
) -> tuple[Table, Table]:
    """Return the table of the trials, and that of the full run. Each job is one column."""

    def table_row(
        label: str, key: str, format_value: Callable[[Any], str | None], missing: str = "-"
    ) -> list[str | None]:
        """Return the label, followed by the figure ``key`` of each job."""
        values = [row[key] for row in rows]
        cells = [missing if one is None else _format_range(one, format_value) for one in values]
        return [label, *cells]

    in_money = partial(format_money, currency=currency)
    measured: list[list[str | None]] = [
        table_row("framework", "framework", str),
        table_row("global batch", "global_batch", str, missing="unknown"),
        table_row("time to the first step", "first_step_seconds", format_seconds),
        table_row("steps per second", "steps_per_second", format_number),
        table_row("communication", "communication", format_share, missing="not measured"),
        ["recovery from a kill", *map(_format_recovery, rows)],
    ]
    if study.until is not None:
        target = describe_target(study)
        measured += [
            table_row(f"steps to {target}", "steps_to_target", format_number, "not reached"),
            table_row(f"time to {target}", "seconds_to_target", format_seconds, "not reached"),
        ]
    projected = [
        table_row("hardware", "hardware", str),
        table_row("price per hour", "price_per_hour", in_money),
        table_row("steps", "steps", format_number),
        table_row("time", "seconds", format_seconds),
        table_row("expected failures", "expected_failures", _format_failure_count),
        table_row("cost of nodes", "cost_of_nodes", in_money),
        table_row("cost of failures", "cost_of_failures", in_money),
        table_row("cost of people", "cost_of_people", in_money),
        table_row("total cost", "total_cost", in_money),
    ]
    columns = ["job", *(row["name"] for row in rows)]
    measured_table = build_table("Measured", columns, measured)
    projected_table = build_table("The full run", columns, projected)
    return measured_table, projected_table


def _format_recovery(row: ComparisonRow) -> str:
    if row["recovery_failed"]:
        return "failed"
    return format_seconds(row["recovery_seconds"]) or "not measured"


def draw_curves(trials: dict[str, TrialResult], study: Study) -> list[Chart]:
    """Return two charts of the study's metric, by time and by step. ``trials``: by job name."""
    by_time = []
    by_step = []
    for name, trial in trials.items():
        if not trial.curve:
            continue
        stride = 1 + len(trial.curve) // MAX_CURVE_POINTS
        curve = trial.curve[::stride]
        # Shift the clock, so that the first point lies at the time that the trial took to start.
        offset_s = measure_timing(trial).start_s - curve[0].at
        by_time.append(build_line(name, ((offset_s + point.at, point.value) for point in curve)))
        by_step.append(build_line(name, ((point.step, point.value) for point in curve)))
    if not by_step:
        return []
    return [
        _build_chart(f"{study.metric} by time", "seconds since the start", by_time, study),
        _build_chart(f"{study.metric} by step", "step", by_step, study),
    ]


def _build_chart(title: str, x_label: str, lines: list[Line], study: Study) -> Chart:
    """Build a chart of the study's metric, with a level line at its target, if it has one."""
    if study.until is not None:
        x_values = [x for line in lines for x, *_ in line["points"]]
        ends = [(min(x_values), study.until), (max(x_values), study.until)]
        lines = [*lines, build_line("target", ends, guide=True)]
    return Chart(title=title, x=x_label, y=study.metric, lines=lines)


def _format_failure_count(count: float) -> str:
    return format_number(count) if count >= 0.01 else "below 0.01"


def _format_range(value: Any, format_value: Callable[[Any], str | None]) -> str | None:
    return value.in_words(format_value) if isinstance(value, MedianRange) else format_value(value)
