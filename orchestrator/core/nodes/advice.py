"""Explains a node to its operator: how it is, why, since when, what happens next, and what to do.

PURE.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

from orchestrator.core.model.entities import Wish
from orchestrator.core.nodes.checks import MAX_RETURNS, count_returns, return_check_at
from orchestrator.core.nodes.records import ClusterAlarms, NodeReason, NodeRecord, ServerCondition
from workers.contract.health import CheckLevel, Condition, HealthAction

BREAKER_TRIPPED = (
    "KeepStep cordoned half of the nodes in a short time, so it has stopped cordoning. "
    "Newly sick nodes still get jobs. "
    "Look for a common cause or a wrong health rule, then run `keepstep node reset-breaker -r "
    "REASON`."
)
NO_NODE_LEFT = (
    "Every node is cordoned, lost or without storage, so no job can start. "
    "`keepstep node list` says what to do about each."
)
HEAD_UNHEALTHY = "HeadUnhealthy"
HEAD_OUTDATED = (
    "The cluster's head runs an older KeepStep, so no job can start. "
    "Run `keepstep down --save-jobs`, and upgrade all machines."
)


class NodeStatus(StrEnum):
    """Wish and observation in one word."""

    HEALTHY = "healthy"
    WARNING = "warning"  # it has a problem, but takes jobs
    CORDONED = "cordoned"
    DRAINING = "draining"
    DRAINED = "drained"  # all jobs have left
    LOST = "lost"


@dataclass(frozen=True)
class NodeAdvice:
    """A node's status, explained to its operator.

    ``since``: Unix seconds. The texts are whole sentences; None: there is nothing to say.
    """

    status: NodeStatus
    since: float
    why: str | None = None
    next_step: str | None = None
    remedy: str | None = None


def raised_alarms(alarms: ClusterAlarms, head: NodeRecord | None) -> list[tuple[str, str, float]]:
    """Return the reason, message and start of each alarm that holds.

    ``head``: the record of Ray's head.
    """
    known = (
        (NodeReason.BREAKER_TRIPPED, BREAKER_TRIPPED, alarms.breaker_since),
        (NodeReason.NO_NODE_LEFT, NO_NODE_LEFT, alarms.no_node_since),
        *(
            (HEAD_UNHEALTHY, message, since)
            for message, since in (_head_problems(head) if head else ())
        ),
    )
    return [(reason, message, since) for reason, message, since in known if since is not None]


def _head_problems(head: NodeRecord) -> Iterator[tuple[str, float]]:
    """A head without jobs is in no list of nodes, but all jobs depend on it."""
    if head.seen.outdated:
        yield HEAD_OUTDATED, head.seen_since
    worst = next((one for one in head.conditions if one.action is not HealthAction.RECORD), None)
    if head.seen.is_server and worst is not None:
        clear = f"Then run {format_node_command('clear', head.name)}" if worst.latched else ""
        yield (
            (
                f"The cluster's head at {head.seen.address} has a problem: "
                f"{_text(worst.message, worst.remedy, clear)}"
            ),
            worst.since,
        )


def format_node_command(verb: str, name: str) -> str:
    return f"`keepstep node {verb} {shlex.quote(name)} -r REASON`"


def explain_node(record: NodeRecord, busy: bool, alarms: ClusterAlarms, now: float) -> NodeAdvice:
    """Explain a node. ``busy``: jobs hold it."""
    problems = [c for c in record.conditions if c.action is not HealthAction.RECORD]
    if not record.reachable:
        return _explain_lost_node(record, problems)
    if record.is_shutting_down:
        status = NodeStatus.DRAINING if busy else NodeStatus.DRAINED
        return NodeAdvice(
            status,
            now,
            _text("It is shutting down", *_reasons(record)),
            _text("It stops once its jobs have saved or moved"),
        )
    if record.cordon is not None:
        status = (
            NodeStatus.CORDONED
            if record.wish is Wish.CORDONED
            else NodeStatus.DRAINING
            if busy
            else NodeStatus.DRAINED
        )
        why = _text(
            *_reasons(record), *(c.message for c in problems[:1] if record.automatic is None)
        )
        following, remedy = _explain_return(record, busy, now)
        if record.seen.head:
            remedy = _text(
                "Keep it running: it is Ray's head, and all jobs restart if it stops", remedy or ""
            )
        jobs = _BY_DEADLINE if record.deadline else _JOBS[record.wish]
        return NodeAdvice(
            status,
            record.cordon.at,
            why,
            _text(jobs if busy else "It gets no jobs", following),
            remedy,
        )
    if record.lacks_storage:
        return _without_storage(record)
    checking = (
        "A check is running" if record.pending_check and not record.pending_check.routine else ""
    )
    if not problems:
        partly = "Some of its checks cannot work, so it may have faults that KeepStep does not see"
        why = _text(partly) if record.unavailable_checks and record.seen.gpus else None
        return NodeAdvice(
            NodeStatus.HEALTHY,
            max(record.seen_since, record.uncordoned_at or 0.0),
            why,
            _text(checking),
        )
    worst = problems[0]
    remedy = _text(
        worst.remedy,
        f"Then run {format_node_command('clear', record.name)}"
        if worst.latched or worst in record.found
        else "",
    )
    return NodeAdvice(
        NodeStatus.WARNING,
        worst.since,
        _text(worst.message),
        _text(_explain_no_cordon(record, worst, alarms), checking),
        remedy,
    )


_BY_DEADLINE = (
    "Its jobs move to other nodes. Those that cannot do so before its deadline save, "
    "and return to the queue"
)
_JOBS = {
    Wish.CORDONED: "Its jobs keep running, and it gets no new ones",
    Wish.DRAINING: "Its jobs move as soon as other nodes are free, and run here until then",
}


def _without_storage(record: NodeRecord) -> NodeAdvice:
    lack = next(c for c in record.found if c.type == ServerCondition.STORAGE_NOT_SHARED)
    following = (
        "It gets no new jobs, and returns by itself once it shares the storage"
        if record.is_worker
        else ""
    )
    head = "It is Ray's head, so all jobs need the storage there" if record.seen.head else ""
    return NodeAdvice(
        NodeStatus.WARNING, lack.since, lack.message, _text(following, head), lack.remedy
    )


def _explain_lost_node(record: NodeRecord, problems: list[Condition]) -> NodeAdvice:
    following = (
        "It stays cordoned when it rejoins"
        if record.cordon
        else "It takes jobs again when it rejoins"
    )
    forget = format_node_command("uncordon --force" if record.cordon else "clear", record.name)
    remedy = _text(
        *(c.remedy for c in problems if c.type == ServerCondition.UNREACHABLE),
        f"If it is gone for good, run {forget}",
    )
    if record.is_shut_down:
        return NodeAdvice(
            NodeStatus.DRAINED,
            record.seen_since,
            _text("It was shut down", *_reasons(record)),
            _text(following),
            remedy,
        )
    return NodeAdvice(
        NodeStatus.LOST,
        record.seen_since,
        _text("It left the cluster", *_reasons(record)),
        _text(following),
        remedy,
    )


def _reasons(record: NodeRecord) -> list[str]:
    """Return why the node is cordoned, by the cloud, by KeepStep and by a person."""
    reasons = [] if record.notice is None else [record.notice.reason]
    if record.automatic is not None:
        faults = record.faults
        clearing = "This fault is being cleared: " if record.pending_clear else ""
        reasons.append(
            clearing + faults[0].message
            if faults
            else f"It has not passed a check since this fault: {record.automatic.reason}"
        )
    if record.manual is not None:
        reasons.append(
            f"{'Drained' if record.manual.wish is Wish.DRAINING else 'Cordoned'} by "
            f"{record.manual.owner}: {record.manual.reason}"
        )
    return reasons


def _explain_return(record: NodeRecord, busy: bool, now: float) -> tuple[str, str | None]:
    """Return how a cordoned node returns, and what the operator must do for that."""
    name = record.name
    faults = record.faults
    uncordon = (
        f"To put it back in service, run {format_node_command('uncordon', name)}"
        if record.manual
        else ""
    )
    returns = "" if record.manual else ", and takes it back if it passes"
    if record.automatic is None:
        return "A check is running" if record.pending_check else "", _text(uncordon)
    if record.needs_repair and not record.pending_clear:
        latched = any(fault.latched for fault in faults)
        clear = (
            f"If the fault is still listed afterwards, run {format_node_command('clear', name)}"
            if latched
            else ""
        )
        return f"After the repair, KeepStep checks it under load{returns}", _text(
            faults[0].remedy, clear, uncordon
        )
    if record.pending_clear or (
        record.pending_check and record.pending_check.level is CheckLevel.LOAD
    ):
        return (
            f"KeepStep checks it under load {'when it has no jobs' if busy else 'now'}{returns}",
            _text(uncordon),
        )
    due = return_check_at(record)
    check = format_node_command("check", name)
    if count_returns(record, record.automatic.at) >= MAX_RETURNS:
        following = (
            f"It fell sick again after {MAX_RETURNS} returns within a week, "
            "so it stays out for a day, unless a job needs it"
        )
        return following, _text(f"Have it serviced, then run {check}", uncordon)
    when = (
        "when it has no jobs"
        if busy
        else f"in {math.ceil((due - now) / 60)} min"
        if due > now
        else "as soon as its monitor is ready"
    )
    sooner = (
        f"To move its jobs now, run {format_node_command('drain', name)}"
        if busy
        else f"To check it now, run {check}"
    )
    return f"KeepStep checks it under load {when}{returns}", _text(
        *(fault.remedy for fault in faults[:1]), sooner, uncordon
    )


def _explain_no_cordon(record: NodeRecord, worst: Condition, alarms: ClusterAlarms) -> str:
    """Return why a node with a problem is not cordoned."""
    if not record.is_worker:
        return "It is not a worker, so KeepStep does not cordon it"
    if record.faults and alarms.breaker_since is not None:
        return "It keeps taking jobs, because the circuit breaker has stopped automatic cordons"
    if (worst.type, worst.subject) in record.ignored:
        return "It keeps taking jobs, because it was uncordoned with force"
    if worst.type in (ServerCondition.SUSPECT, ServerCondition.FLAPPING):
        return (
            "It keeps taking jobs, because too few other nodes do, "
            "or no check and no second project has confirmed the fault"
        )
    return "It keeps taking jobs"


def _text(*sentences: str) -> str | None:
    return " ".join(s if s.endswith((".", "!", "?")) else f"{s}." for s in sentences if s) or None
