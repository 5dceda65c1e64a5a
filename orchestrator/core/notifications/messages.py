"""Decides what notifications report, and which of KeepStep's own changes go into the audit log.

PURE. A notification is saved together with the change that it reports, and sent afterwards.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum

from keepstep.protocol.sanitizing import cut_text
from keepstep.reasons import CONTROL, EventReason, Reason
from orchestrator.core.access.permissions import AuditRecord
from orchestrator.core.actions import JobUpdate
from orchestrator.core.lifecycle.pauses import is_long_pause
from orchestrator.core.model.states import JobState
from orchestrator.core.nodes.records import DAY, KEEPSTEP, NodeEventRecord, NodeReason


class NoticeEvent(StrEnum):
    """The events that a target can choose. The values are public API."""

    JOB_SUCCEEDED = "JobSucceeded"
    JOB_FAILED = "JobFailed"
    LONG_PAUSE = "LongPause"
    SAVING_OVERDUE = "SavingOverdue"
    DIVERGED = "Diverged"
    REPLICAS_DIFFER = "ReplicasDiffer"
    SLOWDOWN = "Slowdown"
    RESUME_DIFFERS = "ResumeDiffers"
    CURVE_JUMPED = "CurveJumped"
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
QUOTED = 500  # characters of a job's own text in a notification
TEXTS: dict[str, str] = {
    NodeReason.CORDONED: "Node {node} was cordoned by {actor}: {message}",
    NodeReason.DRAINING: "Node {node} is being drained by {actor}: {message}",
    NodeReason.UNCORDONED: "Node {node} was uncordoned by {actor}: {message}",
    NodeReason.LOST: (
        "Node {node} was lost: {message}. Its jobs recover without you. "
        "Act only if it stays lost in `keepstep node list`."
    ),
    NodeReason.BREAKER_TRIPPED: "{message}",
    NodeReason.BREAKER_RESET: "The circuit breaker was reset by {actor}: {message}",
    NodeReason.NO_NODE_LEFT: "{message}",
}
# Events whose notification quotes the job, and what its owner must do.
ADVICE = {
    NoticeEvent.RESUME_DIFFERS: "Check what the script saves",
    NoticeEvent.CURVE_JUMPED: "Check what the script saves",
    NoticeEvent.SAVING_OVERDUE: (
        "KeepStep keeps trying. You must act unless the event SavingResumed has followed"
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
    affected: tuple[str, ...] = ()  # the projects that have used ``node``; the store fills it in
    id: int | None = None  # assigned by the store, increasing
    episode: str | None = None  # notifications with the same one repeat each other
    others: tuple[
        str, ...
    ] = ()  # nodes or job ids of the notifications that were merged into this one

    @property
    def message_id(self) -> str:
        """The same in every retry.

        It includes the time, because ids repeat after a backup is restored.
        """
        return f"msg_{self.id or 0}_{round(self.at * 1000)}"


def build_node_notifications(events: Iterable[NodeEventRecord]) -> list[Notification]:
    notifications = (
        Notification(e.at, e.reason, TEXTS[e.reason].format_map(vars(e)), e.node)
        for e in events
        if e.reason in TEXTS
    )
    return [
        replace(notification, episode=f"{notification.node} lost")
        if notification.event == NodeReason.LOST
        else notification
        for notification in notifications
    ]


def build_job_notifications(step: JobUpdate) -> list[Notification]:
    """Return notifications if the job seems wrong or slow, no longer saves or trains, succeeds or
    fails.

    They leave out the job's message, which may quote the script's output. A sweep or study speaks
    for its members, unless one now waits for its user or suffers an outage.
    """
    job = step.job
    notifications: list[Notification] = []

    def add(at: float, event: NoticeEvent, text: str) -> None:
        if (
            not job.member_of
            or job.is_paused_by_verification
            or event in (NoticeEvent.LONG_PAUSE, NoticeEvent.SAVING_OVERDUE)
        ):
            notifications.append(
                Notification(
                    at,
                    event,
                    text,
                    job_id=job.id,
                    project=job.project,
                    episode=_episode(step, event),
                )
            )

    reports = "is being suspended. It reports" if job.is_paused_by_verification else "reports"
    newest = {event.reason: event for event in step.events}
    # A sweep that ends takes over the warnings of its best member.
    if job.backlog.overdue_since is None:
        newest.pop(NoticeEvent.SAVING_OVERDUE, None)
    for kind, advice in ADVICE.items():
        event = newest.get(kind)
        if event:
            # So that the text cannot end its quote or its line.
            quote = json.dumps(cut_text(event.message, QUOTED), ensure_ascii=False)
            add(
                event.at,
                kind,
                f"Job {job.name} {reports}: {quote}. See `keepstep events {job.id}`. {advice}.",
            )
    for event in filter(is_long_pause, step.events):
        advice = (
            "It continues by itself once the cause is gone. "
            f"If `keepstep get {job.id}` still shows a fault, you must repair that."
        )
        add(
            event.at,
            NoticeEvent.LONG_PAUSE,
            f"Job {job.name} is not training. {event.message}. {advice}",
        )
    subject = f"{job.kind.capitalize()} {job.name}"
    command = "report" if job.set_state else "get"
    for event in [event for event in step.events if event.reason == job.reason][-1:]:
        if job.state is JobState.FAILED:
            add(
                event.at,
                NoticeEvent.JOB_FAILED,
                f"{subject} failed with the reason {job.reason}. See `keepstep get {job.id}`.",
            )
        elif job.state is JobState.SUCCEEDED:
            add(
                event.at,
                NoticeEvent.JOB_SUCCEEDED,
                f"{subject} {'has its answer' if job.spec.study else 'succeeded'}. "
                f"See `keepstep {command} {job.id}`.",
            )
    return notifications


def _episode(step: JobUpdate, event: NoticeEvent) -> str | None:
    """A pause while checkpoints are overdue is the same outage.

    A job that now waits for its user is always news.
    """
    job = step.job
    lacks_checkpoints = job.backlog.lacks_checkpoints
    if event is NoticeEvent.SAVING_OVERDUE or (
        event is NoticeEvent.LONG_PAUSE and lacks_checkpoints
    ):
        return f"{job.id} overdue {job.backlog.overdue_since} {lacks_checkpoints}"
    if event not in ADVICE:
        return None
    restarts = any(each.reason == EventReason.FAILURE for each in step.events)
    # The owner must still hear if that has not helped.
    if restarts and event in (NoticeEvent.DIVERGED, NoticeEvent.REPLICAS_DIFFER):
        return f"{job.id} {event} rollback"
    return f"{job.id} {event} {job.paused_attempt}"


def audit_preemptions(step: JobUpdate) -> list[AuditRecord]:
    """Return entries for the audit log if the job preempts others, or was preempted.

    They never quote the job.
    """
    entries = []
    for event in step.events:
        if event.reason in (EventReason.PREEMPTING, Reason.PREEMPTED) and event.source_seq is None:
            detail = (
                event.message
                if event.source == CONTROL
                else f"attempt {event.attempt} has left its nodes, and the job waits again"
            )
            entries.append(
                AuditRecord(
                    event.at, KEEPSTEP, event.reason, step.job.id, step.job.project, detail=detail
                )
            )
    return entries


def audit_automatic_cordons(events: Iterable[NodeEventRecord]) -> list[AuditRecord]:
    """Return entries for the audit log if KeepStep itself takes a node out or back."""
    own = (
        e
        for e in events
        if e.actor == KEEPSTEP
        and e.reason in (NodeReason.CORDONED, NodeReason.DRAINING, NodeReason.UNCORDONED)
    )
    return [AuditRecord(e.at, KEEPSTEP, e.reason, e.node or "", detail=e.message) for e in own]
