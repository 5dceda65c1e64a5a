"""The rows of the feed, which lists the events of all jobs and nodes. PURE."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from api.pages.formats import to_local_time
from keepstep.protocol.reasons import EventReason, Reason
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.feed import (
    NOTABLE,
    FeedItem,
    FeedTone,
    FeedTopic,
    list_topic_reasons,
)
from orchestrator.jobs.rules.insights.job_warnings import CURED_BY, is_cured
from orchestrator.nodes.model.records import KEEPSTEP, NodeReason
from orchestrator.nodes.rules.advice import NodeAdvice, NodeStatus

FILTERS = {
    "notable": "All notable",
    FeedTopic.ENDS: "Jobs that ended",
    FeedTopic.FAILURES: "Failures and recoveries",
    FeedTopic.PREEMPTIONS: "Preemptions",
    FeedTopic.WARNINGS: "Warnings",
    FeedTopic.NODES: "Nodes",
    "all": "Every event",
}
SHAPES = {
    FeedTone.GOOD: "succeeded",
    FeedTone.NEUTRAL: "cancelled",
    FeedTone.WARNING: "warning",
    FeedTone.BAD: "failed",
}
# The reasons that ``has_overcome`` knows.
DECIDED_BY_JOB = (*CURED_BY, Reason.NON_FINITE, Reason.UNREACHABLE)
# Why trouble is over. Its own message still sounds urgent.
OUTCOMES: dict[str, str] = {
    **dict.fromkeys((*CURED_BY, Reason.NON_FINITE), "The job rolled back, and got past it."),
    **dict.fromkeys(list_topic_reasons(FeedTopic.FAILURES), "The job recovered."),
    **dict.fromkeys(list_topic_reasons(FeedTopic.NODES), "In service now."),
    EventReason.CHECKPOINT_FAILED: "A later checkpoint was saved.",
    EventReason.SAVING_OVERDUE: "Saving resumed.",
}


class FeedRow(NamedTuple):
    """One event as the feed shows it.

    ``shape``: one of symbols.html; empty if the event is not notable. ``by``: the person who caused
    a node's event.
    """

    item: FeedItem
    day: str
    date: str
    clock: str
    shape: str
    title: str
    by: str

    @property
    def outcome(self) -> str | None:
        return OUTCOMES.get(self.item.reason) if self.item.is_over else None


def build_feed_row(item: FeedItem, now: float) -> FeedRow:
    time = to_local_time(item.at)
    days_ago = (to_local_time(now).date() - time.date()).days
    full_date = f"{time:%A, %b} {time.day}, {time.year}"
    notable = NOTABLE.get(item.reason)
    shape = SHAPES[notable.tone] if notable else ""
    if item.is_over:  # the trouble has passed
        shape = SHAPES[FeedTone.GOOD]
    return FeedRow(
        item=item,
        day={0: "Today", 1: "Yesterday"}.get(days_ago, full_date),
        date=f"{time:%b} {time.day}",
        clock=f"{time:%H:%M:%S}",
        shape=shape,
        title=notable.title if notable else item.reason,
        by="" if item.actor == KEEPSTEP else item.actor,
    )


def sum_up_warnings(nodes: Mapping[str, NodeAdvice]) -> list[FeedItem]:
    """Return one item for all nodes that work despite a warning, if any.

    The item describes the newest warning, and counts the other nodes. It comes from the nodes'
    status and not from their events, because a node's newest event may be about something else.
    """
    warned_nodes = [name for name, advice in nodes.items() if advice.status is NodeStatus.WARNING]
    if not warned_nodes:
        return []
    latest_node = max(warned_nodes, key=lambda each: nodes[each].since)
    return [
        FeedItem(
            0,  # this item is not stored, so it has no id
            nodes[latest_node].since,
            NodeReason.CONDITION_BEGAN,
            nodes[latest_node].why or "",
            latest_node,
            other_nodes=len(warned_nodes) - 1,
        )
    ]


def has_overcome(job: Job, item: FeedItem, warnings: Sequence[JobEvent]) -> bool:
    """Return whether the job's record shows that the trouble of ``item`` is over.

    An unreachable job must run again. The other trouble, such as a NaN loss, must be cured: the job
    has rolled back to an earlier state, and has trained past the problem.
    """
    # Ask the job's state, because no `Recovered` event follows if the ranks just kept training.
    if item.reason == Reason.UNREACHABLE:
        return (
            job.state in (JobState.RUNNING, JobState.SUCCEEDED) and job.reason != Reason.UNREACHABLE
        )
    # A rollback cures only warnings, and this event is not one. But a `Diverged` warning follows it
    # in the same generation (one start of the ranks), so ask about that warning.
    if item.reason == Reason.NON_FINITE:
        diverged_generations = {
            (warning.attempt, warning.generation)
            for warning in warnings
            if warning.reason == EventReason.DIVERGED
        }
        return (item.attempt, item.generation) in diverged_generations and is_cured(
            EventReason.DIVERGED, job, warnings
        )
    return item.reason in CURED_BY and is_cured(item.reason, job, warnings)
