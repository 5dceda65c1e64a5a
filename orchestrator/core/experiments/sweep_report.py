"""The findings of a sweep, also while it runs. PURE.

A member is one job of the sweep. With halving, all members stop at certain steps, the rungs, and
only the best are promoted to the next. ``job.set_state`` is the sweep's saved progress.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.common.formatting.units import format_money
from keepstep.schemas import Chart, Findings, Table
from orchestrator.core.experiments.decision import MemberObservation
from orchestrator.core.experiments.findings import (
    build_findings,
    build_line,
    build_table,
    format_share,
)
from orchestrator.core.experiments.sweep import list_rung_steps
from orchestrator.core.experiments.trials import TrialCurve
from orchestrator.core.ledger.totals import LedgerTotals
from orchestrator.core.model.entities import Job
from orchestrator.core.model.holds import is_paused_at_rung
from orchestrator.core.model.states import JobState
from orchestrator.core.spec.experiments import Sweep
from orchestrator.core.spec.sweep_values import member_values

CURVES = 8
VERDICTS = {
    JobState.SUCCEEDED: "complete",
    JobState.FAILED: "unknown",
    JobState.CANCELLED: "unknown",
}


def sweep_findings(
    job: Job,
    ranked: Sequence[MemberObservation],
    curves: Mapping[str, TrialCurve],
    costs: Mapping[str, LedgerTotals],
    currency: str | None,
) -> Findings:
    """Build the findings for a sweep's report.

    ``ranked``: the best members, in order. ``curves``: of the metric, by member's name. ``costs``:
    by id, also of the sweep.
    """
    sweep = job.spec.sweep
    state = job.set_state
    assert sweep is not None
    assert state is not None
    members = [_build_member_entry(job, observed, costs) for observed in ranked]
    lines = [
        build_line(name, ((point.step, point.value) for point in curve))
        for name, curve in curves.items()
        if curve
    ]
    charts = []
    if sweep.metric and lines:
        name = sweep.metric.name
        charts.append(Chart(title=f"{name} of the best members", x="step", y=name, lines=lines))
    best = None
    if state.best:
        best = next((member for member in members if member["job_id"] == state.best.job_id), None)
    steps_run = costs[job.id].steps
    return build_findings(
        VERDICTS.get(job.state, "running"),
        f"{job.message.rstrip('.')}.",
        notes=_write_notes(job, len(ranked), steps_run),
        tables=[_build_member_table(sweep, members, currency)],
        charts=charts,
        data={"best": best, "members": members, "steps": round(steps_run)},
    )


def _build_member_table(
    sweep: Sweep, members: Sequence[dict[str, Any]], currency: str | None
) -> Table:
    """Build a table with one row per member. It has a score only if the sweep has a metric."""
    rows = []
    for member in members:
        row = [member["name"], *member["values"].values()]
        if sweep.metric:
            row.append(member["score"])
        cost = format_money(member["cost"], currency) if member["cost"] else member["cost"]
        rows.append([*row, member["step"], member["state"], cost])
    title = "Members, the best first" if sweep.metric else "Members"
    metric_columns = [sweep.metric.name] if sweep.metric else []
    columns = ["member", *sweep.parameters, *metric_columns, "step", "state", "cost"]
    return build_table(title, columns, rows)


def _write_notes(job: Job, shown_count: int, steps_run: float) -> list[str]:
    """Return the notes below a sweep's table, which has ``shown_count`` members."""
    sweep = job.spec.sweep
    state = job.set_state
    assert sweep is not None
    assert state is not None
    notes = []
    if sweep.metric:
        direction = "higher" if sweep.metric.goal == "maximize" else "lower"
        notes.append(f"A {direction} {sweep.metric.name} is better.")
    if shown_count < state.started:
        notes.append(f"The table shows the first {shown_count:,} of {state.started:,} members.")
    if job.parent:
        notes.append(
            f"The totals of steps and cost leave out {job.parent}, which this sweep retries."
        )
    # The last entry is None, for the end of the script, and is left out.
    rung_steps = [f"{step:,}" for step in list_rung_steps(job) if step]
    if sweep.halving and rung_steps:
        start_step = job.origin.step if job.origin else 0
        steps_without_halving = state.total * ((job.spec.success.steps or 0) - start_step)
        notes.append(
            f"Halving compares the members at step {', '.join(rung_steps)}, "
            f"and 1 in {sweep.halving.factor} goes on, rounded up."
        )
        notes.append(
            f"It has run {steps_run:,.0f} steps, "
            f"{format_share(steps_run / max(1, steps_without_halving))} of a full sweep."
        )
    return notes


def _build_member_entry(
    sweep: Job, observed: MemberObservation, costs: Mapping[str, LedgerTotals]
) -> dict[str, Any]:
    """Return a member's entry for the report's ``data``, with its state in the report's words."""
    assert sweep.spec.sweep is not None
    member, job = observed
    state = "deleted" if job is None else job.state.value
    # ``stop_at`` is the step of a member's rung. A member with a score there was not promoted if
    # the sweep has moved on to a later rung without it.
    is_left_behind = sweep.set_state is not None and member.rung < sweep.set_state.rung
    if job is not None and job.stop_at is not None and member.score is not None and is_left_behind:
        state = "not promoted"
    elif job is not None and is_paused_at_rung(job):
        state = "at its rung"
    return {
        "number": member.number,
        "name": member.name,
        "job_id": member.job_id,
        "values": member_values(sweep.spec.sweep, member.number),
        "score": member.score,
        "step": job.step if member.step is None and job else member.step,
        "rung": member.rung,
        "state": state,
        "cost": costs[member.job_id].cost(),
    }
