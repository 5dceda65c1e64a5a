"""Reports steps that are in no checkpoint: when a job ends, and when its saves are overdue. PURE.

For overdue saves, time counts only in steps, at their median duration. So evaluations, restarts and
wrong clocks add nothing.
"""

from collections.abc import Iterable
from dataclasses import replace

from keepstep.common.save_intervals import (
    FIRST_CHECKPOINT_S,
    FailureRisk,
    SaveCost,
    choose_checkpoint_interval,
)
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ProtectionLevel
from keepstep.protocol.sanitizing import cut_text
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, Job, SaveLag
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from workers.contract.messages import GroupEvent, GroupPhase, GroupReport
from workers.policy.checkpoint_schedule import checkpoint_delay_s


def unsaved_steps(job: Job, attempt: Attempt) -> int:
    """Return how many steps a retry has to repeat; 0 if that is unknown."""
    return (
        max(0, (job.best_step or 0) - (job.stored_step or 0)) if _calls_restore(job, attempt) else 0
    )


def _calls_restore(job: Job, attempt: Attempt) -> bool:
    """Return whether the script calls ``run.restore``.

    Any other script may have saved its state itself, so KeepStep cannot tell what it loses.
    """
    # Three things prove the call: snapshots, a checkpoint that KeepStep has stored, or a rank that
    # reports its restored step.
    has_snapshots = (
        job.protection.report is not None
        and job.protection.report.level is ProtectionLevel.SNAPSHOTS
    )
    return (
        has_snapshots
        or job.stored_step is not None
        or any(rank.restored is not None for rank in attempt.ranks)
    )


def with_lost_work(update: JobUpdate) -> JobUpdate:
    """Count a newly failed job's unsaved steps as lost, in its ledger and its last incident."""
    job = update.job
    attempt = update.attempt
    if attempt is None or not _calls_restore(job, attempt):
        return update
    incidents = update.incidents
    # The job never recovered from its open incidents. Charge the newest one with the steps between
    # the last checkpoint (``stored_step``) and the last step before that incident.
    if job.open_incidents:
        last = job.open_incidents[-1]
        if last.last_step is not None:
            lost_steps = max(0, last.last_step - (job.stored_step or 0))
            incidents += (replace(last, lost_steps=lost_steps),)
    return replace(update, incidents=incidents, lost_steps=unsaved_steps(job, attempt))


def unsaved_remark(job: Job, attempt: Attempt) -> str:
    """Return an addition to the job's last message; empty if every step is saved."""
    steps = unsaved_steps(job, attempt)
    if not steps:
        return ""
    if job.stored_step is None:
        kept = "it has no checkpoint"
    else:
        kept = f"its newest checkpoint has step {job.stored_step}"
    return f"; {kept}, so a retry repeats {steps} step{'' if steps == 1 else 's'}"


def describe_resume_point(job: Job) -> str:
    """Describe the state from which a stopped job continues."""
    stored_step = job.stored_step
    best_step = job.best_step
    if stored_step is None and best_step is None:
        return (
            "KeepStep has saved no state, so the script continues from its own checkpoint or "
            "starts over"
        )
    if stored_step is None:
        return f"it has no checkpoint, so it will repeat its {best_step} steps"
    steps_behind = max(0, (best_step or stored_step) - stored_step)
    if steps_behind:
        lost = f", {steps_behind} step{'' if steps_behind == 1 else 's'} behind its last one"
    else:
        lost = ", its last step"
    return f"it continues from the checkpoint of step {stored_step}{lost}"


OVERDUE_INTERVALS = 2  # one save may fail
GRACE_WRITES = 3  # the next checkpoint waits until the last one is written and read back
GRACE_STEPS = 5
STORAGE_GRACE_S = 60.0
# A gap between two reports counts no longer, because the job may have saved meanwhile.
MAX_REPORT_GAP_S = 30.0
MAX_CAUSE = 300  # characters


def watch_saving(
    decision: JobDecision, report: GroupReport, new_events: Iterable[GroupEvent]
) -> None:
    """Update how far checkpoints lag. Add an event when they are overdue, or resume.

    A full storage counts at once, whoever saves the job's state.
    The job must already have the other facts of the report.
    """
    job = decision.job
    old = job.save_lag
    lag = _follow_checkpoints(old, job)
    for event in new_events:
        if event.reason in (EventReason.CHECKPOINT_FAILED, EventReason.SNAPSHOTS_DEGRADED):
            lag = replace(lag, cause=cut_text(event.message, MAX_CAUSE))
    protection = job.protection.report
    if report.phase is not GroupPhase.RUNNING:
        lag = replace(lag, counted_step=None)  # counting begins again with a later report
    elif report.is_storage_full and not report.waits_for_storage:  # a wait has its own notice
        lag = replace(lag, is_storage_full=True, overdue_since=old.overdue_since or decision.now)
    elif old.is_storage_full:
        lag = replace(lag, is_storage_full=False, overdue_since=None)
    elif protection is None or protection.level is not ProtectionLevel.SNAPSHOTS:
        decision.update_job(save_lag=SaveLag(write_s=lag.write_s))  # KeepStep saves nothing
        return
    elif report.ranks:
        lag = _add_new_steps(lag, job, report, decision.now)
    if lag.overdue_since is not None and old.overdue_since is None:
        decision.reported_texts.append(lag.cause)
        decision.add_event(EventReason.SAVING_OVERDUE, _describe_overdue(job, lag))
    elif lag.overdue_since is None and old.overdue_since is not None:
        decision.add_event(EventReason.NOTICE, "the job saves its state again. You need not act")
    decision.update_job(save_lag=lag)


def _follow_checkpoints(lag: SaveLag, job: Job) -> SaveLag:
    """Start a new lag if the job has another newest checkpoint."""
    write_s = max(lag.write_s, job.scheduling.save_s)
    if not job.stored_step or job.stored_step == lag.saved_step:
        return replace(lag, write_s=write_s)
    # Going back to an older step saves nothing.
    overdue_since = lag.overdue_since if job.stored_step < lag.saved_step else None
    return SaveLag(job.stored_step, write_s=write_s, overdue_since=overdue_since)


def _add_new_steps(lag: SaveLag, job: Job, report: GroupReport, now: float) -> SaveLag:
    """Add the steps since the last report, and mark the lag if it has become overdue."""
    step_s = max(rank.step_seconds or 0.0 for rank in report.ranks)
    if report.saving and report.saving.bytes > lag.written:  # further than any earlier try
        lag = replace(lag, written=report.saving.bytes, idle_s=0.0)
    elif report.step and lag.counted_step:
        new_steps = max(0, report.step - lag.counted_step)
        trained_s = min(new_steps * step_s, max(MAX_REPORT_GAP_S, step_s))
        lag = replace(
            lag,
            steps=lag.steps + new_steps,
            seconds=lag.seconds + trained_s,
            idle_s=lag.idle_s + trained_s,
        )
    lag = replace(_without_lost_steps(lag, report.step), counted_step=report.step)
    cost = SaveCost(checkpoint_delay_s(report.ranks), lag.write_s)
    is_late = lag.idle_s > GRACE_STEPS * step_s and _lacks_checkpoint(job, lag, cost, now)
    return replace(lag, overdue_since=now) if is_late and lag.overdue_since is None else lag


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


def _describe_overdue(job: Job, lag: SaveLag) -> str:
    if lag.is_storage_full:
        return (
            "the job's storage is full, or its quota is used up. The job trains on, but cannot "
            "save. Free some space, or raise the quota"
        )
    cause = f"Last error: {lag.cause}" if lag.cause else "No error was reported"
    return (
        f"the job has trained to step {job.step}, but its checkpoints are overdue. "
        f"If the nodes lose their memory, it repeats {(job.step or 0) - lag.saved_step:,} steps. "
        f"Check the storage and the nodes' shared memory. {cause}"
    )
