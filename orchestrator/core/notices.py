"""Decides what the webhook reports. PURE. A notice is saved together with the change that it reports, and sent afterwards."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from orchestrator.core.actions import JobStep
from orchestrator.core.nodes.records import NodeEvent, NodeReason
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
    """Return a notice if the job fails with this step. It leaves out the job's message, which may quote the script's output."""
    job = step.job
    if job.state is not JobState.FAILED:
        return []
    text = f"Job {job.name} failed with the reason {job.reason}. See `keepstep get {job.id}`."
    return [Notice(event.at, JOB_FAILED, text, job_id=job.id) for event in step.events if event.reason == job.reason][-1:]
