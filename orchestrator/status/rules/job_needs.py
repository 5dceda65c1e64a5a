"""Decides whether a job needs a person, and says what for. PURE."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from keepstep.common.formatting.units import format_duration
from keepstep.protocol.reasons import CONTROL, WARNINGS, EventReason, Reason, WarningScope
from keepstep.protocol.sanitizing import cut_text, quote_job_text
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.model.stops import StopCause
from orchestrator.jobs.rules.insights.failure_advice import advise_after_failure
from orchestrator.jobs.rules.insights.job_warnings import CURED_BY

MAX_EXCERPT_CHARS = 240
# What ends each wait that KeepStep cannot end itself.
REMEDY_BY_WAIT: dict[str, str] = {
    Reason.WAITING_FOR_NODES: "Add or return suitable nodes, or cancel it",
    Reason.STORAGE_UNAVAILABLE: "Repair the storage, and it continues by itself",
    Reason.NEEDS_ACTION: "It continues once you have fixed the cause",
}


class JobNeed(NamedTuple):
    """Why a job needs a person. Needs of the same ``kind`` may be folded into one."""

    kind: str
    at: float
    what: str
    evidence: str = ""
    remedy: str = ""

    @property
    def message(self) -> str:
        fact = ": ".join(filter(None, (self.what, self.evidence)))
        return " ".join(f"{sentence}." for sentence in (fact, self.remedy) if sentence)


def excerpt(text: str) -> str:
    """Return the start of ``text`` in one line. What it quotes from a job stays in quotes."""
    line = " ".join(cut_text(text, MAX_EXCERPT_CHARS).split()).rstrip(".")
    return line + '"' * (line.count('"') % 2)


def find_job_need(job: Job, warnings: Sequence[JobEvent], now: float) -> JobNeed | None:
    """Return the most urgent thing that a person must do for a job, or None."""
    if job.state in (JobState.CANCELLING, JobState.CANCELLED):
        return _describe_wait(job)
    doubts = (
        describe_warning(job, warning)
        for warning in reversed(warnings)
        if warning.reason in CURED_BY
        or WARNINGS[warning.reason] is WarningScope.EVERY_RESUME
        or warning.reason == EventReason.RESUME_DIFFERS
    )
    return (
        _describe_halt(job)
        or _describe_wait(job)
        or describe_pause(job, now)
        or describe_overdue_saves(job)
        or next(filter(None, doubts), None)
        or _describe_spending(job, now)
    )


def _describe_halt(job: Job) -> JobNeed | None:
    """Return the need of a job that has failed, or that KeepStep has suspended."""
    where = f" at step {job.step:,}" if job.step else ""
    evidence = excerpt(job.message)
    if job.state is JobState.FAILED:
        remedy = advise_after_failure(job) or f"See `keepstep get {job.id}`"
        at = job.ended_at or job.created_at
        return JobNeed(job.reason, at, f"{job.name} failed{where}", evidence, remedy)
    if job.state is not JobState.SUSPENDED or not job.stop or job.stop.cause is StopCause.SUSPEND:
        return None
    if job.stop.cause is not StopCause.NEEDS_ACTION:
        evidence = job.stop.rule.why.format(job=job, stop=job.stop)
    remedy = job.stop.rule.remedy.format(job=job, stop=job.stop)
    what = f"{job.name} is suspended{where}"
    at = job.suspended_at or job.created_at
    return JobNeed(job.stop.cause, at, what, evidence, remedy[:1].upper() + remedy[1:])


def _describe_wait(job: Job) -> JobNeed | None:
    """Return the need of a job that waits for what only a person can give."""
    if job.state.final or job.reason not in REMEDY_BY_WAIT:
        return None
    at = job.pause.since or job.resumed_at or job.created_at
    evidence = excerpt(job.message)
    return JobNeed(job.reason, at, f"{job.name} waits", evidence, REMEDY_BY_WAIT[job.reason])


def describe_pause(job: Job, now: float) -> JobNeed | None:
    """Return the need of a job whose pause has become long."""
    since = job.pause.since
    if since is None or (job.pause.reported_at or 0.0) < since:
        return None
    evidence = excerpt(job.message)
    what = f"{job.name} has made no progress for {format_duration(now - since)}"
    if job.state is JobState.RUNNING and job.unreachable_since is None:
        return JobNeed("pause", since, what, remedy=f"See `keepstep job stacks {job.id}`")
    return JobNeed("pause", since, what, evidence, "It continues once the cause is gone")


def describe_overdue_saves(job: Job) -> JobNeed | None:
    lag = job.save_lag
    if lag.overdue_since is None or job.state is not JobState.RUNNING:
        return None
    what = f"{job.name} trains, but has saved no checkpoint for {lag.steps:,} steps"
    remedy = "Check the storage and the nodes' shared memory. KeepStep keeps trying"
    return JobNeed("unsaved", lag.overdue_since, what, excerpt(lag.cause), remedy)


def describe_warning(job: Job, warning: JobEvent) -> JobNeed | None:
    """Return the need that a warning stands for. None if KeepStep has answered it by a rollback."""
    # A rollback follows in the warning's generation. If it does not help, the job stops.
    answered = {(one.attempt, one.generation) for one in job.protection.rollbacks}
    if warning.reason in CURED_BY and (warning.attempt, warning.generation) in answered:
        return None
    is_slow = warning.reason == EventReason.SLOWDOWN
    what = f"{job.name} is slow" if is_slow else f"The results of {job.name} may be wrong"
    remedy = "Act only if it stays slow" if is_slow else "Check its script"
    evidence = excerpt(warning.message)
    if warning.source != CONTROL:  # this goes to chats, where a link could pose as ours
        evidence = quote_job_text(evidence.replace('"', ""))
    return JobNeed(warning.reason, warning.at, what, evidence, remedy)


def _describe_spending(job: Job, now: float) -> JobNeed | None:
    limit = job.cost_limit
    if limit is None or not limit.warned or job.state is not JobState.RUNNING:
        return None
    what = f"{job.name} is close to its max_cost of {limit.amount:,.10g}, which will suspend it"
    remedy = f"To go on, run `keepstep job set {job.id} --max-cost AMOUNT`"
    return JobNeed("spending", now, what, remedy=remedy)
