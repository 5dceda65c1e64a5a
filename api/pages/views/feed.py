"""The rows of the feed. PURE."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from api.pages.formats import to_local_time
from keepstep.reasons import EventReason, Reason
from orchestrator.core.insights.feed import (
    NOTABLE,
    FeedItem,
    FeedTone,
    FeedTopic,
    list_topic_reasons,
)
from orchestrator.core.insights.job_warnings import CURED_BY, is_cured
from orchestrator.core.model.entities import Job, JobEvent
from orchestrator.core.model.states import JobState
from orchestrator.core.nodes.advice import NodeAdvice, NodeStatus
from orchestrator.core.nodes.records import KEEPSTEP, NodeReason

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
    notable = NOTABLE.get(item.reason)
    day = {0: "Today", 1: "Yesterday"}.get(
        (to_local_time(now).date() - time.date()).days, f"{time:%A, %b} {time.day}, {time.year}"
    )
    shape, title = (SHAPES[notable.tone], notable.title) if notable else ("", item.reason)
    if item.is_over:
        shape = SHAPES[FeedTone.GOOD]
    return FeedRow(
        item,
        day,
        f"{time:%b} {time.day}",
        f"{time:%H:%M:%S}",
        shape,
        title,
        "" if item.actor == KEEPSTEP else item.actor,
    )


def sum_up_warnings(nodes: Mapping[str, NodeAdvice]) -> list[FeedItem]:
    """Return one item for all nodes that work despite a warning, if any.

    Their newest event may be about something else.
    """
    warned = [name for name, advice in nodes.items() if advice.status is NodeStatus.WARNING]
    if not warned:
        return []
    name = max(warned, key=lambda each: nodes[each].since)
    return [
        FeedItem(
            0,
            nodes[name].since,
            NodeReason.CONDITION_BEGAN,
            nodes[name].why or "",
            name,
            other_nodes=len(warned) - 1,
        )
    ]


def has_overcome(job: Job, item: FeedItem, warnings: Sequence[JobEvent]) -> bool:
    """Return whether the job's record shows that the trouble of ``item`` is over."""
    # No event `Recovered` follows if the ranks have trained on.
    if item.reason == Reason.UNREACHABLE:
        return (
            job.state in (JobState.RUNNING, JobState.SUCCEEDED) and job.reason != Reason.UNREACHABLE
        )
    if item.reason == Reason.NON_FINITE:  # it precedes the warning `Diverged` in its generation
        diverged = {
            (each.attempt, each.generation)
            for each in warnings
            if each.reason == EventReason.DIVERGED
        }
        return (item.attempt, item.generation) in diverged and is_cured(
            EventReason.DIVERGED, job, warnings
        )
    return item.reason in CURED_BY and is_cured(item.reason, job, warnings)
