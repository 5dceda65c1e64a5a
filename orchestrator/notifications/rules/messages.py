"""Decides what notifications report, and which of KeepStep's own changes go into the audit log.

PURE. A notification is saved together with the change that it reports, and sent afterwards.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from keepstep.protocol.reasons import CONTROL, EventReason, Reason
from keepstep.protocol.sanitizing import cut_text
from orchestrator.accounts.model.permissions import AuditRecord
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.model.stops import StopCause
from orchestrator.jobs.rules.lifecycle.pauses import is_long_pause
from orchestrator.nodes.model.records import DAY, KEEPSTEP, NodeEventRecord, NodeReason


class NoticeEvent(StrEnum):
    """The events that a target can choose. The values are public API."""

    JOB_SUCCEEDED = "JobSucceeded"
    JOB_FAILED = "JobFailed"
    NEEDS_ACTION = "NeedsAction"
    LONG_PAUSE = "LongPause"
    SAVING_OVERDUE = "SavingOverdue"
    DIVERGED = "Diverged"
    REPLICAS_DIFFER = "ReplicasDiffer"
    SLOWDOWN = "Slowdown"
    RESUME_DIFFERS = "ResumeDiffers"
    COST_WARNING = "CostWarning"
    COST_LIMIT_REACHED = "CostLimitReached"
    NODE_CORDONED = "NodeCordoned"
    NODE_DRAINING = "NodeDraining"
    NODE_UNCORDONED = "NodeUncordoned"
    NODE_LOST = "NodeLost"
    BREAKER_TRIPPED = "BreakerTripped"
    BREAKER_RESET = "BreakerReset"
    NO_NODE_LEFT = "NoNodeLeft"


TEST = "Test"  # the event of a test notification, which no target can refuse
AFFECTED_S = DAY  # news about a node concerns the projects whose jobs ran on it within this time
MAX_QUOTE_CHARS = 500  # characters of a job's own text in a notification
MAX_LINES = 10  # notifications whose text a message shows
TEXTS: dict[str, str] = {
    NodeReason.CORDONED: "Node {node} was cordoned by {actor}: {message}",
    NodeReason.DRAINING: "Node {node} is being drained by {actor}: {message}",
    NodeReason.UNCORDONED: "Node {node} was uncordoned by {actor}: {message}",
    NodeReason.LOST: (
        "Node {node} was lost: {message}. Its jobs recover without you. "
        "Act only if it stays lost in `keepstep node list`."
    ),
    NodeReason.NEEDS_ACTION: "Repair node {node} yourself: {message}",
    NodeReason.BREAKER_TRIPPED: "{message}",
    NodeReason.BREAKER_RESET: "The circuit breaker was reset by {actor}: {message}",
    NodeReason.NO_NODE_LEFT: "{message}",
}
AUDITED = (
    NodeReason.CORDONED,
    NodeReason.DRAINING,
    NodeReason.REPAIR_STARTED,
    NodeReason.UNCORDONED,
)
# Events whose notification quotes the job, and what its owner must do.
ADVICE = {
    NoticeEvent.RESUME_DIFFERS: "Check what the script saves",
    NoticeEvent.SAVING_OVERDUE: (
        "KeepStep keeps trying. You must act unless its events say that it saves again"
    ),
    NoticeEvent.DIVERGED: (
        "You need not act if KeepStep has rolled back and the loss is normal again. "
        "Otherwise the job wastes its time"
    ),
    NoticeEvent.REPLICAS_DIFFER: (
        "You need not act if KeepStep has rolled back. Otherwise check the script"
    ),
    NoticeEvent.SLOWDOWN: "No state is at risk. Act only if the job stays slow",
}


@dataclass(frozen=True)
class Notification:
    """One message for all targets that want it.

    ``at``: Unix seconds. Without a project, only targets for all projects get it.
    """

    at: float
    event: str
    text: str
    node: str | None = None
    job_id: str | None = None
    project: str | None = None
    user: str | None = None  # who submitted the job
    id: int | None = None  # assigned by the store, increasing


def merge_texts(notifications: Sequence[Notification]) -> str:
    """Return the text of one message. Several notifications get a count, and a line each."""
    lines = [" ".join(one.text.split()) for one in notifications[:MAX_LINES]]
    if len(notifications) > MAX_LINES:
        lines.append(f"And {len(notifications) - MAX_LINES:,} more.")
    if len(notifications) > 1:
        counts = Counter(one.event for one in notifications)
        lines.insert(0, ", ".join(f"{count:,} {event}" for event, count in counts.items()))
    return "\n".join(lines)


def build_node_notifications(events: Iterable[NodeEventRecord]) -> list[Notification]:
    """Return a notification for each node event that has a text in ``TEXTS``."""
    return [
        Notification(
            event.at, event.reason, TEXTS[event.reason].format_map(vars(event)), event.node
        )
        for event in events
        if event.reason in TEXTS
    ]


def build_job_notifications(update: JobUpdate) -> list[Notification]:
    """Return the notifications for a job's new warnings, its long pauses, and its end.

    They leave out the job's message, which may quote the script's output.
    """
    job = update.job
    news = (*_list_warnings(update), *_list_long_pauses(update), *_list_end(update))
    return [
        Notification(at, event, text, job_id=job.id, project=job.project, user=job.user)
        for at, event, text in news
    ]


class _JobNews(NamedTuple):
    """What a notification about a job would say."""

    at: float
    event: NoticeEvent
    text: str


def _list_warnings(update: JobUpdate) -> Iterator[_JobNews]:
    """Yield the update's newest warning of each kind in ``ADVICE``, quoted and with that advice."""
    job = update.job
    is_paused = job.stop_cause is StopCause.RESUME_DIFFERS
    verb = "is being suspended. It reports" if is_paused else "reports"
    newest_by_reason = {event.reason: event for event in update.events}
    for kind, advice in ADVICE.items():
        event = newest_by_reason.get(kind)
        if event:
            # As JSON, the job's text cannot end its quote or its line.
            quote = json.dumps(cut_text(event.message, MAX_QUOTE_CHARS), ensure_ascii=False)
            text = f"Job {job.name} {verb}: {quote}. See `keepstep events {job.id}`. {advice}."
            yield _JobNews(event.at, kind, text)


def _list_long_pauses(update: JobUpdate) -> Iterator[_JobNews]:
    job = update.job
    for event in filter(is_long_pause, update.events):
        text = (
            f"Job {job.name} is not training. {event.message}. "
            "It continues by itself once the cause is gone. "
            f"If `keepstep get {job.id}` still shows a fault, you must repair that."
        )
        yield _JobNews(event.at, NoticeEvent.LONG_PAUSE, text)


def _list_end(update: JobUpdate) -> Iterator[_JobNews]:
    """Yield the job's end or its need for action, but only in the update with that event."""
    job = update.job
    state_events = [event for event in update.events if event.reason == job.reason]
    if not state_events:
        return
    at = state_events[-1].at
    subject = f"Job {job.name}"
    if job.state is JobState.FAILED:
        text = f"{subject} failed with the reason {job.reason}. See `keepstep get {job.id}`."
        yield _JobNews(at, NoticeEvent.JOB_FAILED, text)
    elif job.reason == NoticeEvent.NEEDS_ACTION:
        text = f"{subject} waits until you act. See `keepstep get {job.id}`."
        yield _JobNews(at, NoticeEvent.NEEDS_ACTION, text)
    elif job.state is JobState.SUCCEEDED:
        text = f"{subject} succeeded. See `keepstep get {job.id}`."
        yield _JobNews(at, NoticeEvent.JOB_SUCCEEDED, text)


def audit_preemptions(update: JobUpdate) -> list[AuditRecord]:
    """Return entries for the audit log if the job preempts others, or was preempted.

    They never quote the job.
    """
    entries = []
    for event in update.events:
        # Audit only the events that the server has created. Those that the job's coordinator has
        # reported have a ``source_seq``.
        if event.reason in (EventReason.PREEMPTING, Reason.PREEMPTED) and event.source_seq is None:
            # The source CONTROL means that the server alone wrote the message. Any other message
            # may contain text from the job, so replace it.
            detail = (
                event.message
                if event.source == CONTROL
                else "the job has left its nodes, and waits again"
            )
            entries.append(
                AuditRecord(
                    event.at,
                    KEEPSTEP,
                    event.reason,
                    update.job.id,
                    update.job.project,
                    detail=detail,
                )
            )
    return entries


def audit_automatic_cordons(events: Iterable[NodeEventRecord]) -> list[AuditRecord]:
    """Return entries for the audit log about what KeepStep itself does to nodes."""
    automatic = (event for event in events if event.actor == KEEPSTEP and event.reason in AUDITED)
    return [
        AuditRecord(event.at, KEEPSTEP, event.reason, event.node or "", detail=event.message)
        for event in automatic
    ]
