"""The figures, tables and charts of the study ``compare``. PURE."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from keepstep.common.formatting.units import format_duration, format_number, format_percent
from keepstep.studies.equal_work import Candidate, Candidates
from keepstep.studies.findings import Chart, Line, MedianRange, Table, format_figure, thin_out
from keepstep.studies.full_run import RunEstimate
from keepstep.studies.study import HOUR, Options
from keepstep.studies.trial import Trial, mean_share


def collect_figures(job: Candidate, killed: Trial, run: RunEstimate) -> dict[str, Any]:
    """Return a job's figures, for the report's tables and its ``data``."""
    timings = [trial.measure_timing() for trial in job.trials]
    price_per_s = (run.hourly or 0.0) / HOUR
    steps_to_target = [distance.steps for distance in job.distances if distance.has_reached]
    seconds_to_target = None
    if len(steps_to_target) == len(timings):
        pairs = zip(timings, steps_to_target, strict=True)
        seconds_to_target = MedianRange.of(
            [timing.seconds_for(steps) - timing.end_s for timing, steps in pairs]
        )
    return {
        "name": job.name,
        "framework": job.spec["framework"],
        "nodes": job.spec["resources"]["nodes"],
        "hardware": run.hardware,
        "price_per_hour": run.hourly,
        "global_batch": job.batch,
        "first_step_seconds": MedianRange.of([timing.start_s for timing in timings]),
        "steps_per_second": MedianRange.of([1 / timing.step_s for timing in timings]),
        "communication": mean_share(timings, "communication"),
        "recovery_seconds": killed.kill and killed.kill["recovery_seconds"],
        "recovery_failed": killed.recovery_failed,
        "trials_at_target": len(steps_to_target),
        "steps_to_target": seconds_to_target and MedianRange.of(steps_to_target),
        "seconds_to_target": seconds_to_target,
        "cost_to_target": run.cost
        and seconds_to_target
        and seconds_to_target.scaled_by(price_per_s),
        "steps": run.steps,
        "seconds": run.seconds,
        "expected_failures": run.failures,
        "cost_of_nodes": run.cost and run.cost.value - run.lost_s * price_per_s,
        "cost_of_failures": run.cost and run.lost_s * price_per_s,
        "cost_of_people": job.labor_cost,
        "total_cost": run.cost and run.cost.scaled_by(1, plus=job.labor_cost or 0.0),
    }


def build_tables(
    rows: Sequence[dict[str, Any]], options: Options, format_money: Callable[[float], str]
) -> list[Table]:
    """Return the table of the trials, and that of the full run. Each job is one column."""

    def line(
        label: str, key: str, format_value: Callable[[Any], str], none: str = "-"
    ) -> list[str]:
        return [label, *(format_figure(row[key], format_value, none) for row in rows)]

    recoveries = (
        format_duration(row["recovery_seconds"])
        or ("failed" if row["recovery_failed"] else "not measured")
        for row in rows
    )
    measured = [
        line("framework", "framework", str),
        line("global batch", "global_batch", str, "unknown"),
        line("time to the first step", "first_step_seconds", format_duration),
        line("steps per second", "steps_per_second", format_number),
        line("communication", "communication", format_percent, "not measured"),
        ["recovery from a kill", *recoveries],
    ]
    if options.target:
        measured += [
            line(f"steps to {options.target}", "steps_to_target", format_number, "not reached"),
            line(f"time to {options.target}", "seconds_to_target", format_duration, "not reached"),
        ]
    projected = [
        line("hardware", "hardware", str),
        line("price per hour", "price_per_hour", format_money),
        line("steps", "steps", format_number),
        line("time", "seconds", format_duration),
        line("expected failures", "expected_failures", _format_failure_count),
        line("cost of nodes", "cost_of_nodes", format_money),
        line("cost of failures", "cost_of_failures", format_money),
        line("cost of people", "cost_of_people", format_money),
        line("total cost", "total_cost", format_money),
    ]
    columns = ["job", *(row["name"] for row in rows)]
    return [Table("Measured", columns, measured), Table("The full run", columns, projected)]


def _format_failure_count(count: float) -> str:
    return format_number(count) if count >= 0.01 else "below 0.01"


def draw_curves(jobs: Candidates, options: Options) -> list[Chart]:
    """Return the metric of each job's last trial by time and by step, if it has reported any."""
    by_time = []
    by_step = []
    for job in jobs.values():
        if curve := thin_out(job.trials[-1].curve):
            offset_s = job.trials[-1].measure_timing().start_s - curve[0].at
            by_time.append(Line(job.name, [(offset_s + point.at, point.value) for point in curve]))
            by_step.append(Line(job.name, [(point.step, point.value) for point in curve]))
    charts = []
    for name, x, lines in (("time", "seconds since the start", by_time), ("step", "step", by_step)):
        xs = [point[0] for line in lines for point in line.points]
        if xs and options.target:
            lines.append(Line("target", [(min(xs), options.until), (max(xs), options.until)], True))
        if xs:
            charts.append(Chart(f"{options.metric} by {name}", x, options.metric, lines))
    return charts
