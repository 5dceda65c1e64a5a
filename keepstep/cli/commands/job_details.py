"""What `keepstep get` says about a job."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from keepstep.cli.commands import costs
from keepstep.cli.output import show
from keepstep.common.formatting.failure_cost import describe_lost_work
from keepstep.common.formatting.speed import format_speed

if TYPE_CHECKING:
    from keepstep.schemas import Job, Ledger, Rank

MAX_NODES = 8  # to name
FactRows = Iterator[tuple[str, Any]]


def list_job_facts(job: Job, ranks: Sequence[Rank], ledger: Ledger) -> list[tuple[str, Any]]:
    """Return names and values, the most urgent first and without empty ones."""
    spec = job["spec"]
    origin = job["origin"]
    may_become = (
        not job["preemptible"] and spec.get("preemptible") == "auto" and job["ended_at"] is None
    )
    facts = [
        ("job", f"{job['name']} ({job['id']})"),
        ("state", job["state"]),
        ("reason", ": ".join(filter(None, (job["reason"], show.format_message(job))))),
        *(("warning", text) for text in show.format_warnings(job["warnings"])),
        *_describe_progress(job, ranks),
        *_describe_times(job),
        ("nodes", _describe_nodes(job, ranks)),
        ("cost", costs.summarize_totals(ledger)),
        ("max_cost", (limit := job.get("max_cost")) and f"{limit:,.10g}"),
        *_describe_recovery(job),
        ("member of", job.get("member_of")),
        (
            "results",
            job.get("members")
            and f"`keepstep report {job['id']}`; members: `keepstep ls --member-of {job['id']}`",
        ),
        ("retry of", job["parent"]),
        (
            "starts from",
            origin
            and f"step {origin['step']:,} of {origin['job_id'] or spec['start_from']['path']}",
        ),
        ("command", f"`{shlex.join(spec['command'])}`"),
        ("framework", ", ".join(filter(None, (spec["framework"], spec["strategy"])))),
        ("defaults", format_settings(job.get("chosen", {}))),
        ("note", job.get("caveat")),
        ("project", job["project"] + (f", submitted by {job['user']}" if job["user"] else "")),
        (
            "priority",
            (
                f"{job['priority']}, {'can' if job['preemptible'] else 'cannot'} be "
                f"preempted{' yet' * may_become}"
            ),
        ),
        ("labels", job["labels"]),
        ("secrets", ", ".join(spec["secrets"])),
        ("folder", job["folder"]),
        ("next step", job.get("next_step")),
    ]
    return [(name, value) for name, value in facts if value]


def format_settings(values: dict[str, Any]) -> str:
    """Return fields of a spec as --set takes them."""
    return ", ".join(
        f"{name}={value:g}" if isinstance(value, float) else f"{name}={value}"
        for name, value in values.items()
    )


def _describe_progress(job: Job, ranks: Sequence[Rank]) -> FactRows:
    step = job["step"]
    goal = job["spec"]["success"]["steps"]
    if step is not None:
        share = f" of {goal:,} ({100 * step // goal} %)" if goal and step < goal else ""
        earlier = (
            f"; it had reached {best:,}"
            if job["restarts"] and (best := job["best_step"] or 0) > step + 1
            else ""
        )
        yield "step", f"{step:,}{share}{earlier}"
    # The speed is an average, so only the time of the last step shows that a job has stalled.
    last = (
        max(filter(None, (rank["step_at"] for rank in ranks)), default=None)
        if job["state"] == "RUNNING"
        else None
    )
    # A large job reports its ranks less often than its step.
    if step is not None and all((rank["step"] or 0) < step for rank in ranks):
        last = None
    yield (
        "speed",
        ", ".join(
            filter(
                None,
                (
                    format_speed(job["steps_per_second"]),
                    last and f"last step {show.format_age(last)} ago",
                ),
            )
        ),
    )
    yield "metrics", job["metrics"]


def _describe_times(job: Job) -> FactRows:
    past = {
        "last seen": job["unreachable_since"],
        "submitted": job["created_at"],
        "started": job["started_at"],
        "suspended": job["suspended_at"],
        "ended": job["ended_at"],
    }
    for name, at in past.items():
        yield name, at and f"{show.format_time(at)} ({show.format_age(at)} ago)"
    stop = job.get("cost_stop")  # an older server has no such field
    for name, at in (
        ("will start", job["estimated_start_at"]),
        ("will stop" if stop else "will end", job["estimated_end_at"]),
    ):
        yield name, at and f"in about {show.format_time_until(at)} ({show.format_time(at)})"
    yield "cost limit", stop and stop["message"]
    if (
        job["state"] == "RUNNING"
        and job["best_step"] is not None
        and not job["spec"]["success"]["steps"]
    ):
        yield "will end", "unknown; set `success.steps` in the job spec to get an estimate"


def _describe_nodes(job: Job, ranks: Sequence[Rank]) -> str:
    """Name the nodes of the newest attempt, unless the job has left them to wait."""
    names = [*dict.fromkeys(rank["node_name"] for rank in ranks)]
    if not names or job["state"] in ("PENDING", "SUSPENDED"):
        return ""
    more = f" and {len(names) - MAX_NODES} more" if len(names) > MAX_NODES else ""
    return f"{', '.join(names[:MAX_NODES])}{more} ({len(ranks)} rank{'s' * (len(ranks) > 1)})"


def _describe_recovery(job: Job) -> FactRows:
    yield "protection", show.format_protection(job)
    if job["checkpoint_step"] is not None:
        yield "checkpoint", f"step {job['checkpoint_step']:,}"
    saving = job["checkpoint_progress"]
    if saving:
        yield (
            "saving",
            (
                f"step {saving['step']:,}, "
                f"{100 * saving['bytes'] // max(1, saving['total_bytes'])} % written"
            ),
        )
    # An older server has neither.
    losses = {"if a rank fails": job.get("rank_loss"), "if a node fails": job.get("node_loss")}
    if job.get("protection") != "none":  # else that line has the loss
        for name, loss in losses.items():
            yield (
                name,
                loss
                and describe_lost_work(
                    loss["steps"],
                    loss["seconds"],
                    loss["source"],
                    loss.get("shares_machine", False),
                ),
            )
    yield "snapshot copy", job.get("copy_message")
    yield "restarts", job["restarts"]
    left = {
        kind: max(0, budget["limit"] - budget["used"])
        for kind, budget in job["budgets"].items()
        if budget["used"]
    }
    yield "restarts left", ", ".join(f"{count} for {kind}" for kind, count in left.items())
