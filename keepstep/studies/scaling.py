"""The study ``scaling``: how much faster a job gets with more nodes, and what that costs. PURE.

Speed-up is the throughput divided by that of the smallest size. Efficiency is the speed-up divided
by the ratio of the nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from statistics import median
from typing import Any

from keepstep.client.errors import BadInput
from keepstep.common.formatting import (
    format_duration,
    format_money,
    format_number,
    format_percent,
    format_quantity,
)
from keepstep.studies.findings import (
    Chart,
    Findings,
    Line,
    MedianRange,
    Table,
    flatten_ranges,
    format_figure,
)
from keepstep.studies.full_run import NO_LENGTH, RunEstimate, describe_method, estimate_run
from keepstep.studies.study import (
    HOUR,
    PARTS,
    NoAnswerError,
    Spec,
    Study,
    Timing,
    Trial,
    change_sections,
    mean_share,
)

QUESTION = "How many nodes pay off?"
GOOD_EFFICIENCY = 0.7  # a larger size must reach this to be recommended
POOR_EFFICIENCY = 0.5  # below this, the report names the cause
REMEDY_BY_CAUSE = {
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
BATCH_RISK = "A larger batch may need another learning rate, and more samples for the same result."
Row = dict[str, Any]


@dataclass(frozen=True)
class Size:
    """The trials with one number of nodes. ``batch``: samples per step, or a multiple of them."""

    nodes: int
    trials: Sequence[Trial]
    batch: float

    @cached_property
    def timings(self) -> list[Timing]:
        return [trial.measure_timing() for trial in self.trials]

    @property
    def throughput(self) -> MedianRange:
        return MedianRange.of([self.batch / timing.step_s for timing in self.timings])

    def node_seconds_per_sample(self, part: str) -> float:
        part_s = median((timing.shares[part] or 0.0) * timing.step_s for timing in self.timings)
        return part_s * self.nodes / self.batch


def plan_trials(study: Study) -> list[Spec]:
    """The sizes take turns, so that a busy hour does not hit only one. Raises BadInput."""
    sizes = sorted(set(study.options.nodes))
    if not 2 <= len(sizes) <= 8:
        raise BadInput("needs 2 to 8 different numbers, such as 1,2,4", field="--nodes")
    if study.options.batch not in (None, "fixed", "grows"):
        raise BadInput(f"{study.options.batch!r} must be fixed or grows", field="--batch")
    return [
        change_sections(study.plan_trial(f"{nodes}nodes{repeat + 1}"), resources={"nodes": nodes})
        for repeat in range(study.options.repeats)
        for nodes in sizes
    ]


def conclude(study: Study) -> Findings:
    trials_by_nodes, failures = _run_trials(study)
    batches = [trials[0].facts.global_batch or 0 for trials in trials_by_nodes.values()]
    batch_grows, batch_fact = _detect_batch_growth(batches, study.options.batch)
    is_batch_known = all(batches)
    unit = "samples/s"
    if not is_batch_known:  # only the ratio between the sizes matters
        batches = [nodes if batch_grows else 1 for nodes in trials_by_nodes]
        unit = "steps/s x nodes" if batch_grows else "steps/s"
    sizes = [*map(Size, trials_by_nodes, trials_by_nodes.values(), batches)]
    steps = study.count_total_steps(sizes[0].trials[0].first_step)
    runs = _estimate_runs(study, sizes, steps, batch_grows) if steps else {}
    rows = [_build_row(size, sizes[0], runs.get(size.nodes), is_batch_known) for size in sizes]
    best = _recommend_size(rows)
    currency = sizes[0].trials[0].ledger["currency"]
    poor = [row for row in rows if row["cause"]]
    advice = [_write_advice(best, rows[0], currency), *map(_explain_poor_efficiency, poor[:1])]
    return Findings(
        "limited" if failures or poor else "scales",
        " ".join([*advice, batch_fact, *failures]),
        tables=[_build_table(rows, best, unit, currency)],
        charts=_draw_charts(rows, currency),
        notes=_write_notes(study, rows, steps, batch_grows),
        data={
            "recommended_nodes": best["nodes"],
            "batch": "grows" if batch_grows else "fixed",
            "throughput_unit": unit,
            "sizes": [*map(flatten_ranges, rows)],
        },
    )


def _run_trials(study: Study) -> tuple[dict[int, list[Trial]], list[str]]:
    """Return the trials by size, and a message for each size that has failed.

    A size that fails once does not run again, but keeps its earlier trials.
    """
    by_nodes: dict[int, list[Trial]] = {}
    failures: dict[int, str] = {}
    for spec in plan_trials(study):
        nodes = spec["resources"]["nodes"]
        if nodes in failures:
            continue
        trial = study.run(spec)
        try:
            trial.measure_timing()
            by_nodes.setdefault(nodes, []).append(trial)
        except NoAnswerError as error:
            failures[nodes] = f"With {format_quantity(nodes, 'node')}: {error}"
        if len(set(study.options.nodes) - (failures.keys() - by_nodes.keys())) < 2:
            raise NoAnswerError(next(iter(failures.values())))
    return by_nodes, [*failures.values()]


def _detect_batch_growth(batches: Sequence[int], said: str | None) -> tuple[bool, str]:
    """Return whether the global batch grows with the nodes, and how we know. 0 is unknown."""
    if all(batches) and len(set(batches)) == 1:
        return False, f"The global batch stayed fixed at {batches[0]:,} samples."
    if all(batches):
        return True, (
            f"The global batch grew with the nodes, from {batches[0]:,} to {batches[-1]:,} samples."
        )
    if said:
        grows = said == "grows"
        return grows, f"You said that the global batch {'grows' if grows else 'is fixed'}."
    return True, (
        "KeepStep cannot see the global batch, and assumes that it grows with the nodes "
        "(or else use --batch fixed)."
    )


def _estimate_runs(
    study: Study, sizes: Sequence[Size], steps: int, batch_grows: bool
) -> dict[int, RunEstimate]:
    """Project each size's full run, on the samples of ``steps`` steps at the job's own size."""
    own_nodes = study.spec["resources"]["nodes"]
    # No trial may have run at that size, so scale the batch of the nearest one.
    nearest = min(sizes, key=lambda size: abs(size.nodes - own_nodes))
    samples = steps * nearest.batch * (own_nodes / nearest.nodes if batch_grows else 1)
    return {
        size.nodes: estimate_run(
            study.spec, size.trials, [samples / size.batch] * len(size.trials), study.reliability
        )
        for size in sizes
    }


def _build_row(size: Size, base: Size, run: RunEstimate | None, is_batch_known: bool) -> Row:
    speedup = size.throughput.scaled_by(1 / base.throughput.value)
    efficiency = speedup.scaled_by(base.nodes / size.nodes)
    return {
        "nodes": size.nodes,
        "global_batch": size.batch if is_batch_known else None,
        "steps": run and run.steps,
        "seconds": run and run.seconds,
        "cost": run and run.cost,
        "step_seconds": median(timing.step_s for timing in size.timings),
        "start_seconds": median(timing.start_s for timing in size.timings),
        "communication": mean_share(size.timings, "communication"),
        "data_wait": mean_share(size.timings, "data_wait"),
        "cause": _find_cause(size, base) if efficiency.value < POOR_EFFICIENCY else None,
        "throughput": size.throughput,
        "speedup": speedup,
        "efficiency": efficiency,
    }


def _find_cause(size: Size, base: Size) -> str:
    """Return the part of a step whose time per sample has grown most since the size ``base``."""
    part = max(
        PARTS,
        key=lambda part: size.node_seconds_per_sample(part) - base.node_seconds_per_sample(part),
    )
    # Computing is what remains of a step, so it includes any wait that was not measured.
    if part == "compute" and any(None in timing.shares.values() for timing in size.timings):
        return "unknown"
    return part.removesuffix("_wait")


def _recommend_size(rows: Sequence[Row]) -> Row:
    """Return the largest size that is efficient and clearly faster, or else the smallest."""
    best, *larger = rows
    for row in larger:
        is_clearly_faster = row["throughput"].low > best["throughput"].high
        if row["efficiency"].value >= GOOD_EFFICIENCY and is_clearly_faster:
            best = row
    return best


def _write_advice(row: Row, base: Row, currency: str | None) -> str:
    text = f"Use {format_quantity(row['nodes'], 'node')}"
    if row["seconds"]:
        text += f": the full run takes {format_duration(row['seconds'].value)}"
    if row["cost"]:
        text += f" and costs {format_money(row['cost'].value, currency)}"
    if row is base:
        return (
            f"{text}. No larger size is clearly faster "
            f"at an efficiency of {format_percent(GOOD_EFFICIENCY)} or more."
        )
    return (
        f"{text}. It trains {format_number(row['speedup'].value)} times as fast as "
        f"{base['nodes']}, at an efficiency of {format_percent(row['efficiency'].value)}."
    )


def _explain_poor_efficiency(row: Row) -> str:
    efficiency = format_percent(row["efficiency"].value)
    text = f"With {row['nodes']} nodes, the efficiency falls to {efficiency}."
    if row["cause"] == "unknown":
        hidden = "data" if row["data_wait"] is None else "other ranks"
        return (
            f"{text} KeepStep cannot see how long this script waits for {hidden}. "
            "`keepstep usage JOB` of a trial says how to change that."
        )
    share = {"communication": row["communication"], "data": row["data_wait"]}.get(row["cause"])
    extent = f", which takes {format_percent(share)} of each step" if share else ""
    return f"{text} The cause is {row['cause']}{extent}. {REMEDY_BY_CAUSE[row['cause']]}."


def _write_notes(
    study: Study, rows: Sequence[Row], steps: int | None, batch_grows: bool
) -> list[str]:
    notes = [
        f"Each trial ran for up to {study.options.steps:,} steps. KeepStep recommends the largest "
        f"size that is clearly faster, at an efficiency of {format_percent(GOOD_EFFICIENCY)} or "
        "more.",
        *([BATCH_RISK] if batch_grows else []),
    ]
    if steps is None:
        return [*notes, NO_LENGTH]
    nodes = format_quantity(study.spec["resources"]["nodes"], "node")
    notes.append(f"All sizes train on as many samples as {steps:,} steps on {nodes}.")
    if not all(row["cost"] for row in rows):
        notes.append("The server has no price for these nodes, so costs are missing.")
    return [*notes, *describe_method(study)]


def _build_table(rows: Sequence[Row], best: Row, unit: str, currency: str | None) -> Table:
    columns = ["nodes", unit, "speed-up", "efficiency", "time to finish", "cost", "limited by"]
    cells = [
        [
            f"{row['nodes']} (recommended)" if row is best else str(row["nodes"]),
            format_figure(row["throughput"], format_number),
            format_figure(row["speedup"], format_number),
            format_figure(row["efficiency"], format_percent),
            format_figure(row["seconds"], format_duration),
            format_figure(row["cost"], partial(format_money, currency=currency)),
            row["cause"] or "-",
        ]
        for row in rows
    ]
    return Table("Sizes", columns, cells)


def _draw_charts(rows: Sequence[Row], currency: str | None) -> list[Chart]:
    def draw_line(label: str, figure: str, factor: float = 1.0) -> Line:
        return Line(label, [(row["nodes"], *row[figure].scaled_by(factor)) for row in rows])

    ideal = Line("ideal", [(row["nodes"], row["nodes"] / rows[0]["nodes"]) for row in rows], True)
    charts = [Chart("Speed-up", "nodes", "speed-up", [draw_line("measured", "speedup"), ideal])]
    if rows[0]["seconds"]:
        unit, unit_s = ("hours", HOUR) if rows[0]["seconds"].value >= 2 * HOUR else ("minutes", 60)
        times = draw_line("projected", "seconds", 1 / unit_s)
        charts.append(Chart("Time to finish", "nodes", unit, [times]))
    if all(row["cost"] for row in rows):
        costs = draw_line("projected", "cost")
        charts.append(Chart("Cost of the full run", "nodes", currency or "", [costs]))
    return charts
