"""Explains a node to its operator: how it is, why, what happens next, and what to do. PURE.

It asks for a person once for each outage of a node.
"""

import math
import shlex
from dataclasses import dataclass, replace
from enum import StrEnum

from orchestrator.nodes.model.node import DesiredNodeState
from orchestrator.nodes.model.records import (
    ClusterAlarms,
    NodeChange,
    NodeReason,
    NodeRecord,
    QuarantineState,
    RepairState,
)
from orchestrator.nodes.rules.quarantine import MAX_RETURNS, count_returns, probation_ends_at
from orchestrator.nodes.rules.repairs import choose_remedy, find_site_fault
from workers.contract.health import find_main_fault

ALARM_MESSAGES = {
    NodeReason.BREAKER_TRIPPED: (
        "KeepStep cordoned half of the nodes in a short time, so it has stopped cordoning. "
        "Newly sick nodes still get jobs. Look for a common cause or a wrong health rule, "
        "then run `keepstep node reset-breaker -r REASON`."
    ),
    NodeReason.BREAKER_RESET: "all nodes are well again, so KeepStep resumes automatic cordons",
    NodeReason.NO_NODE_LEFT: (
        "Every node is cordoned, lost or without storage, so no job can start. "
        "`keepstep node list` says what to do about each."
    ),
}
HEAD_UNHEALTHY = "HeadUnhealthy"


class NodeStatus(StrEnum):
    """The desired and the observed state in one word."""

    HEALTHY = "healthy"
    WARNING = "warning"  # it has a problem, but takes jobs
    CORDONED = "cordoned"
    DRAINING = "draining"
    DRAINED = "drained"  # all jobs have left
    LOST = "lost"


@dataclass(frozen=True)
class Guidance:
    """What follows from one situation of a node. ``remedy`` comes after that of its condition."""

    next_step: str = ""
    remedy: str = ""
    needs_action: bool = False


CLEAR = "`keepstep node clear {node} -r REASON`"
CHECK = "`keepstep node check {node} -r REASON`"
UNCORDON = "To put it back in service, run `keepstep node uncordon {node} -r REASON`"
AFTER_REPAIR = f"If the problem is still listed afterwards, run {CLEAR}"
HEAD = "It is the cluster's head, so all jobs stop while it is down"

HEALTHY = Guidance()
WARNING = Guidance("It keeps taking jobs", AFTER_REPAIR)
NOT_CORDONED = Guidance(
    "It keeps taking jobs, because the circuit breaker has stopped automatic cordons",
    AFTER_REPAIR,
    needs_action=True,
)
NO_STORAGE = Guidance(
    "It gets no new jobs, and returns by itself once it shares the storage", needs_action=True
)
SHUTTING_DOWN = Guidance("It stops once its jobs have saved or moved")
ABSENT = Guidance(
    "It takes jobs again when it rejoins", f"If it is gone for good, run {CLEAR}", needs_action=True
)
ABSENT_AND_CORDONED = Guidance(
    "It stays cordoned when it rejoins",
    "If it is gone for good, run `keepstep node uncordon --force {node} -r REASON`",
    needs_action=True,
)
CHRONIC = Guidance(
    f"It fell sick again after {MAX_RETURNS} returns within a week, "
    "so it stays out for a day, unless a job needs it",
    f"Have it serviced, then run {CHECK}",
    needs_action=True,
)
PROBATION = Guidance("KeepStep checks it under load {when}", f"To check it now, run {CHECK}")
FAILED_CHECK = replace(PROBATION, needs_action=True)
QUARANTINE_GUIDANCE = {
    QuarantineState.FAULTY: Guidance(
        "After the repair, KeepStep checks it under load", AFTER_REPAIR, needs_action=True
    ),
    QuarantineState.PROBATION: PROBATION,
    QuarantineState.CHECKING: Guidance("KeepStep is checking it under load"),
    QuarantineState.DRILL: Guidance("The drill ends by itself, seconds after its jobs have left"),
}
REPAIR_GUIDANCE = {
    RepairState.WAITING: Guidance("KeepStep repairs it once it has no jobs, and has its turn"),
    RepairState.BLOCKED: Guidance(
        "KeepStep does not repair it, because {problem}", AFTER_REPAIR, needs_action=True
    ),
    RepairState.EVACUATING: Guidance("KeepStep repairs it once the affected jobs have saved"),
    RepairState.RUNNING: Guidance("Its repair command is running"),
    RepairState.VERIFYING: Guidance("It has been repaired, and returns once it passes a check"),
    RepairState.FAILED: Guidance(
        "KeepStep has given up, because {problem}", AFTER_REPAIR, needs_action=True
    ),
}


@dataclass(frozen=True)
class NodeAdvice:
    """A node's status, explained to its operator.

    ``since``: Unix seconds. The texts are whole sentences; None: there is nothing to say.
    ``summary``: what a person must do, or what KeepStep does instead, with the node's name.
    """

    status: NodeStatus
    since: float
    why: str | None = None
    next_step: str | None = None
    remedy: str | None = None
    needs_action: bool = False
    summary: str = ""


def raised_alarms(alarms: ClusterAlarms, head: NodeRecord | None) -> list[tuple[str, str, float]]:
    """Return the reason, message and start of each alarm that holds."""
    starts = {
        NodeReason.BREAKER_TRIPPED: alarms.breaker_since,
        NodeReason.NO_NODE_LEFT: alarms.no_node_since,
    }
    raised = [(one.value, ALARM_MESSAGES[one], at) for one, at in starts.items() if at is not None]
    # A head without jobs is in no list of nodes, but all jobs depend on it.
    # It needs no GPUs. A node on the same machine reports their faults.
    problems = head.problems if head and head.seen.is_server else []
    worst = next((problem for problem in problems if not problem.is_fatal), None)
    if head and worst:
        details = _join_sentences(worst.message, worst.remedy, AFTER_REPAIR.format(node=head.name))
        message = f"The cluster's head at {head.seen.address} has a problem: {details}"
        raised.append((HEAD_UNHEALTHY, message, worst.since))
    return raised


def explain_node(record: NodeRecord, busy: bool, alarms: ClusterAlarms, now: float) -> NodeAdvice:
    """Return a node's status, with its cause and what to do. ``busy``: jobs hold the node."""
    guidance = _choose_guidance(record, alarms)
    status, since = _find_status(record, busy, now)
    is_out = record.reachable and record.cordon is not None
    fields = {
        "node": shlex.quote(record.name),
        "when": _say_when_checked(record, busy, now),
        "problem": record.repair.problem if record.repair else "",
    }
    is_drill = record.quarantine_state is QuarantineState.DRILL
    problem = record.problems[0] if record.problems and not is_drill else None
    remedy = _join_sentences(
        # Most repairs need a reboot, which would destroy snapshots.
        _say_how_to_empty(record) if busy and record.needs_repair else "",
        HEAD if is_out and record.seen.head else "",
        problem.remedy if problem else "",
        guidance.remedy.format(**fields),
        UNCORDON.format(**fields) if is_out and record.manual else "",
    )
    next_step = _join_sentences(
        _say_what_jobs_do(record, busy) if is_out else "", guidance.next_step.format(**fields)
    )
    why = _join_sentences(*_list_causes(record))
    if record.heals_itself and not record.manual:
        remedy = None
    details = (remedy,) if guidance.needs_action else (why, next_step)
    summary = _join_sentences(*_summarize(record, guidance, busy, _join_sentences(*details)))
    return NodeAdvice(status, since, why, next_step, remedy, guidance.needs_action, summary or "")


def _summarize(
    record: NodeRecord, guidance: Guidance, busy: bool, details: str | None
) -> tuple[str | None, ...]:
    """Return the sentences of a node's summary. Only rare cases get its ``details``."""
    name, repair = record.name, record.repair
    if repair and repair.state is RepairState.BLOCKED:
        obstacle = f"KeepStep cannot repair {name} ({repair.fault}), because {repair.problem}"
        return obstacle, "Remove that obstacle, or repair the node yourself"
    if repair and guidance.needs_action:
        return f"Repair {name} yourself ({repair.fault}): {repair.problem}", details
    if repair and record.heals_itself:
        if busy and record.desired is not DesiredNodeState.DRAINING:
            return (f"KeepStep repairs {name} once its jobs have ended ({repair.fault})",)
        return (f"KeepStep is repairing {name} ({repair.fault})",)
    if not guidance.needs_action:
        return (f"{name}: {details}",)
    if not record.reachable:
        cause = "it was shut down" if record.is_shut_down else "it left the cluster"
        return f"Start {name} again ({cause})", details
    problems = record.faults or record.problems[:1]
    label = find_main_fault(problems).label if problems else "its check has not passed"
    if choose_remedy(record) and not find_site_fault(record):
        when = " once its jobs have left" if busy else ""
        return f"Reboot {name}{when} ({label})", HEAD if record.seen.head else None
    return f"Look at {name} ({label})", details


def _choose_guidance(record: NodeRecord, alarms: ClusterAlarms) -> Guidance:
    state = record.quarantine_state
    is_second_try = state is QuarantineState.CHECKING and not record.heals_itself
    if record.repair and not is_second_try:
        return REPAIR_GUIDANCE[record.repair.state]
    if not record.reachable:
        return ABSENT_AND_CORDONED if record.cordon else ABSENT
    if record.is_shutting_down:
        return SHUTTING_DOWN
    if state is QuarantineState.PROBATION and count_returns(record) >= MAX_RETURNS:
        return CHRONIC
    if state is QuarantineState.PROBATION and record.checks_since_pass:
        return FAILED_CHECK
    if state:
        return QUARANTINE_GUIDANCE[state]
    if record.lacks_storage:
        return NO_STORAGE
    if record.cordon or not record.problems:
        return HEALTHY
    return NOT_CORDONED if record.faults and alarms.breaker_since is not None else WARNING


def _find_status(record: NodeRecord, busy: bool, now: float) -> tuple[NodeStatus, float]:
    """Return the node's status, and since when it has it."""
    draining = NodeStatus.DRAINING if busy else NodeStatus.DRAINED
    if not record.reachable:
        return NodeStatus.DRAINED if record.is_shut_down else NodeStatus.LOST, record.seen_since
    if record.is_shutting_down:
        return draining, now
    if record.cordon:
        is_drain = record.desired is DesiredNodeState.DRAINING
        return draining if is_drain else NodeStatus.CORDONED, record.cordon.at
    if record.problems:
        return NodeStatus.WARNING, record.problems[0].since
    return NodeStatus.HEALTHY, max(record.seen_since, record.uncordoned_at or 0.0)


def _list_causes(record: NodeRecord) -> list[str]:
    causes = []
    if not record.reachable:
        causes.append("It was shut down" if record.is_shut_down else "It left the cluster")
    elif record.is_shutting_down:
        causes.append("It is shutting down")
    if record.notice:
        causes.append(record.notice.reason)
    if record.automatic and not record.faults:
        causes.append(f"It has not passed a check since this fault: {record.automatic.reason}")
    elif record.faults or (record.problems and record.reachable):
        causes.append((record.faults or record.problems)[0].message)
    if record.manual:
        verb = "Drained" if record.manual.desired is DesiredNodeState.DRAINING else "Cordoned"
        causes.append(f"{verb} by {record.manual.owner}: {record.manual.reason}")
    if not causes and record.unavailable_checks and record.seen.gpus:
        return ["Some of its checks cannot work, so it may have faults that KeepStep does not see"]
    return causes


def _say_what_jobs_do(record: NodeRecord, busy: bool) -> str:
    if not busy:
        return "It gets no jobs"
    if any(fault.is_fatal for fault in record.faults):
        return "Its jobs stop training here at once, and move their state away or save it"
    if record.deadline:
        return "Its jobs move before its deadline, or else save and return to the queue"
    if record.desired is DesiredNodeState.DRAINING:
        return "Its jobs move as soon as other nodes are free, and run here until then"
    return "Its jobs keep running, and it gets no new ones"


def _say_how_to_empty(record: NodeRecord) -> str:
    if record.desired is DesiredNodeState.DRAINING:
        return "First wait until its status is `drained`, because jobs still need their state there"
    return "If the repair disturbs jobs, first drain the node"


def _say_when_checked(record: NodeRecord, busy: bool, now: float) -> str:
    if busy or record.automatic is None:
        return "when it has no jobs"
    wait_s = probation_ends_at(record) - now
    return f"in {math.ceil(wait_s / 60)} min" if wait_s > 0 else "as soon as its monitor is ready"


def _join_sentences(*sentences: str | None) -> str | None:
    """Join the sentences that are not empty, adding missing periods. None if there are none."""
    return " ".join(s if s.endswith((".", "!", "?")) else f"{s}." for s in sentences if s) or None


RESTART_S = 600.0  # for a node to return after its own shutdown, or after that of the cluster


def escalate_node(change: NodeChange, is_busy: bool, alarms: ClusterAlarms) -> None:
    """Set ``change.request`` if the node needs a person for the first time since it was well.

    A repair that was blocked and then fails asks again.
    """
    record = change.record
    is_in_service = record.reachable and record.automatic is None
    has_trouble = not is_in_service or record.server_conditions or record.monitor_conditions
    if record.seen.is_server or not (has_trouble or record.is_escalated):  # like most nodes
        return
    advice = explain_node(record, is_busy, alarms, change.now)
    is_restarting = (
        not record.reachable
        and record.seen_since not in record.losses
        and change.now - record.seen_since < RESTART_S
    )
    if advice.needs_action and not record.is_escalated and not is_restarting:
        change.set(is_escalated=True)
        change.request = advice.summary
    elif (is_in_service and not advice.needs_action) or record.repair_state is RepairState.RUNNING:
        change.set(is_escalated=False)
