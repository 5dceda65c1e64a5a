"""Decides what notifications report, who gets them, and when to send again. PURE.

A notification is saved together with the change that it reports, and sent afterwards. One that asks
for a person has the sentences of the status.

The same rules say which of KeepStep's own changes go into the audit log.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from urllib.parse import unquote

from keepstep.protocol.reasons import CONTROL, EventReason, Reason
from orchestrator.accounts.model import ALL_PROJECTS, AuditRecord
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.pauses import is_long_pause
from orchestrator.nodes.model.records import KEEPSTEP, NodeEventRecord, NodeReason
from orchestrator.nodes.rules.plan import NodePlan
from orchestrator.status.rules import (
    JobNeed,
    describe_overdue_saves,
    describe_pause,
    describe_warning,
    find_job_need,
)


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
    NODE_NEEDS_ACTION = "NodeNeedsAction"
    BREAKER_TRIPPED = "BreakerTripped"


_WARNINGS = (
    NoticeEvent.RESUME_DIFFERS,
    NoticeEvent.DIVERGED,
    NoticeEvent.REPLICAS_DIFFER,
    NoticeEvent.SLOWDOWN,
)
TEST = "Test"  # the event of a test notification, which no target can refuse
AFFECTED_S = 900.0  # news about a node concerns the jobs that ran on it within this time
MAX_LINES = 10  # notifications whose text a message shows
AUDITED = (
    NodeReason.CORDONED,
    NodeReason.DRAINING,
    NodeReason.REPAIR_STARTED,
    NodeReason.UNCORDONED,
)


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


def build_node_notifications(plan: NodePlan) -> list[Notification]:
    """Return a notification for each node that now needs a person, and for a tripped breaker."""
    requests = [
        Notification(change.now, NoticeEvent.NODE_NEEDS_ACTION, change.request, change.record.name)
        for change in plan.changes
        if change.request
    ]
    return requests + [
        Notification(event.at, NoticeEvent.BREAKER_TRIPPED, event.message)
        for event in plan.events
        if event.reason == NodeReason.BREAKER_TRIPPED
    ]


def build_job_notifications(update: JobUpdate) -> list[Notification]:
    """Return the notifications for a job's new warnings, its long pauses, and its end."""
    job = update.job
    newest = {(event.reason, is_long_pause(event)): event for event in update.events}
    return [
        Notification(need.at, kind, need.message, job_id=job.id, project=job.project, user=job.user)
        for event in newest.values()
        for kind, need in _list_news(job, event)
        if need
    ]


def _list_news(job: Job, event: JobEvent) -> Iterator[tuple[str, JobNeed | None]]:
    """Yield what an event is worth reporting as.

    That leaves out the job's message, which may quote the script's output.
    """
    is_halted = job.state is JobState.SUSPENDED and job.reason == Reason.NEEDS_ACTION
    if is_long_pause(event):
        pause = describe_pause(job, event.at)
        yield NoticeEvent.LONG_PAUSE, pause and pause._replace(evidence="")
    elif event.reason == job.reason and job.state is JobState.SUCCEEDED:
        yield NoticeEvent.JOB_SUCCEEDED, JobNeed(event.reason, event.at, f"{job.name} succeeded")
    elif event.reason == job.reason and (job.state is JobState.FAILED or is_halted):
        need = find_job_need(job, (), event.at)
        kind = NoticeEvent.JOB_FAILED if job.state.final else NoticeEvent.NEEDS_ACTION
        yield kind, need and need._replace(at=event.at, evidence=job.reason)
    elif event.reason == EventReason.SAVING_OVERDUE:
        yield NoticeEvent.SAVING_OVERDUE, describe_overdue_saves(job)
    elif event.reason in _WARNINGS:
        yield event.reason, describe_warning(job, event)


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


MESSAGE_INTERVAL_S = 60.0  # between two tries to send to one target
GIVE_UP_S = 86400.0
MAX_TARGETS = 200
MAX_URL = 2000  # characters

WEBHOOKS = ("https", "http")
MAIL = ("mailtos", "mailto")
# We list what is allowed, because Apprise also has schemes that act on the server's machine: dbus,
# syslog, macosx and more.
CHATS = (
    "slack",
    "discord",
    "workflows",
    "gchat",
    "mmosts",
    "mmost",
    "rockets",
    "rocket",
    "zulip",
    "matrixs",
    "matrix",
    "tgram",
    "ntfys",
    "ntfy",
)
# The same for its options: template, attach, pgppub and others read a local file, and could send
# the server's token away.
OPTIONS = (
    "to",
    "cc",
    "bcc",
    "from",
    "name",
    "reply",
    "smtp",
    "user",
    "pass",
    "mode",
    "verify",
    "token",
    "channel",
    "team",
    "botname",
    "thread",
    "topic",
    "priority",
    "image",
    "api-version",
    "pa",
    "route",
)

CLUSTER_EVENTS = (NoticeEvent.BREAKER_TRIPPED,)
SETTING = "webhook_url"  # the name of the target that stands for this setting
_NOT_FOR_SETTING = (
    NoticeEvent.JOB_SUCCEEDED,
    NoticeEvent.COST_WARNING,
    NoticeEvent.COST_LIMIT_REACHED,
)
SETTING_EVENTS = tuple(event for event in NoticeEvent if event not in _NOT_FOR_SETTING)


@dataclass(frozen=True)
class DeliveryHealth:
    """How sending to a target went. Times are Unix seconds."""

    sent_at: float | None = None
    failed_at: float | None = None
    error: str = ""  # of the last failure; it stays after a success
    dropped: int = 0  # notifications that the target never got

    @property
    def is_failing(self) -> bool:
        return (self.failed_at or 0.0) > (self.sent_at or 0.0)

    def is_due(self, now: float) -> bool:
        """Return whether the last try is long enough ago. The clock may have been set back."""
        tried_at = max(self.sent_at or 0.0, self.failed_at or 0.0)
        return abs(now - tried_at) >= MESSAGE_INTERVAL_S


@dataclass(frozen=True)
class NotificationTarget:
    """A webhook, mailbox or chat that gets notifications."""

    name: str
    project: str
    events: tuple[str, ...]  # empty for all
    service: str  # the scheme of its URL
    sealed: str | None  # its URL and signing secret; None for the setting
    created_at: float
    user: str | None = None  # it hears only about this user's jobs
    health: DeliveryHealth = DeliveryHealth()
    id: int | None = None  # assigned by the store, never used twice

    def wants(self, notification: Notification, node_projects: Collection[str]) -> bool:
        """Return whether it gets a notification. ``node_projects``: they have used its node."""
        return (
            self.project in (ALL_PROJECTS, notification.project, *node_projects)
            and self.user in (None, notification.user)
            and (not self.events or notification.event in self.events)
        )


def url_scheme(url: str) -> str:
    return url.partition("://")[0].lower()


def url_problem(url: str) -> str | None:
    """Return why a target may not have this URL; None if it may. The text never quotes the URL."""
    if len(url) > MAX_URL or not re.fullmatch(r"[!-~]+", url):
        return f"must have 1 to {MAX_URL} ASCII characters and no spaces; write a space as %20"
    if "://" not in url or url_scheme(url) not in (*WEBHOOKS, *MAIL, *CHATS):
        return (
            "must start with one of "
            f"{', '.join(f'{name}://' for name in (*WEBHOOKS, *MAIL, *CHATS))}"
        )
    if url_scheme(url) in WEBHOOKS:
        return None
    # Mail and chats go through Apprise, where some options read local files.
    _, *options = re.split("[?&;]", url)
    for number, option in enumerate(options, start=1):
        name, _, _ = option.partition("=")
        if option and unquote(name).lower() not in OPTIONS:
            return (
                f"option {number} is not allowed; remove it, or write ? & ; "
                f"in a password as %3F %26 %3B. Allowed: {', '.join(OPTIONS)}"
            )
    return None
