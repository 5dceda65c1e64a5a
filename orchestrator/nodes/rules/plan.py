"""Makes one plan for all nodes: takes in the news, then cordons, repairs and checks. PURE.

A circuit breaker stops automatic cordons once they have hit half of the nodes in a short time. So
many faults at once usually have one cause, or come from a wrong rule. It never holds back a fatal
fault, because no job could run on that node.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from orchestrator.jobs.model.entities import Job
from orchestrator.nodes.model.node import Node
from orchestrator.nodes.model.records import (
    ClusterAlarms,
    NodeChange,
    NodeEventRecord,
    NodeReason,
    NodeRecord,
    QuarantineState,
    ServerCondition,
)
from orchestrator.nodes.rules import checks, suspects
from orchestrator.nodes.rules.advice import ALARM_MESSAGES, escalate_node
from orchestrator.nodes.rules.availability import find_needed_nodes
from orchestrator.nodes.rules.observation import apply_health_report, is_forgotten, observe_nodes
from orchestrator.nodes.rules.quarantine import advance_quarantine
from orchestrator.nodes.rules.repairs import RepairFacts, Tenant, advance_repairs
from workers.contract.health import CheckResult, HealthReport
from workers.contract.messages import Incident

BREAKER_WINDOW_S = 300.0
BREAKER_CALM_S = 3600.0  # it resets itself once all nodes have been well for so long
BREAKER_MIN_NODES = 4  # in a smaller cluster, one or two real faults would trip it
SUSPECT_SHARE = 0.25  # no node is cordoned on suspicion while so many are out


@dataclass(frozen=True)
class NodePlanInput:
    """Everything that a plan for nodes is based on. Mappings are by node name."""

    records: Mapping[str, NodeRecord]
    nodes: Sequence[Node]
    alarms: ClusterAlarms = field(default_factory=ClusterAlarms)
    tenants: Sequence[Tenant] = ()
    reports: Mapping[str, HealthReport] = field(default_factory=dict)
    # Recent ones that blame a node, with their ids, oldest first.
    incidents: Sequence[tuple[int, Incident]] = ()
    # Results of pending checks.
    checked: Mapping[str, tuple[CheckResult, ...]] = field(default_factory=dict)
    cleared: Collection[str] = ()  # nodes whose monitors have cleared their conditions
    bundles: Mapping[str, str | None] = field(default_factory=dict)  # by job id
    jobs: Sequence[Job] = ()
    checked_first: Collection[str] = ()  # nodes that need a check before their first job

    @cached_property
    def busy(self) -> set[str]:
        """The Ray ids of the nodes that jobs hold."""
        return {node_id for tenant in self.tenants for node_id in tenant.node_ids}


@dataclass(frozen=True)
class NodePlan:
    """What to save in one transaction.

    ``alarms``: the fields of ``ClusterAlarms`` that change. ``events``: those about the whole
    cluster.
    """

    changes: Sequence[NodeChange] = ()
    forget: Sequence[NodeRecord] = ()
    alarms: Mapping[str, float | None] = field(default_factory=dict)
    events: Sequence[NodeEventRecord] = ()

    @property
    def all_events(self) -> list[NodeEventRecord]:
        return [*(event for change in self.changes for event in change.events), *self.events]


def plan_nodes(world: NodePlanInput, now: float) -> NodePlan:
    """Take in the news about all nodes, decide about cordons and checks, and return what to save.

    The work to do afterwards is in the records: their pending checks, clears and repairs.
    """
    changes = observe_nodes(world.records, world.nodes, now)
    for name, change in changes.items():
        if name in world.reports:
            apply_health_report(change, world.reports[name])
        if name in world.cleared:
            change.set(clear_requested_at=None)
        if name in world.checked and change.record.pending_check:
            checks.finish_check(change, world.checked[name], change.record.is_held(world.busy))
    _give_strikes(changes.values(), world)
    workers = [change for change in changes.values() if change.record.seen.cpus > 0]
    needed = find_needed_nodes([change.record for change in workers], world.jobs, now)
    is_tripped = _judge_workers(workers, needed, world, now)
    facts = RepairFacts(world.reports, world.tenants, world.jobs, needed, is_tripped)
    advance_repairs([*changes.values()], facts)
    records = [change.record for change in changes.values()]
    alarms, events = _update_alarms(records, world.alarms, is_tripped, now)
    for change in changes.values():
        if not is_forgotten(change.record, now):
            escalate_node(change, change.record.is_held(world.busy), world.alarms)
    listed_names = {node.name for node in world.nodes}
    forget = [
        change.record
        for name, change in changes.items()
        if name not in listed_names and not change.changed and is_forgotten(change.record, now)
    ]
    return NodePlan(
        [change for change in changes.values() if change.changed], forget, alarms, events
    )


def _give_strikes(changes: Collection[NodeChange], world: NodePlanInput) -> None:
    by_ray_id = {node_id: change for change in changes for node_id in change.record.ids}
    for incident_id, incident in world.incidents:
        if change := by_ray_id.get(incident.blamed_node or ""):
            bundle = world.bundles.get(incident.job_id)
            suspects.blame_for_incident(change, incident_id, incident, bundle)
    for job in world.jobs:
        for avoided in job.scheduling.node_history.avoided_nodes:
            if change := by_ray_id.get(avoided.node_id):
                suspects.blame_for_avoidance(change, job, avoided)


def _judge_workers(
    workers: Sequence[NodeChange], needed: Collection[str], world: NodePlanInput, now: float
) -> bool:
    """Decide about each node's quarantine and check. Return whether the breaker is tripped."""
    records = [change.record for change in workers]
    excused = suspects.find_excused_programs(records)
    size = sum(record.reachable for record in records)
    open_count = sum(record.takes_jobs for record in records)
    out_count = sum(bool(record.automatic and record.reachable) for record in records)
    recent_count = sum(_counts_for_breaker(record, world.alarms, now) for record in records)
    is_tripped = world.alarms.breaker_since is not None
    for change in workers:
        old = change.record
        facts = checks.NodeFacts(
            report=world.reports.get(old.name),
            is_busy=old.is_held(world.busy),
            is_needed=old.name in needed,
            needs_first_check=old.name in world.checked_first,
        )
        can_spare = open_count - old.takes_jobs > 0 and out_count < max(1, SUSPECT_SHARE * size)
        suspects.judge_node(change, excused, can_spare or bool(old.automatic), facts.is_needed)
        may_cordon = not is_tripped or any(fault.is_fatal for fault in old.faults)
        advance_quarantine(change, facts, may_cordon)
        checks.request_due_check(change, facts)
        if change.record.automatic and not old.automatic:
            open_count -= old.takes_jobs
            out_count += 1
            recent_count += _counts_for_breaker(change.record, world.alarms, now)
            is_tripped |= size >= BREAKER_MIN_NODES and 2 * recent_count >= size
    return is_tripped


def _counts_for_breaker(record: NodeRecord, alarms: ClusterAlarms, now: float) -> bool:
    if record.automatic is None or record.automatic.state is QuarantineState.DRILL:
        return False
    # Routine checks are spread over time, so a common cause takes longer to show in them.
    has_failed_check = record.has_condition(ServerCondition.CHECK_FAILED)
    window_s = checks.FRESH_S if has_failed_check else BREAKER_WINDOW_S
    return record.automatic.at > max(now - window_s, alarms.breaker_reset_at or 0.0)


def _has_calmed(records: Sequence[NodeRecord], tripped_at: float, now: float) -> bool:
    """Return whether the cordoned nodes have been back for a while, and no node has a fault."""
    returned_at = max((record.uncordoned_at or 0.0 for record in records), default=0.0)
    is_any_sick = any(one.is_worker and (one.automatic or one.faults) for one in records)
    return not is_any_sick and tripped_at < returned_at <= now - BREAKER_CALM_S


def _update_alarms(
    records: Sequence[NodeRecord], old: ClusterAlarms, is_tripped: bool, now: float
) -> tuple[dict[str, float | None], list[NodeEventRecord]]:
    """Return the fields of ``ClusterAlarms`` that change, and the events about that."""
    changed: dict[str, float | None] = {}
    reasons = []
    if is_tripped and old.breaker_since is None:
        changed["breaker_since"] = now
        reasons.append(NodeReason.BREAKER_TRIPPED)
    elif old.breaker_since is not None and _has_calmed(records, old.breaker_since, now):
        changed |= {"breaker_since": None, "breaker_reset_at": now}
        reasons.append(NodeReason.BREAKER_RESET)
    # A cluster that people have closed raises no alarm.
    is_any_kept_out = any(one.automatic or (one.is_worker and one.lacks_storage) for one in records)
    is_any_left = any(record.takes_jobs or record.heals_itself for record in records)
    is_no_node_left = is_any_kept_out and not is_any_left
    if is_no_node_left and old.no_node_since is None:
        changed["no_node_since"] = now
        reasons.append(NodeReason.NO_NODE_LEFT)
    elif not is_no_node_left and old.no_node_since is not None:
        changed["no_node_since"] = None
    return changed, [NodeEventRecord(None, now, one, ALARM_MESSAGES[one]) for one in reasons]
