"""The study ``scaling``: how much faster a job gets with more nodes, and what that costs. PURE.

Speed-up is the throughput divided by that of the smallest size. Efficiency is the speed-up divided
by the ratio of the nodes.

A size is a number of nodes, and each size gets several trials, which are short runs of the job. The
full run is the real training, as projected from them. ``context.run(name)`` returns a trial's
result, or raises TrialNeededError so that the trial is started and the study is evaluated again
later.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from keepstep.common.formatting.units import format_money, format_number
from keepstep.schemas import Chart, Findings, Line, Table
from orchestrator.core.experiments.findings import (
    build_findings,
    build_line,
    build_table,
    format_seconds,
    format_share,
)
from orchestrator.core.experiments.studies.full_run import (
    METHOD,
    NO_LENGTH,
    RunEstimate,
    describe_range,
    estimate_run,
)
from orchestrator.core.experiments.trials import (
    MedianRange,
    StudyContext,
    TrialResult,
    TrialTiming,
    UnusableTrialError,
    flatten_row,
    known_mean,
    measure_timing,
    total_steps,
    trial_spec,
)
from orchestrator.core.model.periods import HOUR
from orchestrator.core.model.resources import format_quantity
from orchestrator.core.spec.changes import with_changes
from orchestrator.core.spec.experiments import Study
from orchestrator.core.spec.job_spec import JobSpec

GOOD_EFFICIENCY = 0.7  # a larger size must reach this to be recommended
POOR_EFFICIENCY = 0.5  # below this, the report names the cause
CAUSES = {
    "communication": "Use a faster network or a larger batch per rank, or accumulate gradients",
    "data": (
        "The nodes share too slow a source: copy the data to local disks, "
        "or load it with more workers"
    ),
    "checkpoint": "Save less often",
    "compute": (
        "The ranks compute more slowly than expected. "
        "They may share cores, or their batches are too small to fill a GPU"
    ),
}


@dataclass(frozen=True)
class ScalingPoint:
    """The trials with one number of nodes.

    ``batch``: samples per step; without that, a number in proportion to them.
    """

    nodes: int
    timings: Sequence[TrialTiming]
    batch: float

    @property
    def throughput(self) -> MedianRange:
        return MedianRange.of([self.batch / each.step_s for each in self.timings])

    def node_seconds_per_sample(self, name: str) -> float:
        """Return the node seconds per sample of the part ``name`` of a ``MeanStep``."""
        part_s = float(median(getattr(timing.parts, name) for timing in self.timings))
        return part_s * self.nodes / self.batch


def plan_trials(spec: JobSpec, study: Study) -> dict[str, JobSpec]:
    """Return the specs of the trials for each number of nodes, by name.

    The sizes take turns, so that a busy hour does not hit only one.
    """
    names = (
        (f"{nodes}nodes{repeat}", nodes)
        for repeat in range(1, study.repeats + 1)
        for nodes in study.nodes
    )
    return {
        name: with_changes(trial_spec(spec, study, name), {"resources.nodes": nodes})
        for name, nodes in names
    }


def conclude_study(context: StudyContext) -> Findings:
    """Compare the job's speed and cost at each size, and return the report.

    Raises TrialNeededError while a trial is missing, and UnusableTrialError if there is no answer.
    """
    trials_by_nodes, failures = _run_trials(context)
    # The global batch of each size: the samples of one step over all ranks. None if it is unknown.
    batches = [results[0].facts.global_batch for results in trials_by_nodes.values()]
    are_batches_known = all(batches)
    batch_grows, batch_text = _detect_batch_growth(batches, context.study)
    sizes = []
    for (nodes, results), batch in zip(trials_by_nodes.items(), batches, strict=True):
        # If any batch is unknown, use stand-ins for all. Only the ratio between the sizes matters.
        if not batch or not are_batches_known:
            batch = nodes if batch_grows else 1
        sizes.append(ScalingPoint(nodes, [measure_timing(trial) for trial in results], batch))
    smallest = sizes[0]
    steps = total_steps(context.spec, context.study, trials_by_nodes[smallest.nodes][0].first_step)
    runs: dict[int, RunEstimate] = {}
    if steps is not None:
        runs = _estimate_runs(context, trials_by_nodes, sizes, steps, batch_grows)
    rows = [_build_row(size, smallest, runs.get(size.nodes), are_batches_known) for size in sizes]
    recommended = _recommend_size(rows)
    unit = "samples/s"
    if not are_batches_known:
        unit = "steps/s x nodes" if batch_grows else "steps/s"
    # The first sentence about the batch goes into the message, and the rest into the notes.
    batch_fact, _, batch_risk = batch_text.partition(". ")
    sentences = [
        _write_advice(recommended, rows[0], context.cluster.currency),
        *_note_poor_efficiency(rows),
        batch_fact.rstrip(".") + ".",
        *failures,
    ]
    method = _describe_method(context, steps, context.spec.resources.nodes, batch_grows)
    notes = [batch_risk, *failures, *method, _note_missing_prices(rows)]
    scales = not failures and all(row["efficiency"] >= POOR_EFFICIENCY for row in rows)
    return build_findings(
        "scales" if scales else "limited",
        " ".join(sentences),
        tables=[_build_size_table(rows, recommended, unit, context.cluster.currency)],
        charts=_draw_charts(rows, context.cluster.currency),
        notes=[note for note in notes if note],
        data={
            "recommended_nodes": recommended["nodes"],
            "batch": "grows" if batch_grows else "fixed",
            "throughput_unit": unit,
            "sizes": rows,
        },
    )


def _estimate_runs(
    context: StudyContext,
    trials_by_nodes: Mapping[int, Sequence[TrialResult]],
    sizes: Sequence[ScalingPoint],
    steps: int,
    batch_grows: bool,
) -> dict[int, RunEstimate]:
    """Project the full run for each number of nodes.

    To be comparable, all sizes train on the same number of samples: as many as the job would see in
    ``steps`` steps on the number of nodes in its spec.
    """
    spec_nodes = context.spec.resources.nodes
    # No trial may have run at that size, so scale the batch of the nearest one.
    nearest = min(sizes, key=lambda size: abs(size.nodes - spec_nodes))
    samples = steps * nearest.batch * (spec_nodes / nearest.nodes if batch_grows else 1)
    runs = {}
    for size in sizes:
        results = trials_by_nodes[size.nodes]
        steps_per_trial = [samples / size.batch] * len(results)
        runs[size.nodes] = estimate_run(context.spec, results, steps_per_trial, context.cluster)
    return runs


def _recommend_size(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the row of the largest size that is efficient and clearly faster, or the smallest."""
    recommended, *larger = rows
    for row in larger:
        is_clearly_faster = row["throughput_low"] > recommended["throughput_high"]
        if row["efficiency"] >= GOOD_EFFICIENCY and is_clearly_faster:
            recommended = row
    return recommended


def _run_trials(context: StudyContext) -> tuple[dict[int, list[TrialResult]], list[str]]:
    """Return the results of the trials by size, and a message for each size that has failed.

    A size that fails once, for example for lack of memory, does not run again, but keeps its
    earlier results. Raises UnusableTrialError if fewer than two sizes are left to compare.
    """
    by_nodes = dict[int, list[TrialResult]]()
    failed = dict[int, str]()
    for name, spec in context.planned.items():
        nodes = spec.resources.nodes
        if nodes not in failed:
            try:
                trial = context.run(name)
                measure_timing(trial)  # raises if the trial has not measured its speed
                by_nodes.setdefault(nodes, []).append(trial)
            except UnusableTrialError as error:
                failed[nodes] = f"With {format_quantity(nodes, 'node')}: {error}"
        sizes_without_result = failed.keys() - by_nodes.keys()
        if len(set(context.study.nodes) - sizes_without_result) < 2:  # nothing is left to compare
            raise UnusableTrialError(next(iter(failed.values())))
    return dict(sorted(by_nodes.items())), [*failed.values()]


def _detect_batch_growth(batches: Sequence[int | None], study: Study) -> tuple[bool, str]:
    """Return whether the global batch grows with the nodes, and a text on how we know.

    ``batches``: the global batch of each size, the smallest first; None where it is unknown.
    """
    risk = "A larger batch may need another learning rate, and more samples for the same result."
    if all(batches) and len(set(batches)) == 1:
        return False, f"The global batch stayed fixed at {batches[0]:,} samples."
    if all(batches):
        return (
            True,
            (
                f"The global batch grew with the nodes, from {batches[0]:,} to {batches[-1]:,} "
                f"samples. {risk}"
            ),
        )
    if study.batch == "grows":
        return True, f"You said that the global batch grows. {risk}"
    if study.batch is not None:
        return False, "You said that the global batch is fixed."
    return (
        True,
        (
            "KeepStep cannot see the global batch, and assumes that it grows with the nodes (or "
            f"else use --batch fixed). {risk}"
        ),
    )


def _build_row(
    size: ScalingPoint, base: ScalingPoint, run: RunEstimate | None, is_batch_known: bool
) -> dict[str, Any]:
    """Return the figures of one size, relative to the smallest size ``base``.

    ``run``: its projected full run; None if the length of that is unknown.
    """
    throughput = size.throughput
    speedup = throughput.scaled_by(1 / base.throughput.value)
    efficiency = speedup.scaled_by(base.nodes / size.nodes)
    ranges = {"throughput": throughput, "speedup": speedup, "efficiency": efficiency}
    return flatten_row(
        {
            "nodes": size.nodes,
            "global_batch": round(size.batch) if is_batch_known else None,
            "steps": run and run.steps,
            "seconds": run and run.seconds,
            "cost": run and run.cost,
            "step_seconds": median(timing.step_s for timing in size.timings),
            "start_seconds": median(timing.start_s for timing in size.timings),
            "communication": known_mean([timing.communication for timing in size.timings]),
            "data_wait": known_mean([timing.data_wait for timing in size.timings]),
            "cause": _find_cause(size, base) if efficiency.value < POOR_EFFICIENCY else None,
            **ranges,
        }
    )


def _find_cause(size: ScalingPoint, base: ScalingPoint) -> str:
    """Return the part of a step whose time per sample has grown most since the size ``base``.

    It is "unknown" if that seems to be computing, but may be a wait that KeepStep cannot measure.
    """
    field_by_cause = {
        "communication": "communication",
        "data": "data_wait",
        "checkpoint": "checkpoint",
        "compute": "compute",
    }
    cause = max(
        field_by_cause,
        key=lambda name: (
            size.node_seconds_per_sample(field_by_cause[name])
            - base.node_seconds_per_sample(field_by_cause[name])
        ),
    )
    # Computing is what remains of a step after the measured waits. So it includes any wait that was
    # not measured (None).
    has_hidden_waits = any(None in (one.communication, one.data_wait) for one in size.timings)
    return "unknown" if cause == "compute" and has_hidden_waits else cause


def _write_advice(row: dict[str, Any], base: dict[str, Any], currency: str | None) -> str:
    """Recommend the size in ``row``, and compare it with the smallest size ``base``."""
    price = "" if row["cost"] is None else f" and costs {format_money(row['cost'], currency)}"
    full_run = (
        ""
        if row["seconds"] is None
        else f": the full run takes {format_seconds(row['seconds'])}{price}"
    )
    text = f"Use {format_quantity(row['nodes'], 'node')}{full_run}."
    if row is base:
        return (
            f"{text} No larger size is clearly faster "
            f"at an efficiency of {format_share(GOOD_EFFICIENCY)} or more."
        )
    text += f" It trains {format_number(row['speedup'])} times as fast as {base['nodes']}"
    return f"{text}, at an efficiency of {format_share(row['efficiency'])}."


def _note_poor_efficiency(rows: Sequence[dict[str, Any]]) -> list[str]:
    """Return a list with the note on the smallest size that scales poorly; empty if none does."""
    row = next((row for row in rows if row["cause"]), None)
    if row is None:
        return []
    text = f"With {row['nodes']} nodes, the efficiency falls to {format_share(row['efficiency'])}."
    if row["cause"] == "unknown":
        hidden = "data" if row["data_wait"] is None else "other ranks"
        return [
            (
                f"{text} KeepStep cannot see how long this script waits for {hidden}. "
                "`keepstep usage JOB` of a trial says how to change that."
            )
        ]
    step_share = {"communication": row["communication"], "data": row["data_wait"]}.get(row["cause"])
    extent = f", which takes {format_share(step_share)} of each step" if step_share else ""
    return [f"{text} The cause is {row['cause']}{extent}. {CAUSES[row['cause']]}."]


def _describe_method(
    context: StudyContext, steps: int | None, spec_nodes: int, batch_grows: bool
) -> list[str]:
    """Return the notes on how the figures came about. ``steps``: of the full run, if known."""
    detail = ""
    if batch_grows:
        detail = f" on {format_quantity(spec_nodes, 'node')}. Other sizes train on as many samples"
    full_run = (
        [NO_LENGTH]
        if steps is None
        else [f"The full run is {steps:,} steps{detail}.", METHOD, context.cluster.note]
    )
    return [
        (
            f"Each trial ran for up to {context.study.steps:,} steps. "
            f"{describe_range(context.study.repeats)}"
        ),
        *full_run,
        (
            "KeepStep recommends the largest size that is clearly faster, "
            f"at an efficiency of {format_share(GOOD_EFFICIENCY)} or more."
        ),
    ]


def _note_missing_prices(rows: Sequence[dict[str, Any]]) -> str:
    """Return a note if a size has a projected time but no cost; else an empty text."""
    if any(row["seconds"] and row["cost"] is None for row in rows):
        return "The server has no price for these nodes, so costs are missing."
    return ""


def _build_size_table(
    rows: Sequence[dict[str, Any]], recommended: dict[str, Any], unit: str, currency: str | None
) -> Table:
    """Build the table with one line per size. ``unit``: of the throughput."""

    def format_range(
        row: dict[str, Any], name: str, format_value: Callable[[float], str | None]
    ) -> str | None:
        if row[name] is None:
            return None
        figure = MedianRange(row[name], row[f"{name}_low"], row[f"{name}_high"])
        return figure.in_words(format_value)

    cells = [
        [
            f"{row['nodes']} (recommended)" if row is recommended else str(row["nodes"]),
            format_range(row, "throughput", format_number),
            format_range(row, "speedup", format_number),
            format_range(row, "efficiency", format_share),
            format_range(row, "seconds", format_seconds),
            format_range(row, "cost", lambda amount: format_money(amount, currency)),
            row["cause"],
        ]
        for row in rows
    ]
    return build_table(
        "Sizes",
        ["nodes", unit, "speed-up", "efficiency", "time to finish", "cost", "limited by"],
        cells,
    )


def _draw_charts(rows: Sequence[dict[str, Any]], currency: str | None) -> list[Chart]:
    """Return charts by the number of nodes: the speed-up, and time and cost if they are known."""

    def build_range_line(label: str, name: str, factor: float = 1.0) -> Line:
        """Return the figure ``name`` of each size, with its lowest and highest value."""
        keys = (name, f"{name}_low", f"{name}_high")
        points = [(row["nodes"], *(factor * row[key] for key in keys)) for row in rows]
        return Line(name=label, points=points, guide=False)

    smallest = rows[0]
    ideal_points = [(row["nodes"], row["nodes"] / smallest["nodes"]) for row in rows]
    ideal = build_line("ideal", ideal_points, guide=True)
    speedup = build_range_line("measured", "speedup")
    charts = [Chart(title="Speed-up", x="nodes", y="speed-up", lines=[speedup, ideal])]
    if smallest["seconds"] is None:
        return charts
    unit, unit_s = ("hours", HOUR) if smallest["seconds"] >= 2 * HOUR else ("minutes", 60.0)
    times = build_range_line("projected", "seconds", factor=1 / unit_s)
    charts.append(Chart(title="Time to finish", x="nodes", y=unit, lines=[times]))
    if not _note_missing_prices(rows):
        costs = build_range_line("projected", "cost")
        charts.append(
            Chart(title="Cost of the full run", x="nodes", y=currency or "", lines=[costs])
        )
    return charts
