"""Makes one plan for all nodes: learns the news, then cordons, checks and takes back. PURE.

Invariants
- KeepStep acts on the conditions that hold now, never on an event, and never touches a person's
  cordon.
- A circuit breaker stops automatic cordons once they have hit half of the nodes within
  ``BREAKER_WINDOW_S``. So many faults at once usually have one cause, or come from a wrong rule. It
  resets itself once all nodes have been well for ``BREAKER_CALM_S``. It never holds back a
  fatal fault, because no job could run on that node.

A ``change`` collects the updates to one node's record. ``record.automatic`` is KeepStep's own
cordon. A fault is a condition that calls for a cordon or a drain. A strike is a failure of a job
that counts against a node. A precaution is a cordon only for flapping, that is, for leaving the
cluster again and again. A node is needed if some job cannot do without it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from orchestrator.core.model.entities import Job, Node, NodeState, Wish
from orchestrator.core.nodes import checks, suspects
from orchestrator.core.nodes.advice import BREAKER_TRIPPED, NO_NODE_LEFT
from orchestrator.core.nodes.availability import find_needed_nodes
from orchestrator.core.nodes.observation import apply_health_report, is_forgotten, observe_nodes
from orchestrator.core.nodes.records import (
    EVENT_OF,
    KEEPSTEP,
    WISH_OF,
    ClusterAlarms,
    NodeChange,
    NodeCordon,
    NodeEventRecord,
    NodeReason,
    NodeRecord,
    ServerCondition,
)
from orchestrator.core.nodes.shared_storage import StorageProof, apply_proofs
from workers.contract.health import GPU_DRILL, CheckResult, HealthReport
from workers.contract.messages import Incident

BREAKER_WINDOW_S = 300.0
BREAKER_CALM_S = 3600.0
BREAKER_MIN_NODES = 4  # in a smaller cluster, one or two real faults would trip it
SUSPECT_SHARE = 0.25  # no node is cordoned on suspicion while so many are out
# The drill ``gpu`` ends when the node's jobs have left, but within these limits.
DRILL_MIN_S = 10.0
DRILL_MAX_S = 600.0


@dataclass(frozen=True)
class NodePlanInput:
    """Everything that a plan for nodes is based on. Mappings are by node name."""

    records: Mapping[str, NodeRecord]
    nodes: Sequence[Node]
    alarms: ClusterAlarms = field(default_factory=ClusterAlarms)
    busy: Collection[str] = ()  # Ray ids of the nodes that jobs hold
    reports: Mapping[str, HealthReport] = field(default_factory=dict)
    # Recent ones that blame a node, with their ids, oldest first.
    incidents: Sequence[tuple[int, Incident]] = ()
    # Results of pending checks.
    checked: Mapping[str, tuple[CheckResult, ...]] = field(default_factory=dict)
    cleared: Collection[str] = ()  # nodes whose pending clear is done
    bundles: Mapping[str, str | None] = field(default_factory=dict)  # by job id
    jobs: Sequence[Job] = ()
    proofs: Mapping[str, StorageProof] = field(default_factory=dict)  # by Ray id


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

    The work to do afterwards is in the records: their pending checks and clears.
    """
    changes = observe_nodes(world.records, world.nodes, now)
    # Jobs and incidents know a node by its Ray id, which changes at each start. Records go by name.
    name_by_id = {
        node_id: name for name, change in changes.items() for node_id in change.record.ids
    }
    busy_names = {name_by_id.get(node_id) for node_id in world.busy}
    for name, change in changes.items():
        if name in world.reports:
            apply_health_report(change, world.reports[name])
        if name in world.cleared:
            change.set(pending_clear=None)
        if name in world.checked:
            checks.finish_check(change, world.checked[name], name in busy_names)
        _end_drill(change, name in busy_names)
        apply_proofs(change, world.proofs)
    for incident_id, incident in world.incidents:
        if name := name_by_id.get(incident.blamed_node or "", ""):
            bundle = world.bundles.get(incident.job_id)
            suspects.blame_for_incident(changes[name], incident_id, incident, bundle)
    for job in world.jobs:
        for avoided in job.turn.node_history.avoided_nodes:
            if name := name_by_id.get(avoided.node_id, ""):
                suspects.blame_for_avoidance(changes[name], job, avoided)
    # Decide only now, because a cordon depends on the state of the other nodes too.
    needed = find_needed_nodes([change.record for change in changes.values()], world.jobs, now)
    is_breaker_tripped = _cordon_all(changes.values(), world.alarms, needed, now)
    for name, change in changes.items():
        new_strikes = [one for one in change.record.strikes if one not in change.before.strikes]
        checks.request_due_check(
            change, world.reports.get(name), new_strikes, name in busy_names, name in needed
        )
    forget = _find_records_to_forget(changes, world.nodes, now)
    records = [change.record for change in changes.values()]
    alarms, events = _update_alarms(records, world.alarms, is_breaker_tripped, now)
    changed = [change for change in changes.values() if change.changed]
    return NodePlan(changed, forget, alarms, events)


def _end_drill(change: NodeChange, busy: bool) -> None:
    """End the drill ``gpu`` when it is due, and lift its cordon once the monitor has stopped it.

    Nothing was broken, so the node needs no check, and its return does not count against it.
    """
    record = change.record
    if record.drill_at is not None:
        if change.now - record.drill_at >= (DRILL_MAX_S if busy else DRILL_MIN_S):
            change.set(drill_at=None)
    elif record.automatic and record.automatic.is_drill and not record.faults:
        change.set(automatic=None, uncordoned_at=change.now)
        if record.manual is None:
            change.log(NodeReason.UNCORDONED, "the drill has ended")


def _find_records_to_forget(
    changes: Mapping[str, NodeChange], nodes: Sequence[Node], now: float
) -> list[NodeRecord]:
    """Return the unchanged records of lost nodes that are no longer worth listing."""
    # A record stays while Ray lists a node of its name. A running server (``is_server``) does not
    # count, because it is no worker and runs no jobs.
    listed_names = {
        node.name for node in nodes if not (node.is_server and node.state is NodeState.READY)
    }
    return [
        change.record
        for name, change in changes.items()
        if name not in listed_names and not change.changed and is_forgotten(change.record, now)
    ]


def _cordon_all(
    changes: Collection[NodeChange], alarms: ClusterAlarms, needed: Collection[str], now: float
) -> bool:
    """Cordon or drain the nodes with faults, as far as the circuit breaker allows.

    Return whether the breaker is tripped. ``needed``: the names of the nodes that some job cannot
    do without.
    """
    # Skip nodes without CPUs for jobs, such as a head that runs none.
    workers = [change for change in changes if change.record.seen.cpus > 0]
    # Strikes do not count if the same program has failed in the same way on another node.
    excused = suspects.find_excused_programs(change.record for change in workers)
    open_count = sum(1 for change in workers if change.record.takes_jobs)
    cluster_size = sum(1 for change in workers if change.record.reachable)
    recent_cordons = sum(1 for change in workers if _counts_for_breaker(change.record, alarms, now))
    is_tripped = alarms.breaker_since is not None
    out_count = sum(1 for change in workers if change.record.automatic and change.record.reachable)
    for change in workers:
        other_open_count = open_count - 1 if change.record.takes_jobs else open_count
        is_needed = change.record.name in needed
        cordon = change.record.automatic
        is_stopped = is_tripped and not any(fault.is_fatal for fault in change.record.faults)
        can_spare = other_open_count > 0 and out_count < max(1, SUSPECT_SHARE * cluster_size)
        suspects.judge_node(change, excused, can_spare or cordon is not None, is_needed)
        if is_needed and cordon is not None and cordon.is_precaution and not change.record.faults:
            _lift_precaution(change)
        elif change.record.automatic is not None:
            # A tripped breaker lets a drain go on, but starts no new one.
            is_draining = change.record.automatic.wish is Wish.DRAINING
            _update_automatic_cordon(change, may_drain=not is_stopped or is_draining)
        elif change.record.reachable and change.record.faults and not is_stopped:
            # This is a new cordon. It may trip the breaker for the nodes that follow in this loop.
            _update_automatic_cordon(change, may_drain=True)
            open_count = other_open_count
            out_count += 1
            recent_cordons += _counts_for_breaker(change.record, alarms, now)
            is_tripped |= cluster_size >= BREAKER_MIN_NODES and 2 * recent_cordons >= cluster_size
    return is_tripped


def _lift_precaution(change: NodeChange) -> None:
    """Take back a node that was cordoned only for flapping, and forget its losses."""
    strikes = tuple(
        strike for strike in change.record.strikes if strike.cause not in suspects.LOSS_CAUSES
    )
    change.set(
        automatic=None, uncordoned_at=change.now, pending_check=None, losses=(), strikes=strikes
    )
    change.log(
        NodeReason.UNCORDONED, "a job needs it, and it had no fault besides leaving the cluster"
    )


def _counts_for_breaker(record: NodeRecord, alarms: ClusterAlarms, now: float) -> bool:
    """Return whether KeepStep cordoned the node recently enough to count toward the breaker.

    A cordon for a failed check counts for longer. Routine checks are spread over time, so a common
    cause takes longer to show in them.
    """
    if record.automatic is None or record.automatic.is_drill:
        return False
    window_s = (
        checks.FRESH_S
        if any(condition.type == ServerCondition.CHECK_FAILED for condition in record.found)
        else BREAKER_WINDOW_S
    )
    return record.automatic.at > max(now - window_s, alarms.breaker_reset_at or 0.0)


def _update_automatic_cordon(change: NodeChange, may_drain: bool) -> None:
    """Make KeepStep's cordon match the worst fault.

    When all faults have ended, jobs may stay, but the cordon lasts until a check.
    """
    old = change.record.automatic
    faults = change.record.faults
    wish = WISH_OF[faults[0].action] if faults and may_drain else Wish.CORDONED
    # A cordon stays a precaution only as long as the node has had no fault but flapping.
    only_flaps = all(fault.type == ServerCondition.FLAPPING for fault in faults)
    is_precaution = only_flaps and (old is None or old.is_precaution)
    real_faults = [fault for fault in faults if fault.drill != GPU_DRILL]
    is_drill = not real_faults and (old is None or old.is_drill)
    # Only a cordon that is new, becomes a drain or becomes real gets a new reason and an event.
    if (
        old is None
        or (old.wish, wish) == (Wish.CORDONED, Wish.DRAINING)
        or old.is_drill != is_drill
    ):
        reason = (real_faults or faults)[0].message
        change.set(
            automatic=NodeCordon(
                wish, KEEPSTEP, reason, change.now, is_precaution=is_precaution, is_drill=is_drill
            )
        )
        change.log(EVENT_OF[wish], reason)
    else:
        change.set(automatic=replace(old, wish=wish, is_precaution=is_precaution))


def _has_calmed(records: Sequence[NodeRecord], tripped_at: float, now: float) -> bool:
    """Return whether the cordoned nodes have been back for a while, and no node has a fault."""
    returned_at = max((record.uncordoned_at or 0.0 for record in records), default=0.0)
    is_any_sick = any(
        record.is_worker and (record.automatic or record.faults) for record in records
    )
    return not is_any_sick and tripped_at < returned_at <= now - BREAKER_CALM_S


def _update_alarms(
    records: Sequence[NodeRecord], old: ClusterAlarms, tripped: bool, now: float
) -> tuple[dict[str, float | None], list[NodeEventRecord]]:
    """Return the fields of ``ClusterAlarms`` that change, and the events about that.

    ``tripped``: whether the circuit breaker is tripped after this pass.
    """
    changed: dict[str, float | None] = {}
    events = []
    if tripped and old.breaker_since is None:
        changed["breaker_since"] = now
        events.append(NodeEventRecord(None, now, NodeReason.BREAKER_TRIPPED, BREAKER_TRIPPED))
    elif old.breaker_since is not None and _has_calmed(records, old.breaker_since, now):
        changed |= {"breaker_since": None, "breaker_reset_at": now}
        text = "all nodes are well again, so KeepStep resumes automatic cordons"
        events.append(NodeEventRecord(None, now, NodeReason.BREAKER_RESET, text))
    # The alarm that no node is left needs at least one that KeepStep itself keeps out. A cluster
    # that people have closed gets none.
    kept_out = (
        record.automatic or (record.is_worker and record.lacks_storage) for record in records
    )
    is_no_node_left = not any(record.takes_jobs for record in records) and any(kept_out)
    if is_no_node_left and old.no_node_since is None:
        changed["no_node_since"] = now
        events.append(NodeEventRecord(None, now, NodeReason.NO_NODE_LEFT, NO_NODE_LEFT))
    elif not is_no_node_left and old.no_node_since is not None:
        changed["no_node_since"] = None
    return changed, events
