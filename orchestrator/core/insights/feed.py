"""Which events of jobs and nodes are worth a look in the morning. PURE."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import NamedTuple

from keepstep.reasons import CONTROL, WARNINGS, EventReason, Reason
from orchestrator.core.model.states import JobState
from orchestrator.core.nodes.records import NodeReason


class Topic(StrEnum):
    ENDS = "ends"
    FAILURES = "failures"
    PREEMPTIONS = "preemptions"
    WARNINGS = "warnings"
    NODES = "nodes"  # its reasons are those of node events; all others are those of job events


class Tone(StrEnum):
    GOOD = "good"
    NEUTRAL = "neutral"
    WARNING = "warning"
    BAD = "bad"


class Notable(NamedTuple):
    topic: Topic
    tone: Tone
    title: str


_FAILED = (
    Reason.USER_ERROR, Reason.INCOMPLETE, Reason.NO_PROGRESS, Reason.BUDGET_SPENT, Reason.NO_VALID_CHECKPOINT, Reason.UNSUITED_CHECKPOINT,
    Reason.STORAGE_REFUSED, Reason.RUN_TIMEOUT, Reason.CANNOT_START, Reason.MEMBERS_FAILED, Reason.INCONCLUSIVE,
)  # fmt: skip
# By reason. A row here puts an event into the feed and its filter, and a warning also into the summary.
NOTABLE: dict[str, Notable] = {
    Reason.COMPLETED: Notable(Topic.ENDS, Tone.GOOD, "Succeeded"),
    Reason.CANCELLED: Notable(Topic.ENDS, Tone.NEUTRAL, "Cancelled"),
    Reason.PARENT_ENDED: Notable(Topic.ENDS, Tone.NEUTRAL, "Cancelled"),
    **dict.fromkeys(_FAILED, Notable(Topic.ENDS, Tone.BAD, "Failed")),
    Reason.NON_FINITE: Notable(Topic.ENDS, Tone.BAD, "NaN or infinite"),  # also reported by a job that goes on
    EventReason.FAILURE: Notable(Topic.FAILURES, Tone.WARNING, "Interrupted"),
    EventReason.RECOVERED: Notable(Topic.FAILURES, Tone.GOOD, "Recovered"),
    Reason.GROUP_LOST: Notable(Topic.FAILURES, Tone.WARNING, "Attempt lost"),
    Reason.UNREACHABLE: Notable(Topic.FAILURES, Tone.WARNING, "Unreachable"),
    Reason.PREEMPTED: Notable(Topic.PREEMPTIONS, Tone.NEUTRAL, "Preempted"),
    **dict.fromkeys(WARNINGS, Notable(Topic.WARNINGS, Tone.WARNING, "Warning")),
    EventReason.SAVING_OVERDUE: Notable(Topic.WARNINGS, Tone.BAD, "Saving overdue"),
    EventReason.SAVING_RESUMED: Notable(Topic.FAILURES, Tone.GOOD, "Saves again"),
    EventReason.DIVERGED: Notable(Topic.WARNINGS, Tone.BAD, "Diverged"),
    EventReason.REPLICAS_DIFFER: Notable(Topic.WARNINGS, Tone.BAD, "Replicas differ"),
    EventReason.SLOWDOWN: Notable(Topic.WARNINGS, Tone.WARNING, "Slowdown"),
    EventReason.LONG_PAUSE: Notable(Topic.WARNINGS, Tone.WARNING, "Long pause"),
    EventReason.CHECKPOINT_FAILED: Notable(Topic.WARNINGS, Tone.WARNING, "Save failed"),
    EventReason.CHECKPOINT_UNVERIFIED: Notable(Topic.WARNINGS, Tone.WARNING, "Restore test failed"),
    EventReason.STATE_UNUSABLE: Notable(Topic.WARNINGS, Tone.WARNING, "State unusable"),
    EventReason.COST_WARNING: Notable(Topic.WARNINGS, Tone.WARNING, "Cost warning"),
    Reason.COST_LIMIT_REACHED: Notable(Topic.WARNINGS, Tone.BAD, "Cost limit reached"),
    Reason.SECRETS_LOCKED: Notable(Topic.WARNINGS, Tone.WARNING, "Secrets locked"),
    NodeReason.CONDITION_BEGAN: Notable(Topic.NODES, Tone.WARNING, "Node problem"),
    NodeReason.LOST: Notable(Topic.NODES, Tone.BAD, "Node lost"),
    NodeReason.CORDONED: Notable(Topic.NODES, Tone.WARNING, "Cordoned"),
    NodeReason.DRAINING: Notable(Topic.NODES, Tone.WARNING, "Draining"),
    NodeReason.UNCORDONED: Notable(Topic.NODES, Tone.GOOD, "Uncordoned"),
    NodeReason.BREAKER_TRIPPED: Notable(Topic.NODES, Tone.BAD, "Breaker tripped"),
    NodeReason.NO_NODE_LEFT: Notable(Topic.NODES, Tone.BAD, "No node left"),
}
ENDED_BY: dict[str, str] = {
    EventReason.SAVING_OVERDUE: EventReason.SAVING_RESUMED,
    EventReason.CHECKPOINT_FAILED: EventReason.CHECKPOINT_COMMITTED,
    **dict.fromkeys((EventReason.FAILURE, Reason.GROUP_LOST, Reason.UNREACHABLE), EventReason.RECOVERED),
}
TROUBLE = [str(reason) for reason, notable in NOTABLE.items() if notable.tone in (Tone.WARNING, Tone.BAD)]
OVERVIEW_ROWS = 15


@dataclass(frozen=True)
class FeedItem:
    """An event of a job, of a node, or (without ``name``) of the cluster. ``state``: the job's state now. ``actor``: only for nodes."""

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
class Summary:
    """``ended``: jobs by final state. ``events``: notable events of jobs by reason. ``nodes``: how many had trouble or were taken out."""

    ended: dict[str, int]
    events: dict[str, int]
    nodes: int

    def count(self, topic: str) -> int:
        return sum(count for reason, count in self.events.items() if NOTABLE[reason].topic == topic)


def reasons(*topics: Topic) -> list[str]:
    return [str(reason) for reason, notable in NOTABLE.items() if notable.topic in topics]


def rank_overview(newest: Sequence[FeedItem]) -> list[FeedItem]:
    """Return the trouble that matters most first. ``newest``: one item per job and reason, and up to two per reason of nodes."""
    times = {(item.job_id, item.reason): item.at for item in newest}

    def is_over(item: FeedItem) -> bool:
        trains_again = NOTABLE[item.reason].topic is Topic.FAILURES and item.state in (JobState.RUNNING, JobState.SUCCEEDED)
        has_ended = times.get((item.job_id, ENDED_BY.get(item.reason, "")), 0.0) > item.at
        return item.is_over or has_ended or (trains_again and item.reason != Reason.UNREACHABLE)  # an unreachable job keeps its state

    def order(item: FeedItem) -> tuple[float, ...]:
        is_final = item.state is not None and item.state.final
        return item.is_over, item.job_id is None, NOTABLE[item.reason].tone is not Tone.BAD, is_final, -item.at

    items = [replace(item, is_over=is_over(item)) for item in newest if item.reason in TROUBLE]
    return sorted(items, key=order)[:OVERVIEW_ROWS]
