"""The findings of a sweep, also while it runs. PURE."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.common.formatting.units import format_money
from keepstep.schemas import Chart, Findings
from orchestrator.core.experiments.decision import MemberObservation
from orchestrator.core.experiments.findings import build_findings, build_line, build_table, share
from orchestrator.core.experiments.sweep import list_rung_steps
from orchestrator.core.experiments.trials import TrialCurve
from orchestrator.core.ledger.totals import LedgerTotals
from orchestrator.core.model.entities import Job
from orchestrator.core.model.holds import is_paused_at_rung
from orchestrator.core.model.states import JobState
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
    members = [_member(job, seen, costs) for seen in ranked]
    metric = [sweep.metric.name] if sweep.metric else []
    rows = [
        [
            m["name"],
            *m["values"].values(),
            *[m["score"]] * len(metric),
            m["step"],
            m["state"],
            m["cost"] and format_money(m["cost"], currency),
        ]
        for m in members
    ]
    title = "Members, the best first" if metric else "Members"
    direction = [
        f"A {'higher' if each.goal == 'maximize' else 'lower'} {each.name} is better."
        for each in [sweep.metric]
        if each
    ]
    notes = direction + [
        f"The table shows the first {len(ranked):,} of {state.started:,} members."
    ] * (len(ranked) < state.started)
    if job.parent:
        notes.append(
            f"The totals of steps and cost leave out {job.parent}, which this sweep retries."
        )
    if sweep.halving and (steps := [f"{step:,}" for step in list_rung_steps(job) if step]):
        full = state.total * (
            (job.spec.success.steps or 0) - (job.origin.step if job.origin else 0)
        )
        notes.append(
            f"Halving compares the members at step {', '.join(steps)}, "
            f"and 1 in {sweep.halving.factor} goes on, rounded up."
        )
        notes.append(
            f"It has run {costs[job.id].steps:,.0f} steps, "
            f"{share(costs[job.id].steps / max(1, full))} of a full sweep."
        )
    lines = [
        build_line(name, ((point.step, point.value) for point in curve))
        for name, curve in curves.items()
        if curve
    ]
    best = next(
        (member for member in members if state.best and member["job_id"] == state.best.job_id), None
    )
    return build_findings(
        VERDICTS.get(job.state, "running"),
        f"{job.message.rstrip('.')}.",
        notes=notes,
        tables=[
            build_table(
                title, ["member", *sweep.parameters, *metric, "step", "state", "cost"], rows
            )
        ],
        charts=[
            Chart(title=f"{name} of the best members", x="step", y=name, lines=lines)
            for name in metric
            if lines
        ],
        data={"best": best, "members": members, "steps": round(costs[job.id].steps)},
    )


def _member(
    sweep: Job, seen: MemberObservation, costs: Mapping[str, LedgerTotals]
) -> dict[str, Any]:
    assert sweep.spec.sweep is not None
    member, job = seen
    state = "deleted" if job is None else job.state.value
    if (
        job is not None
        and job.stop_at is not None
        and member.score is not None
        and member.rung < (sweep.set_state or member).rung
    ):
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
