"""What KeepStep stores about a node. PURE values. Times are Unix seconds.

Records are keyed by the node's name, because Ray gives a node a new id at each start. The workers
of one machine share a record.

A person's cordon and KeepStep's are separate. With only one, a fault would either overwrite the
operator's reason or fail to drain the node.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from orchestrator.nodes.model.node import DesiredNodeState, Node, NodeState
from workers.contract.health import (
    CHECK_COMMAND,
    GPU_DRILL,
    REPAIR_COMMAND,
    CheckLevel,
    CheckResult,
    CheckStatus,
    Condition,
    ConditionStatus,
    HealthAction,
    Remedy,
    Severity,
)


class RepairState(StrEnum):
    WAITING = "waiting"  # for the node's jobs to leave, or for its turn
    BLOCKED = "blocked"  # it needs a person, unless the obstacle ends
    EVACUATING = "evacuating"  # the jobs that a reboot would hit save and leave
    RUNNING = "running"  # the command runs, or the machine reboots
    VERIFYING = "verifying"  # the node must pass its check
    SUCCEEDED = "succeeded"
    FAILED = "failed"  # it needs a person


@dataclass(frozen=True)
class Repair:
    """One repair. Times are Unix seconds.

    ``fault``: what it should cure, such as "XID 79". ``problem``: why it needs a person, or once
    did, as a clause. ``started_at`` and ``node_id``: when the command was ordered, and Ray's id of
    the worker that runs it. ``isolated_at``: since when a site check that fails here passes on most
    other nodes.
    """

    remedy: Remedy
    fault: str
    state: RepairState
    entered_at: float
    problem: str = ""
    started_at: float | None = None
    node_id: str = ""
    isolated_at: float | None = None

    @property
    def needs_person(self) -> bool:
        return self.state in (RepairState.BLOCKED, RepairState.FAILED)

    @property
    def closes_machine(self) -> bool:
        """Whether no job may start on a node that a reboot would hit."""
        return self.state in (RepairState.EVACUATING, RepairState.RUNNING)


KEEPSTEP = "keepstep"  # the owner of automatic cordons, and the actor of automatic events
CLOUD = "the cloud"  # the owner of a notice of preemption or maintenance
DAY = 86400.0
FAULT_ACTIONS = (HealthAction.CORDON, HealthAction.DRAIN)
SHARED_STORAGE_CHECK = "shared_storage"


class ServerCondition(StrEnum):
    """Types of the conditions that the server finds itself.

    All others come from the node's monitor.
    """

    UNREACHABLE = "Unreachable"
    SHUT_DOWN = "ShutDown"  # instead of Unreachable, after SIGTERM
    SUSPECT = "Suspect"
    FLAPPING = "Flapping"
    CHECK_FAILED = "CheckFailed"  # one for each check, which is its subject
    CHECK_INCOMPLETE = "CheckIncomplete"
    STORAGE_NOT_SHARED = "StorageNotShared"

    def condition(
        self,
        action: HealthAction,
        reason: str,
        message: str,
        remedy: str,
        now: float,
        evidence: str = "",
    ) -> Condition:
        """Return a condition of this type that begins ``now``. Its action sets its severity."""
        if action is HealthAction.RECORD:
            severity = Severity.INFO
        elif action in FAULT_ACTIONS or self is ServerCondition.UNREACHABLE:
            # The action is a cordon or a drain, or the node is lost. So it is out of service.
            severity = Severity.CRITICAL
        else:
            severity = Severity.WARNING
        return Condition(
            self.value,
            "",  # ``NodeChange.set_condition`` fills in the subject
            ConditionStatus.TRUE,
            reason,
            message,
            now,
            severity,
            action,
            remedy,
            evidence,
        )


class NodeReason(StrEnum):
    """Events in the history of a node, or of the cluster."""

    JOINED = "NodeJoined"
    LOST = "NodeLost"
    SHUTDOWN = "NodeShutdown"
    CORDONED = "NodeCordoned"
    DRAINING = "NodeDraining"
    UNCORDONED = "NodeUncordoned"
    CONDITION_BEGAN = "ConditionBegan"
    CONDITION_ENDED = "ConditionEnded"
    STRIKE = "Strike"
    DRILL_STARTED = "DrillStarted"
    CLEARED = "Cleared"
    CHECK_REQUESTED = "CheckRequested"
    CHECK_ENDED = "CheckEnded"
    REPAIR_STARTED = "RepairStarted"
    NEEDS_ACTION = "NeedsAction"  # its repair is blocked, or has failed
    BREAKER_TRIPPED = "BreakerTripped"
    BREAKER_RESET = "BreakerReset"
    NO_NODE_LEFT = "NoNodeLeft"


EVENT_OF = {
    DesiredNodeState.CORDONED: NodeReason.CORDONED,
    DesiredNodeState.DRAINING: NodeReason.DRAINING,
}


@dataclass(frozen=True)
class NodeEventRecord:
    """One line of history. ``node``: None if it is about the whole cluster."""

    node: str | None
    at: float
    reason: str
    message: str
    actor: str = KEEPSTEP


@dataclass(frozen=True)
class NodeCordon:
    """An owner's request to keep jobs off a node."""

    desired: DesiredNodeState
    owner: str
    reason: str
    at: float
    deadline: float | None = None  # of a drain: the machine goes away then


class QuarantineState(StrEnum):
    """Why KeepStep still keeps a node out. ``quarantine`` has the transitions."""

    FAULTY = "faulty"  # its monitor reports a fault, which no check can overrule
    PROBATION = "probation"  # it waits for a check under load
    CHECKING = "checking"
    DRILL = "drill"  # its only faults are played


@dataclass(frozen=True)
class Quarantine(NodeCordon):
    """KeepStep's own cordon."""

    state: QuarantineState = QuarantineState.FAULTY
    entered_at: float = 0.0  # that state


@dataclass(frozen=True)
class NodeStrike:
    """A failure of a job that was blamed on the node."""

    at: float
    job_id: str
    cause: str
    program: str  # the job's code bundle, or its id if that is unknown


class CheckTrigger(StrEnum):
    """Why a node gets a check."""

    JOINED = "joined"
    FAILED_START = "failed_start"
    STRIKE = "strike"
    SUSPICION = "suspicion"
    RETURN = "return"  # from quarantine
    REQUEST = "request"  # of a person
    RETRY = "retry"  # the last result may no longer hold
    ROUTINE = "routine"


@dataclass(frozen=True)
class PendingCheck:
    """A check that is due or running."""

    trigger: CheckTrigger
    level: CheckLevel
    at: float


@dataclass(frozen=True)
class FinishedCheck:
    """A finished check. ``node_id``: Ray's id at that time."""

    level: CheckLevel
    at: float
    node_id: str
    results: tuple[CheckResult, ...]

    @property
    def status(self) -> CheckStatus:
        """The worst of its results; UNKNOWN if all were skipped."""
        return _find_worst_status(self.results)

    @property
    def clears_node(self) -> bool:
        """Whether the node has passed under load, apart from what depends on other machines."""
        own_results = [
            result
            for result in self.results
            if result.name not in ("storage", SHARED_STORAGE_CHECK)
            and (result.name, result.status) != ("network", CheckStatus.UNKNOWN)
        ]
        has_passed = _find_worst_status(own_results) is CheckStatus.PASSED
        return has_passed and self.level is CheckLevel.LOAD


def _find_worst_status(results: Collection[CheckResult]) -> CheckStatus:
    statuses = {result.status for result in results}
    worst_first = (CheckStatus.FAILED, CheckStatus.UNKNOWN, CheckStatus.BUSY, CheckStatus.PASSED)
    return next((status for status in worst_first if status in statuses), CheckStatus.UNKNOWN)


@dataclass(frozen=True)
class NodeRecord:
    """What KeepStep stores about a node.

    People own ``manual`` and KeepStep owns ``automatic``, so a node that heals does not lose an
    operator's cordon.
    """

    name: str
    seen: Node  # its newest worker, as Ray last listed it
    seen_since: float  # when it joined or was lost
    version: int = 0  # detects conflicts; 0: not saved yet
    ids: tuple[str, ...] = ()  # its recent Ray ids, by which incidents and attempts name it
    manual: NodeCordon | None = None
    automatic: Quarantine | None = None
    notice: NodeCordon | None = None  # the cloud takes the machine away
    uncordoned_at: float | None = None
    monitor_conditions: tuple[Condition, ...] = ()
    server_conditions: tuple[Condition, ...] = ()
    # Type and subject of conditions that a person overruled, until they end.
    ignored: tuple[tuple[str, str], ...] = ()
    monitor_memory: str = ""
    strikes: tuple[NodeStrike, ...] = ()
    incidents_seen: int = 0  # id of the newest incident that gave a strike
    avoided_at: float = 0.0  # when a job last began to avoid it
    losses: tuple[float, ...] = ()  # when Ray recently lost it
    returns: tuple[float, ...] = ()  # when KeepStep recently took it back
    pending_check: PendingCheck | None = None
    clear_requested_at: float | None = None  # until its monitor has ended its conditions
    last_check: FinishedCheck | None = None
    is_escalated: bool = False  # a person has been asked about its current outage
    checks_since_pass: int = 0  # checks in a row that it did not pass
    storage_mount: str | None = None  # see ``HealthReport``; None: not reported yet
    unavailable_checks: tuple[str, ...] = ()  # see ``HealthReport``
    drill_at: float | None = None  # since when its monitor should play the drill ``gpu``
    drilled_job: str | None = None  # id of the job that the newest such drill was for
    commands: tuple[str, ...] = ()  # see ``HealthReport``
    repair: Repair | None = None  # that of its current quarantine
    repairs: tuple[Repair, ...] = ()  # the last ones whose command ran, oldest first

    @property
    def workers(self) -> tuple[Node, ...]:
        """The machine's living workers, oldest first, or else its last one."""
        return (*self.seen.siblings, self.seen)

    def is_held(self, busy: Collection[str]) -> bool:
        """Return whether a job holds one of the machine's workers.

        ``busy``: Ray ids of the nodes that jobs hold.
        """
        return any(worker.id in busy for worker in self.workers)

    @property
    def cordons(self) -> list[NodeCordon]:
        return [
            cordon for cordon in (self.notice, self.manual, self.automatic) if cordon is not None
        ]

    @property
    def cordon(self) -> NodeCordon | None:
        """The cordon that decides, if it has any.

        A drain goes before a plain cordon. Among equals, the order is: the cloud, a person,
        KeepStep.
        """
        return max(
            self.cordons,
            key=lambda cordon: cordon.desired is DesiredNodeState.DRAINING,
            default=None,
        )

    @property
    def desired(self) -> DesiredNodeState:
        cordon = self.cordon
        return DesiredNodeState.SCHEDULABLE if cordon is None else cordon.desired

    @property
    def deadline(self) -> float | None:
        """When the machine goes away, by the earliest deadline of its cordons."""
        return min((cordon.deadline for cordon in self.cordons if cordon.deadline), default=None)

    @property
    def reachable(self) -> bool:
        return self.seen.state is NodeState.READY

    @property
    def is_shut_down(self) -> bool:
        """Whether it has left the cluster on purpose."""
        return self.has_condition(ServerCondition.SHUT_DOWN)

    @property
    def is_shutting_down(self) -> bool:
        return self.reachable and all(worker.shuts_down for worker in self.workers)

    @property
    def is_worker(self) -> bool:
        """Whether it could run jobs now, if cordons allow."""
        return self.reachable and self.seen.cpus > 0

    @property
    def takes_jobs(self) -> bool:
        return (
            self.is_worker
            and self.cordon is None
            and not self.lacks_storage
            and not self.is_shutting_down
        )

    @property
    def lacks_storage(self) -> bool:
        return self.has_condition(ServerCondition.STORAGE_NOT_SHARED)

    def has_condition(self, kind: ServerCondition) -> bool:
        return any(condition.type == kind for condition in self.server_conditions)

    @property
    def quarantine_state(self) -> QuarantineState | None:
        return self.automatic.state if self.automatic else None

    @property
    def conditions(self) -> list[Condition]:
        """All conditions, the worst first. Of the warnings, one keeps jobs off the node."""

        def rank(condition: Condition) -> tuple[int, bool, float]:
            allows_jobs = condition.type != ServerCondition.STORAGE_NOT_SHARED
            return -list(HealthAction).index(condition.action), allows_jobs, condition.since

        return sorted((*self.monitor_conditions, *self.server_conditions), key=rank)

    @property
    def problems(self) -> list[Condition]:
        """The conditions that deserve at least a warning, the worst first."""
        return [one for one in self.conditions if one.action is not HealthAction.RECORD]

    @property
    def faults(self) -> list[Condition]:
        """The conditions that call for a cordon or a drain, the worst first."""
        return [
            condition
            for condition in self.conditions
            if condition.action in FAULT_ACTIONS
            and (condition.type, condition.subject) not in self.ignored
        ]

    @property
    def suspicion(self) -> Condition | None:
        """Its condition Suspect, which may only warn."""
        return next(
            (
                condition
                for condition in self.server_conditions
                if condition.type == ServerCondition.SUSPECT
            ),
            None,
        )

    @property
    def reported_faults(self) -> list[Condition]:
        """The faults that its monitor reports, without those of drills."""
        return [
            fault
            for fault in self.faults
            if fault in self.monitor_conditions and fault.drill != GPU_DRILL
        ]

    @property
    def needs_repair(self) -> bool:
        """Whether it has a fault that no check can overrule."""
        return bool(self.reported_faults)

    @property
    def has_repair_command(self) -> bool:
        return REPAIR_COMMAND in self.commands

    @property
    def has_check_command(self) -> bool:
        return CHECK_COMMAND in self.commands

    @property
    def repair_state(self) -> RepairState | None:
        return self.repair.state if self.repair else None

    @property
    def is_under_repair(self) -> bool:
        """Whether a repair is between its turn and its end."""
        is_closed = self.repair is not None and self.repair.closes_machine
        return is_closed or self.repair_state is RepairState.VERIFYING

    @property
    def heals_itself(self) -> bool:
        """Whether its repair goes on without a person."""
        return self.repair is not None and not self.repair.needs_person


@dataclass(frozen=True)
class ClusterAlarms:
    """The state of the whole cluster. None: not the case."""

    breaker_since: float | None = None  # automatic cordons have stopped
    breaker_reset_at: float | None = None  # earlier cordons no longer count
    no_node_since: float | None = None  # KeepStep's cordons leave no node for jobs


class NodeChange:
    """Collects the changes of one decision about one node. They are saved together."""

    def __init__(self, record: NodeRecord, now: float, actor: str = KEEPSTEP) -> None:
        self.before = record
        self.record = record  # with the changes so far
        self.now = now
        self.actor = actor
        self.events: list[NodeEventRecord] = []
        self.request = ""  # what a notification asks of a person

    @property
    def changed(self) -> bool:
        return bool(self.events) or self.record is not self.before

    def set(self, **fields: Any) -> None:
        """Update fields of the record. It stays the same object if no value differs."""
        if any(getattr(self.record, name) != value for name, value in fields.items()):
            self.record = replace(self.record, **fields)

    def log(self, reason: NodeReason, message: str) -> None:
        self.events.append(
            NodeEventRecord(self.record.name, self.now, reason.value, message, self.actor)
        )

    def set_condition(
        self, kind: ServerCondition, condition: Condition | None, subject: str = ""
    ) -> None:
        """Begin or update one of the server's conditions, or end it if ``condition`` is None.

        ``kind`` and ``subject`` identify it. An update keeps its start time.
        """
        conditions = {(c.type, c.subject): c for c in self.record.server_conditions}
        key = (kind.value, subject)
        if condition is not None:
            since = conditions[key].since if key in conditions else condition.since
            conditions[key] = replace(condition, subject=subject, since=since)
        elif key in conditions:
            del conditions[key]
        else:
            return
        self.set(server_conditions=tuple(conditions.values()))
