"""The findings of a sweep, also while it runs. PURE."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.common.formatting.units import format_money
from keepstep.schemas import Chart, Findings
from orchestrator.core.experiments.decision import Seen
from orchestrator.core.experiments.findings import findings, line, share, table
from orchestrator.core.experiments.sweep import rungs
from orchestrator.core.experiments.trials import Curve
from orchestrator.core.ledger.totals import Totals
from orchestrator.core.model.entities import Job
from orchestrator.core.model.holds import rests
from orchestrator.core.model.states import JobState
from orchestrator.core.spec.sweep_values import values

CURVES = 8
VERDICTS = {JobState.SUCCEEDED: "complete", JobState.FAILED: "unknown", JobState.CANCELLED: "unknown"}


def sweep_findings(
    job: Job, ranked: Sequence[Seen], curves: Mapping[str, Curve], costs: Mapping[str, Totals], currency: str | None
) -> Findings:
    """``ranked``: the best members, in order. ``curves``: of the metric, by member's name. ``costs``: by id, also of the sweep."""
    sweep, state = job.spec.sweep, job.set_state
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
    direction = [f"A {'higher' if each.goal == 'maximize' else 'lower'} {each.name} is better." for each in [sweep.metric] if each]
    notes = direction + [f"The table shows the first {len(ranked):,} of {state.started:,} members."] * (len(ranked) < state.started)
    if job.parent:
        notes.append(f"The totals of steps and cost leave out {job.parent}, which this sweep retries.")
    if sweep.halving and (steps := [f"{step:,}" for step in rungs(job) if step]):
        full = state.total * ((job.spec.success.steps or 0) - (job.origin.step if job.origin else 0))
        notes.append(f"Halving compares the members at step {', '.join(steps)}, and 1 in {sweep.halving.factor} goes on, rounded up.")
        notes.append(f"It has run {costs[job.id].steps:,.0f} steps, {share(costs[job.id].steps / max(1, full))} of a full sweep.")
    lines = [line(name, ((point.step, point.value) for point in curve)) for name, curve in curves.items() if curve]
    best = next((member for member in members if state.best and member["job_id"] == state.best.job_id), None)
    return findings(
        VERDICTS.get(job.state, "running"), f"{job.message.rstrip('.')}.", notes=notes,
        tables=[table(title, ["member", *sweep.parameters, *metric, "step", "state", "cost"], rows)],
        charts=[Chart(title=f"{name} of the best members", x="step", y=name, lines=lines) for name in metric if lines],
        data={"best": best, "members": members, "steps": round(costs[job.id].steps)},
    )  # fmt: skip


def _member(sweep: Job, seen: Seen, costs: Mapping[str, Totals]) -> dict[str, Any]:
    assert sweep.spec.sweep is not None
    member, job = seen
    state = "deleted" if job is None else job.state.value
    if job is not None and job.stop_at is not None and member.score is not None and member.rung < (sweep.set_state or member).rung:
        state = "not promoted"
    elif job is not None and rests(job):
        state = "at its rung"
    return {
        "number": member.number, "name": member.name, "job_id": member.job_id, "values": values(sweep.spec.sweep, member.number),
        "score": member.score, "step": job.step if member.step is None and job else member.step, "rung": member.rung, "state": state,
        "cost": costs[member.job_id].cost(),
    }  # fmt: skip
