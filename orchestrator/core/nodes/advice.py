"""Explains a node to its operator: how it is, why, since when, what happens next, and what to do.

PURE.

In a node's record, ``seen`` is the node as Ray last listed it. It can have three cordons:
``manual`` by a person, ``automatic`` by KeepStep, and ``notice`` by a cloud that takes it away. A
fault is a condition that calls for a cordon. A latched condition stays until a reboot, or until a
person clears it. KeepStep lifts its own cordon once the node has passed a check under load.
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
    raised: list[tuple[str, str, float]] = []
    if alarms.breaker_since is not None:
        raised.append((NodeReason.BREAKER_TRIPPED, BREAKER_TRIPPED, alarms.breaker_since))
    if alarms.no_node_since is not None:
        raised.append((NodeReason.NO_NODE_LEFT, NO_NODE_LEFT, alarms.no_node_since))
    if head:
        raised += [(HEAD_UNHEALTHY, message, since) for message, since in _head_problems(head)]
    return raised


def _head_problems(head: NodeRecord) -> Iterator[tuple[str, float]]:
    """Yield the message and the start of each problem of Ray's head that deserves an alarm.

    A head without jobs is in no list of nodes, but all jobs depend on it.
    """
    problems = _list_problems(head)
    # A head that also runs jobs shows its problems in the list of nodes instead.
    if head.seen.is_server and problems:
        worst = problems[0]
        clear = f"Then run {format_node_command('clear', head.name)}" if worst.latched else ""
        details = _join_sentences(worst.message, worst.remedy, clear)
        yield f"The cluster's head at {head.seen.address} has a problem: {details}", worst.since


def _list_problems(record: NodeRecord) -> list[Condition]:
    """Return the node's conditions that deserve at least a warning, the worst first."""
    return [one for one in record.conditions if one.action is not HealthAction.RECORD]


def format_node_command(verb: str, name: str) -> str:
    return f"`keepstep node {verb} {shlex.quote(name)} -r REASON`"


def explain_node(record: NodeRecord, busy: bool, alarms: ClusterAlarms, now: float) -> NodeAdvice:
    """Return a node's status, with its cause and what to do. ``busy``: jobs hold the node."""
    problems = _list_problems(record)
    if not record.reachable:
        return _explain_lost_node(record, problems)
    if record.is_shutting_down:
        return NodeAdvice(
            status=NodeStatus.DRAINING if busy else NodeStatus.DRAINED,
            since=now,
            why=_join_sentences("It is shutting down", *_list_cordon_reasons(record)),
            next_step=_join_sentences("It stops once its jobs have saved or moved"),
        )
    if record.cordon is not None:
        return _explain_cordoned_node(record, record.cordon.at, problems, busy, now)
    if record.lacks_storage:
        return _explain_missing_storage(record)
    check = record.pending_check
    # A routine check is not worth mentioning.
    checking = "A check is running" if check and not check.routine else ""
    if not problems:
        why = None
        if record.unavailable_checks and record.seen.gpus:
            why = (
                "Some of its checks cannot work, so it may have faults that KeepStep does not see."
            )
        return NodeAdvice(
            status=NodeStatus.HEALTHY,
            since=max(record.seen_since, record.uncordoned_at or 0.0),
            why=why,
            next_step=_join_sentences(checking),
        )
    worst = problems[0]
    clear = ""
    # A latched condition may outlast the repair, and so may one that the server has found itself.
    if worst.latched or worst in record.found:
        clear = f"Then run {format_node_command('clear', record.name)}"
    return NodeAdvice(
        status=NodeStatus.WARNING,
        since=worst.since,
        why=_join_sentences(worst.message),
        next_step=_join_sentences(_explain_no_cordon(record, worst, alarms), checking),
        remedy=_join_sentences(worst.remedy, clear),
    )


def _explain_cordoned_node(
    record: NodeRecord, since: float, problems: list[Condition], busy: bool, now: float
) -> NodeAdvice:
    """Explain a reachable node that is cordoned or drained. ``busy``: jobs hold it."""
    if record.wish is Wish.CORDONED:
        status = NodeStatus.CORDONED
    elif busy:
        status = NodeStatus.DRAINING
    else:
        status = NodeStatus.DRAINED
    reasons = _list_cordon_reasons(record)
    if problems and record.automatic is None:  # an automatic cordon names its fault already
        reasons.append(problems[0].message)
    how_it_returns, remedy = _explain_return(record, busy, now)
    if busy and record.needs_repair:  # most repairs need a reboot, which would destroy snapshots
        remedy = _join_sentences(_explain_wait_for_repair(record), remedy or "")
    if record.seen.head:
        remedy = _join_sentences(
            "Keep it running: it is Ray's head, and all jobs restart if it stops", remedy or ""
        )
    if any(fault.is_fatal for fault in record.faults):
        outlook = "Its jobs stop training here at once, and move their state away or save it"
    elif record.deadline:
        outlook = _JOB_OUTLOOK_WITH_DEADLINE
    else:
        outlook = _JOB_OUTLOOK_BY_WISH[record.wish]
    next_step = _join_sentences(outlook if busy else "It gets no jobs", how_it_returns)
    return NodeAdvice(status, since, _join_sentences(*reasons), next_step, remedy)


def _explain_wait_for_repair(record: NodeRecord) -> str:
    if record.wish is Wish.DRAINING:
        return "First wait until its status is `drained`, because jobs still need their state there"
    drain = format_node_command("drain", record.name)
    return f"If the repair disturbs jobs, first run {drain} and wait until it is `drained`"


_JOB_OUTLOOK_WITH_DEADLINE = (
    "Its jobs move to other nodes. Those that cannot do so before its deadline save, "
    "and return to the queue"
)
_JOB_OUTLOOK_BY_WISH = {
    Wish.CORDONED: "Its jobs keep running, and it gets no new ones",
    Wish.DRAINING: "Its jobs move as soon as other nodes are free, and run here until then",
}


def _explain_missing_storage(record: NodeRecord) -> NodeAdvice:
    condition = next(c for c in record.found if c.type == ServerCondition.STORAGE_NOT_SHARED)
    next_step = (
        "It gets no new jobs, and returns by itself once it shares the storage"
        if record.is_worker
        else ""
    )
    head_remark = "It is Ray's head, so all jobs need the storage there" if record.seen.head else ""
    return NodeAdvice(
        NodeStatus.WARNING,
        condition.since,
        condition.message,
        _join_sentences(next_step, head_remark),
        condition.remedy,
    )


def _explain_lost_node(record: NodeRecord, problems: list[Condition]) -> NodeAdvice:
    """Explain a node that has left the cluster, by a failure or by a shutdown."""
    next_step = (
        "It stays cordoned when it rejoins"
        if record.cordon
        else "It takes jobs again when it rejoins"
    )
    # A lost node stays in the list while it has a cordon, or for a day while it has conditions.
    # This command removes it.
    forget_command = format_node_command(
        "uncordon --force" if record.cordon else "clear", record.name
    )
    remedy = _join_sentences(
        *(problem.remedy for problem in problems if problem.type == ServerCondition.UNREACHABLE),
        f"If it is gone for good, run {forget_command}",
    )
    if record.is_shut_down:
        return NodeAdvice(
            NodeStatus.DRAINED,
            record.seen_since,
            _join_sentences("It was shut down", *_list_cordon_reasons(record)),
            _join_sentences(next_step),
            remedy,
        )
    return NodeAdvice(
        NodeStatus.LOST,
        record.seen_since,
        _join_sentences("It left the cluster", *_list_cordon_reasons(record)),
        _join_sentences(next_step),
        remedy,
    )


def _list_cordon_reasons(record: NodeRecord) -> list[str]:
    """Return why the node is cordoned, by the cloud, by KeepStep and by a person."""
    reasons = [] if record.notice is None else [record.notice.reason]
    if record.automatic is not None:
        faults = record.faults
        if faults:
            clearing = "This fault is being cleared: " if record.pending_clear else ""
            reasons.append(clearing + faults[0].message)
        else:
            reasons.append(f"It has not passed a check since this fault: {record.automatic.reason}")
    if record.manual is not None:
        reasons.append(
            f"{'Drained' if record.manual.wish is Wish.DRAINING else 'Cordoned'} by "
            f"{record.manual.owner}: {record.manual.reason}"
        )
    return reasons


def _explain_return(record: NodeRecord, busy: bool, now: float) -> tuple[str, str | None]:
    """Return two texts: how a cordoned node returns, and what the operator must do for that.

    The cases are: KeepStep has no cordon of its own on it, its monitor still reports a fault, a
    check is under way, it has fallen sick too often, or its next check is still to come. ``busy``:
    jobs hold the node, which postpones a check under load.
    """
    name = record.name
    faults = record.faults
    # A passed check lifts only KeepStep's cordon, not a person's.
    if record.manual:
        uncordon = f"To put it back in service, run {format_node_command('uncordon', name)}"
        if_passed = ""
    else:
        uncordon = ""
        if_passed = ", and takes it back if it passes"
    if record.automatic is None:
        next_step = "A check is running" if record.pending_check else ""
        return next_step, _join_sentences(uncordon)
    if record.automatic.is_drill:
        return "The drill ends by itself, seconds after its jobs have left", _join_sentences(
            uncordon
        )
    if record.needs_repair and not record.pending_clear:
        clear = ""
        if any(fault.latched for fault in faults):
            command = format_node_command("clear", name)
            clear = f"If the fault is still listed afterwards, run {command}"
        next_step = f"After the repair, KeepStep checks it under load{if_passed}"
        return next_step, _join_sentences(faults[0].remedy, clear, uncordon)
    has_load_check = record.pending_check and record.pending_check.level is CheckLevel.LOAD
    if record.pending_clear or has_load_check:
        when = "when it has no jobs" if busy else "now"
        return f"KeepStep checks it under load {when}{if_passed}", _join_sentences(uncordon)
    due_at = return_check_at(record)
    check = format_node_command("check", name)
    if count_returns(record, record.automatic.at) >= MAX_RETURNS:
        next_step = (
            f"It fell sick again after {MAX_RETURNS} returns within a week, "
            "so it stays out for a day, unless a job needs it"
        )
        return next_step, _join_sentences(f"Have it serviced, then run {check}", uncordon)
    shortcut = f"To check it now, run {check}"
    if busy:
        when = "when it has no jobs"
        shortcut = f"To move its jobs now, run {format_node_command('drain', name)}"
    elif due_at > now:
        when = f"in {math.ceil((due_at - now) / 60)} min"
    else:
        when = "as soon as its monitor is ready"
    repair = faults[0].remedy if faults else ""
    next_step = f"KeepStep checks it under load {when}{if_passed}"
    return next_step, _join_sentences(repair, shortcut, uncordon)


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
            "or no check and no second job has confirmed the fault"
        )
    return "It keeps taking jobs"


def _join_sentences(*sentences: str) -> str | None:
    """Join the sentences that are not empty, adding missing periods. None if there are none."""
    return " ".join(s if s.endswith((".", "!", "?")) else f"{s}." for s in sentences if s) or None
