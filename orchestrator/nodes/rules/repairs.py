"""The state machine that lets a sick node run its repair command. PURE.

    a fault that a reset or a reboot cures --> WAITING
    WAITING <--an obstacle begins or ends--> BLOCKED
    WAITING --its jobs have left, and it has its turn--> EVACUATING
    EVACUATING --no job holds a node that a reboot would hit--> RUNNING
    RUNNING --the command succeeds, or the node has restarted--> VERIFYING
    VERIFYING --the node returns to service--> SUCCEEDED
    EVACUATING, RUNNING, VERIFYING --anything else--> FAILED

A quarantine has at most one repair, so a failed one is not tried again. We must assume that any
command reboots. That hits all nodes of the machine, and all jobs if it has the cluster's head.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from keepstep.common.formatting import format_names
from orchestrator.jobs.model.entities import Attempt, ClusterView, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.nodes.model.node import DesiredNodeState
from orchestrator.nodes.model.records import (
    DAY,
    NodeChange,
    NodeReason,
    NodeRecord,
    Repair,
    RepairState,
)
from workers.contract.health import (
    SITE_CHECK,
    CheckStatus,
    Condition,
    HealthReport,
    MonitorOrders,
    Remedy,
    RepairOrder,
    find_main_fault,
)


@dataclass(frozen=True)
class Tenant:
    """A job that holds nodes."""

    job_id: str
    node_ids: frozenset[str]
    can_save: bool


def list_tenants(cluster: ClusterView, now: float) -> list[Tenant]:
    jobs = {job.id: job for job in cluster.jobs}
    return [
        Tenant(
            job_id,
            frozenset(place.node_id for place in attempt.nodes),
            job_id in jobs and _can_save(jobs[job_id], attempt, now),
        )
        for job_id, attempt in cluster.attempts.items()
        if attempt.state is not AttemptState.ENDED
    ]


def _can_save(job: Job, attempt: Attempt, now: float) -> bool:
    """Return whether the job loses no work if it is asked to save and leave."""
    if job.cannot_save(now):
        return False
    is_training = job.state is JobState.RUNNING and attempt.state is AttemptState.ACTIVE
    if job.preemptible or not is_training:
        return True
    is_protected = not job.protection.has_stepped_down and job.scheduling.can_resume is not False
    has_snapshots = all(rank.restored_at for rank in attempt.ranks if not rank.serves)
    return is_protected and has_snapshots and job.spec.restart.enabled


MOVE_S = 300.0  # for the jobs of a draining node to move, before they must save and leave
EVACUATE_S = 1800.0  # for them to leave, while the others wait; 1 TB takes 17 minutes to save
SITE_FAULT_S = 300.0  # a site check must fail for this long before a reboot
COMMAND_S = 600.0  # for the command to end, or to stop the node
AWAY_S = 1800.0  # for the node to come back; large GPU servers boot for a quarter of an hour
CURE_S = 300.0  # for the faults to end afterwards
YOUNG_S = 120.0  # a job that has only just started may yet show that it can save
# Of one node. Without a waiting job, a node that keeps breaking does more harm than good.
REPAIRS_PER_DAY = 3
REPAIRS_PER_DAY_IF_WANTED = 12
MAX_FAILED = 3  # with so many failed repairs in the cluster, the command itself is in doubt
AT_ONCE_SHARE = 0.1
MIN_AT_ONCE = 2
KEPT_REPAIRS = 2 * REPAIRS_PER_DAY_IF_WANTED


@dataclass(frozen=True)
class RepairFacts:
    """What a pass knows about the cluster. ``needed``: the nodes that a job cannot do without."""

    reports: Mapping[str, HealthReport]
    tenants: Sequence[Tenant]
    jobs: Sequence[Job]
    needed: Collection[str]
    is_breaker_tripped: bool


def advance_repairs(changes: Sequence[NodeChange], facts: RepairFacts) -> None:
    """Move each node's repair to its next state. ``changes``: one for each node, also the head."""
    for change in changes:
        if change.record.automatic or change.record.repair:
            _advance_repair(change, [other.record for other in changes], facts)


def _advance_repair(change: NodeChange, records: Sequence[NodeRecord], facts: RepairFacts) -> None:
    record = change.record
    report = facts.reports.get(record.name)
    match record.repair:
        case Repair(state=RepairState.RUNNING) as repair:
            _await_command(change, repair, report)
        case Repair() as repair if repair.started_at and record.automatic is None:
            _close(change, repair)
        case Repair(state=RepairState.VERIFYING) as repair:
            _await_cure(change, repair, report)
        case Repair(state=RepairState.FAILED) if record.automatic:
            pass
        case _:
            _prepare(change, records, facts)


def choose_remedy(record: NodeRecord) -> Remedy | None:
    """Return what cures all faults that the node's monitor reports; None if nothing does."""
    remedies = {fault.repair for fault in record.reported_faults}
    if not remedies or None in remedies:
        return None
    return Remedy.REBOOT if Remedy.REBOOT in remedies else Remedy.RESET_GPU


def list_hit_nodes(record: NodeRecord, records: Collection[NodeRecord]) -> list[NodeRecord]:
    """Return the nodes whose jobs a reboot of this one would end."""
    machine = [
        other
        for other in records
        if other.name == record.name or (other.reachable and _is_same_machine(other, record))
    ]
    return list(records) if any(other.seen.head for other in machine) else machine


def _is_same_machine(record: NodeRecord, other: NodeRecord) -> bool:
    return record.seen.address == other.seen.address


def _prepare(change: NodeChange, records: Sequence[NodeRecord], facts: RepairFacts) -> None:
    """Begin, hold back or drop a repair whose command has not been ordered yet."""
    record = change.record
    remedy = choose_remedy(record)
    is_ours = record.automatic and record.cordons == [record.automatic]
    is_present = record.is_worker and not record.is_shutting_down
    if remedy is None or not (record.has_repair_command and is_ours and is_present):
        change.set(repair=None)
        return
    fault = find_main_fault(record.reported_faults).label
    repair = record.repair or Repair(remedy, fault, RepairState.WAITING, change.now)
    isolated_at = (
        (repair.isolated_at or change.now) if _fails_alone(record, records, facts) else None
    )
    change.set(repair=replace(repair, remedy=remedy, fault=fault, isolated_at=isolated_at))
    hit = list_hit_nodes(record, records)
    tenants = [
        tenant
        for tenant in facts.tenants
        if any(other.reachable and other.is_held(tenant.node_ids) for other in hit)
    ]
    if repair.state is not RepairState.EVACUATING:
        _await_turn(change, records, tenants, facts)
    elif problem := _name_unsaved_jobs(tenants):
        _enter(change, RepairState.FAILED, problem)
    elif tenants and change.now - repair.entered_at >= EVACUATE_S:
        job_ids = format_names([tenant.job_id for tenant in tenants])
        _enter(
            change, RepairState.FAILED, f"{job_ids} did not save within {EVACUATE_S / 60:g} minutes"
        )
    if change.record.repair_state is RepairState.EVACUATING and not tenants:
        _order_command(change)


def _await_turn(
    change: NodeChange, records: Sequence[NodeRecord], tenants: Sequence[Tenant], facts: RepairFacts
) -> None:
    record = change.record
    assert record.automatic is not None
    is_held = any(record.is_held(tenant.node_ids) for tenant in tenants)
    is_draining = record.desired is DesiredNodeState.DRAINING
    waited_s = change.now - record.automatic.at
    if is_held and not (is_draining and waited_s >= MOVE_S):
        _enter(change, RepairState.WAITING)
        return
    unsaved = _name_unsaved_jobs(tenants)
    limit = _find_reached_limit(record, records, facts, change.now)
    if obstacle := limit or (waited_s >= YOUNG_S and unsaved):
        _enter(change, RepairState.BLOCKED, obstacle)
        return
    may_begin = not unsaved and _has_turn(record, records) and _is_local(record, facts)
    _enter(change, RepairState.EVACUATING if may_begin else RepairState.WAITING)


def _find_reached_limit(
    record: NodeRecord, records: Sequence[NodeRecord], facts: RepairFacts, now: float
) -> str | None:
    """Return which limit forbids the repair, as a clause."""
    if facts.is_breaker_tripped:
        return "the circuit breaker has tripped"
    if find_site_fault(record):
        peers = _list_checked_peers(record, records)
        if 2 * sum(map(_has_site_problem, peers)) >= len(peers):
            return "that check does not pass on most other nodes, so the cause may lie elsewhere"
    failed_count = sum(other.repair_state is RepairState.FAILED for other in records)
    if failed_count >= MAX_FAILED:
        return f"the repairs of {failed_count} other nodes have failed"
    is_wanted = record.name in facts.needed or any(map(_waits_for_nodes, facts.jobs))
    count = sum(now - repair.entered_at < DAY for repair in record.repairs)
    if count >= (REPAIRS_PER_DAY_IF_WANTED if is_wanted else REPAIRS_PER_DAY):
        return f"it was repaired {count} times within a day"
    return None


def _waits_for_nodes(job: Job) -> bool:
    is_queued = job.state in (JobState.PENDING, JobState.RECOVERING)
    return is_queued and job.stop is None and not job.awaits


def find_site_fault(record: NodeRecord) -> Condition | None:
    """Return the fault from the site's check, unless KeepStep has found another one itself."""
    faults = record.reported_faults
    return faults[0] if faults and all(fault.subject == SITE_CHECK for fault in faults) else None


def _list_checked_peers(record: NodeRecord, records: Sequence[NodeRecord]) -> list[NodeRecord]:
    """Return the workers of other machines that run a check of the site too."""
    return [
        other
        for other in records
        if other.is_worker and other.has_check_command and not _is_same_machine(other, record)
    ]


def _has_site_problem(record: NodeRecord) -> bool:
    return any(problem.subject == SITE_CHECK for problem in record.problems)


def _fails_alone(record: NodeRecord, records: Sequence[NodeRecord], facts: RepairFacts) -> bool:
    """Return whether the node has long failed a site check that most others pass."""
    fault = find_site_fault(record)
    if fault is None:
        return False
    peers = _list_checked_peers(record, records)
    passing = [
        peer
        for peer in peers
        if (report := facts.reports.get(peer.name))
        and report.site_check_passed_at >= fault.since + SITE_FAULT_S
        and not _has_site_problem(peer)
    ]
    return 2 * len(passing) > len(peers)


def _is_local(record: NodeRecord, facts: RepairFacts) -> bool:
    """Return whether the fault is known to be this machine's.

    Nodes run their checks at different times. At the end of a shared outage, one is the last to
    notice. So it must fail once more after the others have passed.
    """
    if find_site_fault(record) is None:
        return True
    report = facts.reports.get(record.name)
    isolated_at = record.repair and record.repair.isolated_at
    return bool(report and isolated_at and report.site_check_failed_at > isolated_at)


def _has_turn(record: NodeRecord, records: Sequence[NodeRecord]) -> bool:
    """Return whether few repairs are under way, and none that this one would disturb."""
    under_way = [other for other in records if other.is_under_repair]
    if len(under_way) >= max(MIN_AT_ONCE, AT_ONCE_SHARE * len(records)):
        return False
    hit = list_hit_nodes(record, records)
    return not any(other in hit or record in list_hit_nodes(other, records) for other in under_way)


def _name_unsaved_jobs(tenants: Sequence[Tenant]) -> str | None:
    job_ids = [tenant.job_id for tenant in tenants if not tenant.can_save]
    return f"a reboot would end {format_names(job_ids)}, which cannot save" if job_ids else None


def _order_command(change: NodeChange) -> None:
    record = change.record
    assert record.repair is not None
    repair = replace(record.repair, started_at=change.now, node_id=record.seen.id)
    change.set(repair=repair, pending_check=None)
    _enter(change, RepairState.RUNNING)
    change.log(NodeReason.REPAIR_STARTED, f"{repair.remedy} for {repair.fault}")


def _await_command(change: NodeChange, repair: Repair, report: HealthReport | None) -> None:
    record = change.record
    result = report.repair_result if report else None
    if result and result.order_at != repair.started_at:
        result = None
    waited_s = change.now - repair.entered_at
    has_restarted = all(worker.id != repair.node_id for worker in record.workers)
    if not record.reachable or record.is_shutting_down:
        _await_return(change, repair)
    elif has_restarted or (result and result.exit_code == 0):
        change.set(checks_since_pass=0)
        _enter(change, RepairState.VERIFYING)
    elif result and not result.was_killed:  # a shutdown kills the command
        problem = f"its repair command exited with code {result.exit_code}: {result.last_line}"
        _enter(change, RepairState.FAILED, problem)
    elif report and waited_s >= COMMAND_S:
        problem = f"its repair command has not finished within {COMMAND_S / 60:g} minutes"
        _enter(change, RepairState.FAILED, problem)


def _await_return(change: NodeChange, repair: Repair) -> None:
    if change.now - repair.entered_at >= AWAY_S:
        problem = f"it has not come back within {AWAY_S / 60:g} minutes of its repair"
        _enter(change, RepairState.FAILED, problem)


def _await_cure(change: NodeChange, repair: Repair, report: HealthReport | None) -> None:
    record = change.record
    check = record.last_check
    has_failed = check and check.at > repair.entered_at and check.status is CheckStatus.FAILED
    # A machine may reboot only after its command has ended.
    waited_s = change.now - max(repair.entered_at, record.seen_since)
    if not record.reachable:
        _await_return(change, repair)
    elif record.needs_repair and report and waited_s >= CURE_S:
        _enter(change, RepairState.FAILED, "it still has a fault after its repair")
    elif has_failed or record.checks_since_pass > 1 or (report and waited_s >= AWAY_S):
        _enter(change, RepairState.FAILED, "it has not passed its check after its repair")


def _close(change: NodeChange, repair: Repair) -> None:
    """Move the repair of a node that is back in service to its history."""
    state = RepairState.SUCCEEDED if repair.state is RepairState.VERIFYING else repair.state
    closed = replace(repair, state=state, entered_at=change.now)
    change.set(repair=None, repairs=(*change.record.repairs, closed)[-KEPT_REPAIRS:])


def _enter(change: NodeChange, state: RepairState, problem: str = "") -> None:
    """Enter or keep a state. Ask for a person with the first obstacle, and with a failure."""
    repair = change.record.repair
    assert repair is not None
    if problem and (state is RepairState.FAILED or not repair.problem):
        change.log(NodeReason.NEEDS_ACTION, f"{repair.fault}; {problem}")
    entered_at = repair.entered_at if state is repair.state else change.now
    problem = problem or repair.problem
    change.set(repair=replace(repair, state=state, entered_at=entered_at, problem=problem))


def build_monitor_orders(records: Collection[NodeRecord]) -> dict[str, MonitorOrders]:
    """Return the orders for the monitors that have any, by node name."""
    # A repair cures the machine, which several monitors may watch.
    repaired_at = {
        record.seen.address: record.repair.entered_at
        for record in records
        if record.repair and record.repair.state is RepairState.VERIFYING
    }
    orders = {
        record.name: MonitorOrders(
            record.ignored,
            record.drill_at,
            _build_order(record.repair),
            repaired_at.get(record.seen.address),
        )
        for record in records
        if record.ignored or record.drill_at is not None or record.repair or repaired_at
    }
    return {name: order for name, order in orders.items() if order != MonitorOrders()}


def _build_order(repair: Repair | None) -> RepairOrder | None:
    if repair is None or repair.state is not RepairState.RUNNING:
        return None
    return RepairOrder(repair.entered_at, repair.node_id, repair.remedy)
