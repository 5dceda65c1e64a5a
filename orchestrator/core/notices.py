"""Decides what the webhook reports, and which of KeepStep's own changes go into the audit log. PURE.

A notice is saved together with the change that it reports, and sent afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from keepstep.reasons import EventReason, Reason
from orchestrator.core.access import AuditEntry
from orchestrator.core.actions import JobStep
from orchestrator.core.nodes.records import KEEPSTEP, NodeEvent, NodeReason
from orchestrator.core.states import JobState

JOB_FAILED = "JobFailed"
TEXTS: dict[str, str] = {
    NodeReason.CORDONED: "Node {node} was cordoned by {actor}: {message}",
    NodeReason.DRAINING: "Node {node} is being drained by {actor}: {message}",
    NodeReason.UNCORDONED: "Node {node} was uncordoned by {actor}: {message}",
    NodeReason.LOST: "Node {node} was lost: {message}",
    NodeReason.BREAKER_TRIPPED: "{message}",
    NodeReason.BREAKER_RESET: "The circuit breaker was reset by {actor}: {message}",
    NodeReason.NO_NODE_LEFT: "{message}",
}


@dataclass(frozen=True)
class Notice:
    """One call of the webhook. ``at``: Unix seconds."""

    at: float
    event: str
    text: str
    node: str | None = None
    job_id: str | None = None
    id: int | None = None  # assigned by the store, increasing


def about_nodes(events: Iterable[NodeEvent]) -> list[Notice]:
    return [Notice(e.at, e.reason, TEXTS[e.reason].format_map(vars(e)), e.node) for e in events if e.reason in TEXTS]


def about_job(step: JobStep) -> list[Notice]:
    """Return notices if a curve has jumped or the job fails. They leave out the job's message, which may quote the script's output."""
    job = step.job
    jumps = [event for event in step.events if event.reason == EventReason.CURVE_JUMPED]
    notices = [Notice(event.at, event.reason, f"Job {job.name}: {event.message}.", job_id=job.id) for event in jumps]
    if job.state is not JobState.FAILED:
        return notices
    text = f"Job {job.name} failed with the reason {job.reason}. See `keepstep get {job.id}`."
    return notices + [Notice(event.at, JOB_FAILED, text, job_id=job.id) for event in step.events if event.reason == job.reason][-1:]


def preemptions(step: JobStep) -> list[AuditEntry]:
    """Return entries for the audit log if the job preempts others, or was preempted."""
    events = (event for event in step.events if event.reason in (EventReason.PREEMPTING, Reason.PREEMPTED))
    return [AuditEntry(event.at, KEEPSTEP, event.reason, step.job.id, step.job.project, detail=event.message) for event in events]


def own_cordons(events: Iterable[NodeEvent]) -> list[AuditEntry]:
    """Return entries for the audit log if KeepStep itself takes a node out or back."""
    own = (e for e in events if e.actor == KEEPSTEP and e.reason in (NodeReason.CORDONED, NodeReason.DRAINING, NodeReason.UNCORDONED))
    return [AuditEntry(e.at, KEEPSTEP, e.reason, e.node or "", detail=e.message) for e in own]
