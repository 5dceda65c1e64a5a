"""Warns once when a job trains but no longer saves, whatever the cause, and says when that is over.

PURE. Time counts only in steps, at their median duration. So evaluations, restarts and wrong clocks
add nothing. A tier is one way of saving: snapshots, their copies or parity on peers, or
checkpoints.

A tier's lag is the training done since that tier last saved, and ``job.backlog`` has the lags of
all tiers. In a lag, ``idle_s`` is the training time since a save last made progress.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from keepstep.common.formatting.failure_cost import describe_lost_work
from keepstep.common.save_intervals import (
    FIRST_CHECKPOINT_S,
    FailureRisk,
    SaveCost,
    choose_checkpoint_interval,
)
from keepstep.protocol.protection import ProtectionLevel
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.sanitizing import cut_text
from orchestrator.jobs.model.entities import Job, SaveBacklog, SaveLag, SaveTier
from orchestrator.jobs.rules.insights.work_at_risk import estimate_work_at_risk
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from workers.contract.messages import GroupEvent, GroupPhase, GroupReport
from workers.policy.checkpoints.schedule import checkpoint_delay_s

OVERDUE_INTERVALS = 2  # one save may fail
GRACE_WRITES = 3  # the next checkpoint waits until the last one is written and read back
GRACE_STEPS = 5
STORAGE_GRACE_S = 60.0
MEMORY_GRACE_S = 300.0  # the parity of a large state may take minutes
# A gap between two reports counts no longer, because the job may have saved meanwhile.
MAX_REPORT_GAP_S = 30.0
MAX_CAUSE = 300  # characters
TIER_NAMES = {
    SaveTier.SNAPSHOTS: "snapshots",
    SaveTier.PEERS: "copies or parity on other nodes",
    SaveTier.CHECKPOINTS: "checkpoints",
}


def watch_saving(
    decision: JobDecision, report: GroupReport, new_events: Iterable[GroupEvent]
) -> None:
    """Update how far each tier of saving lags. Add an event when saving is overdue, or resumes.

    The job must already have the other facts of the report.
    """
    old = decision.job.backlog
    # Restart the lag of each tier that has saved, and note the errors that may explain the others.
    saved_steps = _saved_steps(decision.job, report)
    lags = {
        tier: _reset_after_save(old.lags.get(tier, SaveLag()), step)
        for tier, step in saved_steps.items()
    }
    for event in new_events:
        lags = {tier: _with_cause(lag, tier, event) for tier, lag in lags.items()}
    backlog = replace(old, lags=lags, write_s=max(old.write_s, decision.job.scheduling.save_s))
    if report.phase is not GroupPhase.RUNNING or not lags:
        backlog = replace(backlog, step=None)  # counting begins again with a later report
    elif report.ranks:
        backlog = _add_new_steps(backlog, decision.job, report, decision.now)
    overdue_lags = {tier: lag for tier, lag in backlog.lags.items() if lag.is_overdue}
    # Warn when the first tier becomes overdue, and once more if the checkpoints follow later.
    newly_lacks_checkpoints = backlog.lacks_checkpoints and not old.lacks_checkpoints
    if (overdue_lags and old.overdue_since is None) or newly_lacks_checkpoints:
        # A cause is an error text that came from the job. Listing it here marks the event that
        # quotes it as containing the job's words, and not only the server's.
        decision.reported_texts += [lag.cause for lag in overdue_lags.values()]
        decision.add_event(
            EventReason.SAVING_OVERDUE, _describe_overdue(decision.job, overdue_lags)
        )
    elif not overdue_lags and old.overdue_since is not None and lags:
        decision.add_event(
            EventReason.SAVING_RESUMED, "the job saves its state again. You need not act"
        )
    overdue_since = (old.overdue_since or decision.now) if overdue_lags else None
    decision.update_job(backlog=replace(backlog, overdue_since=overdue_since))


def _saved_steps(job: Job, report: GroupReport) -> dict[SaveTier, int]:
    """Return the newest saved step of each tier to watch. 0: the report shows none."""
    has_snapshots = (
        job.protection.report is not None
        and job.protection.report.level is ProtectionLevel.SNAPSHOTS
    )
    is_running = report.phase is GroupPhase.RUNNING
    # Without snapshots, KeepStep saves nothing, so there is no tier to watch. But tiers that are
    # watched already stay so while the ranks do not run.
    if not has_snapshots and (is_running or not job.backlog.lags):
        return {}
    saved = {SaveTier.CHECKPOINTS: job.stored_step or 0}
    if report.outcome is not None and job.stored_step == job.best_step:
        return saved  # it has ended with all steps in storage, so memory no longer matters
    # One rank per node reports the steps that a restart would find there. The oldest counts.
    nodes = [rank.safe for rank in report.ranks if rank.safe]
    # ``pace.behind`` is None unless all nodes have reported those steps. Without such news about
    # the memory, keep watching the same tiers.
    if not nodes or job.pace.behind is None or not is_running:
        return dict.fromkeys(job.backlog.lags, 0) | saved
    saved[SaveTier.SNAPSHOTS] = min(
        (node.in_memory for node in nodes if node.in_memory is not None), default=0
    )
    if len(nodes) > 1 and job.spec.roles is None:  # with roles, one node may have all the state
        saved[SaveTier.PEERS] = min(
            (node.on_peers for node in nodes if node.on_peers is not None), default=0
        )
    return saved


def _reset_after_save(lag: SaveLag, step: int) -> SaveLag:
    """Return a fresh lag if the tier now has another saved ``step``. 0 means that it is unknown."""
    if step in (0, lag.saved_step):
        return lag
    # Going back to an older step saves nothing, so an overdue tier stays overdue.
    return SaveLag(step, is_overdue=lag.is_overdue and step < lag.saved_step)


def _with_cause(lag: SaveLag, tier: SaveTier, event: GroupEvent) -> SaveLag:
    """Note the event's message as the cause of a tier's lag, if it can explain that lag."""
    has_failed = tier == SaveTier.CHECKPOINTS and event.reason == EventReason.CHECKPOINT_FAILED
    explains = has_failed or event.reason == EventReason.SNAPSHOTS_DEGRADED
    return replace(lag, cause=cut_text(event.message, MAX_CAUSE)) if explains else lag


def _add_new_steps(backlog: SaveBacklog, job: Job, report: GroupReport, now: float) -> SaveBacklog:
    """Add the steps since the last report to each tier that has saved nothing meanwhile.

    Then mark the tiers that have become overdue. ``job.backlog`` still has the lags from before
    this report.
    """
    new_steps = max(0, report.step - backlog.step) if report.step and backlog.step else 0
    step_s = max(rank.step_seconds or 0.0 for rank in report.ranks)
    # A long gap between reports counts only in part, because the job may have saved meanwhile.
    trained_s = min(new_steps * step_s, max(MAX_REPORT_GAP_S, step_s))
    cost = SaveCost(checkpoint_delay_s(report.ranks), backlog.write_s)
    lags = {}
    for tier, lag in backlog.lags.items():
        new_lag = lag
        # A write that gets further than any earlier try counts as progress.
        if tier is SaveTier.CHECKPOINTS and report.saving and report.saving.bytes > lag.written:
            new_lag = replace(new_lag, written=report.saving.bytes, idle_s=0.0)
        elif tier is not SaveTier.CHECKPOINTS and report.saving:
            pass  # a large state has no free slot while its checkpoint is written
        elif lag.saved_step == job.backlog.lags.get(tier, SaveLag()).saved_step:  # no new save
            new_lag = replace(
                new_lag,
                steps=lag.steps + new_steps,
                seconds=lag.seconds + trained_s,
                idle_s=lag.idle_s + trained_s,
            )
        new_lag = _without_lost_steps(new_lag, report.step)
        if tier is SaveTier.CHECKPOINTS:
            is_late = _lacks_checkpoint(job, new_lag, cost, now)
        else:
            is_late = _lacks_snapshot(job, report, new_lag)
        is_past_grace = new_lag.idle_s > GRACE_STEPS * step_s
        lags[tier] = replace(new_lag, is_overdue=lag.is_overdue or (is_late and is_past_grace))
    return replace(backlog, lags=lags, step=report.step)


def _without_lost_steps(lag: SaveLag, step: int | None) -> SaveLag:
    """Shorten a lag to the steps between its saved step and the current ``step``.

    A restart or a rollback sets the job back. The steps that it has lost are no longer waiting to
    be saved, so they and their share of the seconds must not make a save look overdue.
    """
    if not step:
        return lag
    unsaved = max(0, step - lag.saved_step)
    if lag.steps <= unsaved:
        return lag
    return replace(lag, steps=unsaved, seconds=lag.seconds * unsaved / lag.steps)


def _lacks_snapshot(job: Job, report: GroupReport, lag: SaveLag) -> bool:
    """Return whether a tier in memory has missed its snapshots for too long."""
    setting = job.spec.checkpoint.snapshot_every_steps
    chosen = max(
        (rank.save_costs.snapshot_every for rank in report.ranks if rank.save_costs), default=1
    )
    every = chosen if setting == "auto" else setting
    return lag.steps > OVERDUE_INTERVALS * every and lag.seconds > MEMORY_GRACE_S


def _lacks_checkpoint(job: Job, lag: SaveLag, cost: SaveCost, now: float) -> bool:
    """Return whether the job has missed its checkpoints for too long, and no write advances.

    ``cost``: that of its slowest checkpoint.
    """
    every_steps = job.spec.checkpoint.every_steps
    every_seconds = job.spec.checkpoint.every_seconds
    intervals_s = [every_seconds] if isinstance(every_seconds, int | float) else []
    if "auto" in (every_steps, every_seconds):
        # Failures only shorten the automatic interval, so this is its longest value.
        risk = FailureRisk(job.spec.resources.nodes, max(0.0, now - (job.started_at or now)))
        auto_s = choose_checkpoint_interval(cost, risk) if cost.busy_s else FIRST_CHECKPOINT_S
        intervals_s.append(auto_s)
    is_due_by_steps = isinstance(every_steps, int) and lag.steps > OVERDUE_INTERVALS * every_steps
    is_due_by_time = any(lag.seconds > OVERDUE_INTERVALS * interval_s for interval_s in intervals_s)
    is_due = is_due_by_steps or is_due_by_time
    return is_due and lag.idle_s > STORAGE_GRACE_S + GRACE_WRITES * cost.busy_s


def _describe_overdue(job: Job, late: dict[SaveTier, SaveLag]) -> str:
    """Return the warning: which tiers are ``late``, what a failure costs, and what to check."""
    text = (
        f"the job has trained to step {job.step}, but its "
        f"{' and its '.join(TIER_NAMES[tier] for tier in late)} are overdue"
    )
    losses = None if SaveTier.CHECKPOINTS in late else estimate_work_at_risk(job)
    if losses is None:
        risk = (
            "If the nodes lose their memory, it repeats "
            f"{(job.step or 0) - (job.stored_step or 0):,} steps"
        )
    else:
        rank_loss, node_loss = losses
        if SaveTier.SNAPSHOTS in late:
            what = "rank"
            loss = rank_loss
        else:
            what = "node"
            loss = node_loss
        risk = (
            f"If a {what} fails, it "
            f"{describe_lost_work(loss.steps, loss.seconds, loss.source, loss.shares_machine)}"
        )
    causes = [lag.cause for lag in late.values() if lag.cause]
    cause = f"Last error: {causes[0]}" if causes else "No error was reported"
    where = "the storage" if SaveTier.CHECKPOINTS in late else "the network"
    return f"{text}. {risk}. Check {where} and the nodes' shared memory. {cause}"
