"""Keeps jobs off nodes that are cordoned or in a check, and tells a waiting job about those nodes.

PURE.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import islice

from keepstep.common.formatting import format_names
from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.entities import ClusterView, Job
from orchestrator.nodes.model.node import DesiredNodeState, Node, NodeState
from orchestrator.nodes.model.records import NodeRecord
from orchestrator.nodes.rules.checks import is_blocking_jobs
from orchestrator.nodes.rules.repairs import list_hit_nodes
from orchestrator.nodes.rules.suspects import FLAPS, count_losses
from orchestrator.scheduling.model import (
    JobPlacement,
    NodeRequirements,
    PlacementRequest,
    WaitExplanation,
    has_capacity,
    make_capacity,
    node_requirements,
)
from workers.contract.health import GPU_DRILL, find_node_fault

NOT_SHARED = "left out, because the storage is not shared there, see `keepstep node list`"


def apply_cordons(
    cluster: ClusterView,
    records: Mapping[str, NodeRecord],
    now: float,
) -> ClusterView:
    """Return ``cluster`` with the cordons, checks and faults that the nodes' ``records`` have.

    The result also names the nodes for whose check new jobs wait, those without the shared storage,
    those that KeepStep drains for a fault, and those that a repair closes or takes away.
    """
    if cluster.nodes is None:
        return cluster
    nodes = []
    in_check = set()
    without_storage = set()
    sick = {}
    repair_by_name = {
        hit.name: record.name
        for record in records.values()
        if record.repair and record.repair.closes_machine
        for hit in list_hit_nodes(record, records.values())
    }
    for node in cluster.nodes:
        record = records.get(node.name)
        if record is None:
            nodes.append(node)
            continue
        if is_blocking_jobs(record, now):
            in_check.add(node.id)
        is_drained_by_us = (
            record.automatic and record.automatic.desired is DesiredNodeState.DRAINING
        )
        if is_drained_by_us and (fault := find_node_fault(record.faults)):
            is_drill = fault.drill == GPU_DRILL
            sick[node.id] = replace(fault, drilled_job=record.drilled_job) if is_drill else fault
        desired = record.desired
        if record.lacks_storage:
            without_storage.add(node.id)
        if record.lacks_storage or node.name in repair_by_name:
            desired = desired if record.cordon else DesiredNodeState.CORDONED
        if desired is not DesiredNodeState.SCHEDULABLE:
            node = replace(node, desired=desired, deadline=record.deadline)
        nodes.append(node)
    return replace(
        cluster,
        nodes=_close_for_shutdowns(tuple(nodes)),
        nodes_in_check=frozenset(in_check),
        fault_by_node=sick,
        nodes_without_storage=frozenset(without_storage),
        repair_by_node={
            one.id: repair_by_name[one.name] for one in nodes if one.name in repair_by_name
        },
        returning_nodes=_list_returning_nodes(records.values(), repair_by_name),
    )


def _list_returning_nodes(
    records: Collection[NodeRecord], closed: Collection[str]
) -> tuple[Node, ...]:
    """Return the workers of nodes that heal themselves, and of those that their reboots hit."""
    returning = {record.name: record for record in records if record.heals_itself}
    for record in records:
        if record.is_under_repair:
            hit = (other for other in list_hit_nodes(record, records) if not other.cordon)
            returning |= {one.name: one for one in hit if one.name in closed or not one.reachable}
    return tuple(worker for record in returning.values() for worker in record.workers)


def _close_for_shutdowns(nodes: tuple[Node, ...]) -> tuple[Node, ...]:
    """Mark the nodes that shut down as draining, and all nodes if the cluster's head shuts down.

    We set no drain deadline, because each job's coordinator tracks the shutdown's deadline itself.
    """
    head_stops = any(
        node.head and node.shuts_down and node.state is NodeState.READY for node in nodes
    )
    return tuple(
        replace(node, desired=DesiredNodeState.DRAINING) if head_stops or node.shuts_down else node
        for node in nodes
    )


def find_needed_nodes(records: Collection[NodeRecord], jobs: Iterable[Job], now: float) -> set[str]:
    """Return the names of the flapping or automatically cordoned nodes that some job needs.

    A job needs those that suit it if two things hold. The healthy nodes do not cover its full size
    plus one to fall back on. And with the doubtful nodes, it has at least its minimum size.
    """
    usable = [
        record
        for record in records
        if record.is_worker and not (record.manual or record.notice or record.lacks_storage)
    ]
    # The candidates are the machines that KeepStep itself has cordoned, or that keep being lost.
    doubtful = {
        record.name: record.workers
        for record in usable
        if record.automatic
        or ((record.strikes or record.losses) and count_losses(record, now) >= FLAPS)
    }
    needed: set[str] = set()
    if not doubtful:
        return needed
    demands = {
        (node_requirements(job.spec.resources), job.spec.node_counts[-1], job.spec.resources.nodes)
        for job in jobs
        if job.stop is None
    }
    for requirements, min_nodes, full_size in demands:
        fitting = [
            name
            for name, workers in doubtful.items()
            for node in workers
            if _is_suitable(node, requirements)
        ]
        if needed.issuperset(fitting):
            continue
        healthy = (
            node
            for record in usable
            if record.name not in doubtful
            for node in record.workers
            if _is_suitable(node, requirements)
        )
        # Count only up to one more than the job's size. Counting all would take most of a pass.
        healthy_count = len(list(islice(healthy, full_size + 1)))
        has_fallback = healthy_count > full_size
        if not has_fallback and min_nodes <= healthy_count + len(fitting):
            needed.update(fitting)
    return needed


def _is_suitable(node: Node, requirements: NodeRequirements) -> bool:
    """Return whether a node has the right labels, and is large enough when idle."""
    total = make_capacity(node.cpus, node.gpus, node.memory_gb)
    return has_capacity(total, requirements.capacity) and requirements.selector.accepts(node.labels)


def name_closed_nodes(
    answers: dict[str, JobPlacement | WaitExplanation],
    requests: Iterable[PlacementRequest],
    cluster: ClusterView,
) -> dict[str, JobPlacement | WaitExplanation]:
    """Begin each waiting job's message with the nodes that would suit it, but take no jobs."""
    closed = [
        node
        for node in cluster.nodes or ()
        if node.state is NodeState.READY
        and (node.desired is not DesiredNodeState.SCHEDULABLE or node.id in cluster.nodes_in_check)
    ]
    closed += cluster.returning_nodes
    if not closed:
        return answers
    head_stops = not cluster.returning_nodes and any(one.head and one.shuts_down for one in closed)

    @cache  # many jobs have the same needs
    def describe_closed(requirements: NodeRequirements) -> str:
        if head_stops:
            return "the cluster's head is shutting down; "
        suitable = [node for node in closed if _is_suitable(node, requirements)]
        return _describe_closed_nodes(suitable, cluster)

    @cache
    def are_all_in_check(requirements: NodeRequirements) -> bool:
        suitable = {node.id for node in cluster.nodes or () if _is_suitable(node, requirements)}
        return bool(suitable) and suitable <= cluster.nodes_in_check

    returning = {node.name for node in cluster.returning_nodes}
    lost_nodes = {
        job.id: incident.blamed_node_name for job in cluster.jobs for incident in job.open_incidents
    }
    explained = dict(answers)
    for request in requests:
        answer = answers.get(request.id)
        if isinstance(answer, WaitExplanation):
            message = describe_closed(request.requirements) + answer.message
            lacks_room = answer.reason == Reason.WAITING_FOR_ROOM and answer.claim is None
            if lacks_room and lost_nodes.get(request.id) in returning:
                message = f"waiting for the repair of {lost_nodes[request.id]}, or for another node"
            elif lacks_room and are_all_in_check(request.requirements):
                message = "waiting for the nodes' health check"
            explained[request.id] = answer._replace(message=message)
    return explained


def _describe_closed_nodes(nodes: Sequence[Node], cluster: ClusterView) -> str:
    """Say why each of these nodes takes no jobs, with one clause per reason."""
    names_by_state: dict[str, dict[str, None]] = {}
    returning = {node.name for node in cluster.returning_nodes}
    for node in nodes:
        if cluster.repair_by_node.get(node.id, node.name) != node.name:
            state = f"closed while KeepStep repairs {cluster.repair_by_node[node.id]}"
        elif node.name in returning:
            state = "out for a repair"
        elif node.shuts_down:
            state = "shutting down"
        elif node.id in cluster.nodes_without_storage:
            state = NOT_SHARED
        elif node.desired is not DesiredNodeState.SCHEDULABLE:
            state = "cordoned"
        else:
            state = "in a health check"
        names_by_state.setdefault(state, {})[node.name] = None
    return "".join(
        f"node {format_names([*names])} is {state}; "
        if len(names) == 1
        else f"nodes {format_names([*names])} are {state}; "
        for state, names in names_by_state.items()
    )
