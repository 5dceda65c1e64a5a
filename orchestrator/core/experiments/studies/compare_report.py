"""The figures, tables and charts of the study ``compare``. PURE."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from keepstep.common.formatting.units import format_money, format_number
from keepstep.schemas import Chart, Table
from orchestrator.core.experiments.findings import build_line, build_table, duration, share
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

POINTS = 200  # of a curve in the chart
ComparisonRow = dict[str, Any]


def collect_figures(
    job: ComparedJob, killed: TrialResult, run: RunEstimate, people: float | None
) -> ComparisonRow:
    """Return a job's entry in ``data``. ``people``: the cost of their work."""
    timings = [measure_timing(each) for each in job.runs]
    per_second = None if run.hourly is None else run.hourly / HOUR
    lost_cost = None if per_second is None else run.lost_s * per_second
    needed = [distance.steps for distance in job.distances if distance.has_reached]
    to_target = None
    if len(needed) == len(timings):
        to_target = MedianRange.of(
            [
                timed.seconds_for(steps) - timed.end_s
                for timed, steps in zip(timings, needed, strict=True)
            ]
        )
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
        "trials_at_target": len(needed),
        "steps_to_target": MedianRange.of(needed) if to_target else None,
        "seconds_to_target": to_target,
        "cost_to_target": to_target.times(per_second)
        if to_target and per_second is not None
        else None,
        "steps": run.steps,
        "seconds": run.seconds,
        "expected_failures": run.failures,
        "cost_of_nodes": run.cost.value - (lost_cost or 0.0) if run.cost else None,
        "cost_of_failures": lost_cost,
        "cost_of_people": people,
        "total_cost": run.cost.plus(people or 0.0) if run.cost else None,
    }


def build_tables(
    rows: Sequence[ComparisonRow], study: Study, currency: str | None
) -> tuple[Table, Table]:
    """Return the table of the trials, and that of the full run."""

    def cells(
        label: str, key: str, text: Callable[[Any], str | None], missing: str = "-"
    ) -> list[str | None]:
        return [
            label,
            *(missing if row[key] is None else _format_range(row[key], text) for row in rows),
        ]

    in_money = partial(format_money, currency=currency)
    measured: list[list[str | None]] = [
        cells("framework", "framework", str),
        cells("global batch", "global_batch", str, "unknown"),
        cells("time to the first step", "first_step_seconds", duration),
        cells("steps per second", "steps_per_second", format_number),
        cells("communication", "communication", share, "not measured"),
        [
            "recovery from a kill",
            *(
                "failed"
                if r["recovery_failed"]
                else duration(r["recovery_seconds"]) or "not measured"
                for r in rows
            ),
        ],
    ]
    if study.until is not None:
        measured.append(
            cells(
                f"steps to {describe_target(study)}",
                "steps_to_target",
                format_number,
                "not reached",
            )
        )
        measured.append(
            cells(f"time to {describe_target(study)}", "seconds_to_target", duration, "not reached")
        )
    projected = [
        cells("hardware", "hardware", str),
        cells("price per hour", "price_per_hour", in_money),
        cells("steps", "steps", format_number),
        cells("time", "seconds", duration),
        cells("expected failures", "expected_failures", _chance),
        *(
            cells(f"cost of {part}", f"cost_of_{part}", in_money)
            for part in ("nodes", "failures", "people")
        ),
        cells("total cost", "total_cost", in_money),
    ]
    columns = ["job", *(row["name"] for row in rows)]
    return build_table("Measured", columns, measured), build_table(
        "The full run", columns, projected
    )


def draw_curves(trials: dict[str, TrialResult], study: Study) -> list[Chart]:
    curves = {
        name: trial.curve[:: 1 + len(trial.curve) // POINTS]
        for name, trial in trials.items()
        if trial.curve
    }
    starts = {
        name: measure_timing(trials[name]).start_s - curve[0].at for name, curve in curves.items()
    }
    by_time = [
        build_line(name, ((starts[name] + point.at, point.value) for point in curve))
        for name, curve in curves.items()
    ]
    by_step = [
        build_line(name, ((point.step, point.value) for point in curve))
        for name, curve in curves.items()
    ]
    charts = []
    for x, lines in (("seconds since the start", by_time), ("step", by_step)) if curves else ():
        ends = [point[0] for each in lines for point in each["points"]]
        target = (
            []
            if study.until is None
            else [
                build_line(
                    "target", ((end, study.until) for end in (min(ends), max(ends))), guide=True
                )
            ]
        )
        charts.append(
            Chart(
                title=f"{study.metric} by {'step' if x == 'step' else 'time'}",
                x=x,
                y=study.metric,
                lines=[*lines, *target],
            )
        )
    return charts


def _chance(count: float) -> str:
    return format_number(count) if count >= 0.01 else "below 0.01"


def _format_range(value: Any, text: Callable[[Any], str | None]) -> str | None:
    return value.in_words(text) if isinstance(value, MedianRange) else text(value)
