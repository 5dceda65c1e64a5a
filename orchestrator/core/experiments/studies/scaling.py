"""The study ``scaling``: how much faster a job gets with more nodes, and what that costs. PURE.

Speed-up is the throughput divided by that of the smallest size. Efficiency is the speed-up divided
by the ratio of the nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from keepstep.common.formatting.units import format_money, format_number
from keepstep.schemas import Chart, Findings, Line
from orchestrator.core.experiments.findings import (
    build_findings,
    build_line,
    build_table,
    duration,
    share,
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

# Efficiencies.
WORTH = 0.7
POOR = 0.5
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

    def part(self, name: str) -> float:
        """Return the node seconds that a part of the step takes per sample."""
        return (
            float(median(getattr(each.parts, name) for each in self.timings))
            * self.nodes
            / self.batch
        )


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


def conclude_study(trials: StudyContext) -> Findings:
    by_nodes, failed = _run(trials)
    counts = [own[0].facts.global_batch for own in by_nodes.values()]
    grows, how = _batch(counts, trials.study)
    sizes = [
        ScalingPoint(
            nodes,
            [*map(measure_timing, own)],
            (count if all(counts) else 0) or (nodes if grows else 1),
        )
        for (nodes, own), count in zip(by_nodes.items(), counts, strict=True)
    ]
    steps = total_steps(trials.spec, trials.study, by_nodes[sizes[0].nodes][0].first_step)
    given = trials.spec.resources.nodes
    nearest = min(sizes, key=lambda size: abs(size.nodes - given))
    runs: dict[int, RunEstimate] = {}
    if steps is not None:
        samples = steps * nearest.batch * (given / nearest.nodes if grows else 1)
        for size in sizes:
            own = by_nodes[size.nodes]
            runs[size.nodes] = estimate_run(
                trials.spec, own, [samples / size.batch] * len(own), trials.cluster
            )
    rows = [_row(size, sizes[0], runs.get(size.nodes), known=all(counts)) for size in sizes]
    chosen = rows[0]
    for row in rows[1:]:
        if row["efficiency"] >= WORTH and row["throughput_low"] > chosen["throughput_high"]:
            chosen = row
    unit = "samples/s" if all(counts) else f"steps/s{' x nodes' * grows}"
    notes = [
        how.partition(". ")[2],
        *failed,
        *_method(trials, steps, given, grows),
        _note_missing_prices(rows),
    ]
    data = {
        "recommended_nodes": chosen["nodes"],
        "batch": "grows" if grows else "fixed",
        "throughput_unit": unit,
        "sizes": rows,
    }
    return build_findings(
        "scales" if all(row["efficiency"] >= POOR for row in rows) and not failed else "limited",
        " ".join(
            [
                _advice(chosen, rows[0], trials.cluster.currency),
                *_note_poor_efficiency(rows),
                how.partition(". ")[0].rstrip(".") + ".",
                *failed,
            ]
        ),
        tables=[_table(rows, chosen, unit, trials.cluster.currency)],
        charts=_charts(rows, trials.cluster.currency),
        notes=[*filter(None, notes)],
        data=data,
    )


def _run(trials: StudyContext) -> tuple[dict[int, list[TrialResult]], list[str]]:
    """Return the trials by size, and why sizes are missing.

    A size that fails once, for example for lack of memory, does not run again.
    """
    by_nodes = dict[int, list[TrialResult]]()
    failed = dict[int, str]()
    for name, spec in trials.planned.items():
        nodes = spec.resources.nodes
        if nodes not in failed:
            try:
                trial = trials.run(name)
                measure_timing(trial)
                by_nodes.setdefault(nodes, []).append(trial)
            except UnusableTrialError as error:
                failed[nodes] = f"With {format_quantity(nodes, 'node')}: {error}"
        if len({*trials.study.nodes} - (failed.keys() - by_nodes.keys())) < 2:
            raise UnusableTrialError(next(iter(failed.values())))
    return dict(sorted(by_nodes.items())), [*failed.values()]


def _batch(counts: Sequence[int | None], study: Study) -> tuple[bool, str]:
    """Return whether the global batch grows with the nodes, and how we know."""
    risk = "A larger batch may need another learning rate, and more samples for the same result."
    if all(counts) and len(set(counts)) == 1:
        return False, f"The global batch stayed fixed at {counts[0]:,} samples."
    if all(counts):
        return (
            True,
            (
                f"The global batch grew with the nodes, from {counts[0]:,} to {counts[-1]:,} "
                f"samples. {risk}"
            ),
        )
    if study.batch is not None:
        return (
            study.batch == "grows",
            (
                "You said that the global batch "
                f"{f'grows. {risk}' if study.batch == 'grows' else 'is fixed.'}"
            ),
        )
    return (
        True,
        (
            "KeepStep cannot see the global batch, and assumes that it grows with the nodes (or "
            f"else use --batch fixed). {risk}"
        ),
    )


def _row(
    size: ScalingPoint, base: ScalingPoint, run: RunEstimate | None, known: bool
) -> dict[str, Any]:
    throughput = size.throughput
    speedup = throughput.times(1 / base.throughput.value)
    efficiency = speedup.times(base.nodes / size.nodes)
    spreads = {"throughput": throughput, "speedup": speedup, "efficiency": efficiency}
    return flatten_row(
        {
            "nodes": size.nodes,
            "global_batch": round(size.batch) if known else None,
            "steps": run and run.steps,
            "seconds": run and run.seconds,
            "cost": run and run.cost,
            "step_seconds": median(each.step_s for each in size.timings),
            "start_seconds": median(each.start_s for each in size.timings),
            "communication": known_mean([each.communication for each in size.timings]),
            "data_wait": known_mean([each.data_wait for each in size.timings]),
            "cause": _cause(size, base) if efficiency.value < POOR else None,
            **spreads,
        }
    )


def _cause(size: ScalingPoint, base: ScalingPoint) -> str:
    """Return the part of a step whose time per sample has grown most. "unknown": it is one that
    KeepStep cannot tell from computing.
    """
    parts = {
        "communication": "communication",
        "data": "data_wait",
        "checkpoint": "checkpoint",
        "compute": "compute",
    }
    cause = max(parts, key=lambda name: size.part(parts[name]) - base.part(parts[name]))
    return (
        "unknown"
        if cause == "compute"
        and any(None in (each.communication, each.data_wait) for each in size.timings)
        else cause
    )


def _advice(row: dict[str, Any], base: dict[str, Any], currency: str | None) -> str:
    price = "" if row["cost"] is None else f" and costs {format_money(row['cost'], currency)}"
    full_run = (
        "" if row["seconds"] is None else f": the full run takes {duration(row['seconds'])}{price}"
    )
    text = f"Use {format_quantity(row['nodes'], 'node')}{full_run}."
    if row is base:
        return (
            f"{text} No larger size is clearly faster at an efficiency of {share(WORTH)} or more."
        )
    text += f" It trains {format_number(row['speedup'])} times as fast as {base['nodes']}"
    return f"{text}, at an efficiency of {share(row['efficiency'])}."


def _note_poor_efficiency(rows: Sequence[dict[str, Any]]) -> list[str]:
    row = next((row for row in rows if row["cause"]), None)
    if row is None:
        return []
    text = f"With {row['nodes']} nodes, the efficiency falls to {share(row['efficiency'])}."
    if row["cause"] == "unknown":
        hidden = "data" if row["data_wait"] is None else "other ranks"
        return [
            (
                f"{text} KeepStep cannot see how long this script waits for {hidden}. "
                "`keepstep usage JOB` of a trial says how to change that."
            )
        ]
    taken = {"communication": row["communication"], "data": row["data_wait"]}.get(row["cause"])
    return [
        (
            f"{text} The cause is "
            f"{row['cause']}{f', which takes {share(taken)} of each step' if taken else ''}. "
            f"{CAUSES[row['cause']]}."
        )
    ]


def _method(trials: StudyContext, steps: int | None, given: int, grows: bool) -> list[str]:
    same = f" on {format_quantity(given, 'node')}. Other sizes train on as many samples" * grows
    full_run = (
        [NO_LENGTH]
        if steps is None
        else [f"The full run is {steps:,} steps{same}.", METHOD, trials.cluster.note]
    )
    return [
        (
            f"Each trial ran for up to {trials.study.steps:,} steps. "
            f"{describe_range(trials.study.repeats)}"
        ),
        *full_run,
        (
            "KeepStep recommends the largest size that is clearly faster, "
            f"at an efficiency of {share(WORTH)} or more."
        ),
    ]


def _note_missing_prices(rows: Sequence[dict[str, Any]]) -> str:
    return "The server has no price for these nodes, so costs are missing." * any(
        row["seconds"] and row["cost"] is None for row in rows
    )


def _table(
    rows: Sequence[dict[str, Any]], chosen: dict[str, Any], unit: str, currency: str | None
) -> Any:
    def ranged(row: dict[str, Any], name: str, text: Any) -> str | None:
        return (
            None
            if row[name] is None
            else MedianRange(row[name], row[f"{name}_low"], row[f"{name}_high"]).in_words(text)
        )

    formats = {
        "throughput": format_number,
        "speedup": format_number,
        "efficiency": share,
        "seconds": duration,
        "cost": lambda v: format_money(v, currency),
    }
    cells = [
        [
            f"{row['nodes']}{' (recommended)' * (row is chosen)}",
            *(ranged(row, *pair) for pair in formats.items()),
            row["cause"],
        ]
        for row in rows
    ]
    return build_table(
        "Sizes",
        ["nodes", unit, "speed-up", "efficiency", "time to finish", "cost", "limited by"],
        cells,
    )


def _charts(rows: Sequence[dict[str, Any]], currency: str | None) -> list[Chart]:
    def measured(name: str, factor: float = 1.0) -> Line:
        points = [
            (row["nodes"], *(factor * row[f"{name}{end}"] for end in ("", "_low", "_high")))
            for row in rows
        ]
        return Line(
            name="measured" if name == "speedup" else "projected", points=points, guide=False
        )

    ideal = build_line(
        "ideal", ((row["nodes"], row["nodes"] / rows[0]["nodes"]) for row in rows), guide=True
    )
    speedup = Chart(title="Speed-up", x="nodes", y="speed-up", lines=[measured("speedup"), ideal])
    if rows[0]["seconds"] is None:
        return [speedup]
    unit, length = ("hours", HOUR) if rows[0]["seconds"] >= 2 * HOUR else ("minutes", 60.0)
    charts = [
        speedup,
        Chart(title="Time to finish", x="nodes", y=unit, lines=[measured("seconds", 1 / length)]),
    ]
    return (
        charts
        if _note_missing_prices(rows)
        else [
            *charts,
            Chart(
                title="Cost of the full run", x="nodes", y=currency or "", lines=[measured("cost")]
            ),
        ]
    )
