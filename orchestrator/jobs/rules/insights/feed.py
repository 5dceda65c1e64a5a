"""Which events of jobs and nodes are worth a look in the morning. PURE."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import NamedTuple

from keepstep.protocol.reasons import CONTROL, WARNINGS, EventReason, Reason
from orchestrator.jobs.model.states import JobState
from orchestrator.nodes.model.records import NodeReason


class FeedTopic(StrEnum):
    ENDS = "ends"
    FAILURES = "failures"
    PREEMPTIONS = "preemptions"
    WARNINGS = "warnings"
    NODES = "nodes"  # its reasons are those of node events; all others are those of job events


class FeedTone(StrEnum):
    GOOD = "good"
    NEUTRAL = "neutral"
    WARNING = "warning"
    BAD = "bad"


class NotableReason(NamedTuple):
    topic: FeedTopic
    tone: FeedTone
    title: str


_FAILED = (
    Reason.USER_ERROR,
    Reason.INCOMPLETE,
    Reason.NO_PROGRESS,
    Reason.BUDGET_SPENT,
    Reason.NO_VALID_CHECKPOINT,
    Reason.UNSUITED_CHECKPOINT,
    Reason.STORAGE_REFUSED,
    Reason.RUN_TIMEOUT,
    Reason.CANNOT_START,
)
# By reason. A row here puts an event into the feed and its filter, and a warning also into the
# summary.
NOTABLE: dict[str, NotableReason] = {
    Reason.COMPLETED: NotableReason(FeedTopic.ENDS, FeedTone.GOOD, "Succeeded"),
    Reason.CANCELLED: NotableReason(FeedTopic.ENDS, FeedTone.NEUTRAL, "Cancelled"),
    Reason.PARENT_ENDED: NotableReason(FeedTopic.ENDS, FeedTone.NEUTRAL, "Cancelled"),
    **dict.fromkeys(_FAILED, NotableReason(FeedTopic.ENDS, FeedTone.BAD, "Failed")),
    # Also reported by a job that goes on.
    Reason.NON_FINITE: NotableReason(FeedTopic.ENDS, FeedTone.BAD, "NaN or infinite"),
    EventReason.FAILURE: NotableReason(FeedTopic.FAILURES, FeedTone.WARNING, "Interrupted"),
    EventReason.RECOVERED: NotableReason(FeedTopic.FAILURES, FeedTone.GOOD, "Recovered"),
    Reason.GROUP_LOST: NotableReason(FeedTopic.FAILURES, FeedTone.WARNING, "Attempt lost"),
    Reason.UNREACHABLE: NotableReason(FeedTopic.FAILURES, FeedTone.WARNING, "Unreachable"),
    Reason.PREEMPTED: NotableReason(FeedTopic.PREEMPTIONS, FeedTone.NEUTRAL, "Preempted"),
    **dict.fromkeys(WARNINGS, NotableReason(FeedTopic.WARNINGS, FeedTone.WARNING, "Warning")),
    EventReason.SAVING_OVERDUE: NotableReason(FeedTopic.WARNINGS, FeedTone.BAD, "Saving overdue"),
    EventReason.SAVING_RESUMED: NotableReason(FeedTopic.FAILURES, FeedTone.GOOD, "Saves again"),
    EventReason.DIVERGED: NotableReason(FeedTopic.WARNINGS, FeedTone.BAD, "Diverged"),
    EventReason.REPLICAS_DIFFER: NotableReason(FeedTopic.WARNINGS, FeedTone.BAD, "Replicas differ"),
    EventReason.SLOWDOWN: NotableReason(FeedTopic.WARNINGS, FeedTone.WARNING, "Slowdown"),
    EventReason.LONG_PAUSE: NotableReason(FeedTopic.WARNINGS, FeedTone.WARNING, "Long pause"),
    EventReason.CHECKPOINT_FAILED: NotableReason(
        FeedTopic.WARNINGS, FeedTone.WARNING, "Save failed"
    ),
    EventReason.CHECKPOINT_UNVERIFIED: NotableReason(
        FeedTopic.WARNINGS, FeedTone.WARNING, "Check failed"
    ),
    EventReason.STATE_UNUSABLE: NotableReason(
        FeedTopic.WARNINGS, FeedTone.WARNING, "State unusable"
    ),
    EventReason.COST_WARNING: NotableReason(FeedTopic.WARNINGS, FeedTone.WARNING, "Cost warning"),
    Reason.COST_LIMIT_REACHED: NotableReason(
        FeedTopic.WARNINGS, FeedTone.BAD, "Cost limit reached"
    ),
    Reason.SECRETS_LOCKED: NotableReason(FeedTopic.WARNINGS, FeedTone.WARNING, "Secrets locked"),
    NodeReason.CONDITION_BEGAN: NotableReason(FeedTopic.NODES, FeedTone.WARNING, "Node problem"),
    NodeReason.LOST: NotableReason(FeedTopic.NODES, FeedTone.BAD, "Node lost"),
    NodeReason.CORDONED: NotableReason(FeedTopic.NODES, FeedTone.WARNING, "Cordoned"),
    NodeReason.DRAINING: NotableReason(FeedTopic.NODES, FeedTone.WARNING, "Draining"),
    NodeReason.UNCORDONED: NotableReason(FeedTopic.NODES, FeedTone.GOOD, "Uncordoned"),
    NodeReason.BREAKER_TRIPPED: NotableReason(FeedTopic.NODES, FeedTone.BAD, "Breaker tripped"),
    NodeReason.NO_NODE_LEFT: NotableReason(FeedTopic.NODES, FeedTone.BAD, "No node left"),
}
ENDED_BY: dict[str, str] = {
    EventReason.SAVING_OVERDUE: EventReason.SAVING_RESUMED,
    EventReason.CHECKPOINT_FAILED: EventReason.CHECKPOINT_COMMITTED,
    **dict.fromkeys(
        (EventReason.FAILURE, Reason.GROUP_LOST, Reason.UNREACHABLE), EventReason.RECOVERED
    ),
}
TROUBLE = [
    str(reason)
    for reason, notable in NOTABLE.items()
    if notable.tone in (FeedTone.WARNING, FeedTone.BAD)
]
OVERVIEW_ROWS = 15


@dataclass(frozen=True)
class FeedItem:
    """An event of a job, of a node, or (without ``name``) of the cluster.

    ``state``: the job's state now. ``actor``: only for nodes.
    """

    id: int
    at: float
    reason: str
    message: str
    name: str | None
    job_id: str | None = None
    state: JobState | None = None
    actor: str = ""
    source: str = CONTROL
    attempt: int | None = None
    generation: int | None = None
    other_nodes: int = 0  # in an overview: how many more nodes share the ``count``
    count: int = 1  # in an overview: of the events for which this newest one stands
    is_over: bool = False  # in an overview: it needs no action


@dataclass(frozen=True)
class FeedCounts:
    """The counts for the feed's summary.

    ``ended``: jobs by final state. ``events``: notable events of jobs by reason. ``nodes``: how
    many had trouble or were taken out.
    """

    ended: dict[str, int]
    events: dict[str, int]
    nodes: int

    def count(self, topic: str) -> int:
        """Return the number of job events that belong to a ``FeedTopic``."""
        return sum(count for reason, count in self.events.items() if NOTABLE[reason].topic == topic)


def list_topic_reasons(*topics: FeedTopic) -> list[str]:
    return [str(reason) for reason, notable in NOTABLE.items() if notable.topic in topics]


def rank_overview(newest: Sequence[FeedItem]) -> list[FeedItem]:
    """Return the trouble that matters most first.

    ``newest``: the newest event per job and reason, and up to two per reason of nodes. Trouble is
    over if a later event has ended it, or if a job trains again after a failure.
    """
    time_by_job_and_reason = {(item.job_id, item.reason): item.at for item in newest}

    def is_over(item: FeedItem) -> bool:
        trains_again = NOTABLE[item.reason].topic is FeedTopic.FAILURES and item.state in (
            JobState.RUNNING,
            JobState.SUCCEEDED,
        )
        ending_reason = ENDED_BY.get(item.reason, "")
        has_ended = time_by_job_and_reason.get((item.job_id, ending_reason), 0.0) > item.at
        # An unreachable job keeps its state, so RUNNING proves nothing for it.
        return item.is_over or has_ended or (trains_again and item.reason != Reason.UNREACHABLE)

    def sort_key(item: FeedItem) -> tuple[float, ...]:
        # Open trouble comes first, then jobs before nodes, bad before warnings, live jobs before
        # ended ones, and the newest first.
        is_final = item.state is not None and item.state.final
        return (
            item.is_over,
            item.job_id is None,
            NOTABLE[item.reason].tone is not FeedTone.BAD,
            is_final,
            -item.at,
        )

    items = [replace(item, is_over=is_over(item)) for item in newest if item.reason in TROUBLE]
    return sorted(items, key=sort_key)[:OVERVIEW_ROWS]
