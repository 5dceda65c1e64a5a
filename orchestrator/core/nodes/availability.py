"""Keeps jobs off nodes that are cordoned or in a check, and tells a waiting job about those nodes.

PURE.

``cluster`` is what the scheduler will see, and a record is what KeepStep stores about a
machine. A node's ``wish`` says whether it is schedulable, cordoned or draining.
``record.automatic`` is a cordon by KeepStep itself. A node flaps if it keeps leaving the cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import islice

from keepstep.common.formatting.units import format_names
from orchestrator.core.model.entities import ClusterView, Job, Node, NodeState, Wish
from orchestrator.core.model.resources import (
    NodeRequirements,
    has_capacity,
    make_capacity,
    node_requirements,
)
from orchestrator.core.model.states import DesiredJobState
from orchestrator.core.model.workloads import PlacementRequest
from orchestrator.core.nodes.checks import awaits_first_check, is_blocking_jobs
from orchestrator.core.nodes.former_names import find_former_records, inherit_record
from orchestrator.core.nodes.records import NodeRecord
from orchestrator.core.nodes.shared_storage import StorageProof, awaits_proof
from orchestrator.core.nodes.suspects import FLAPS, count_losses
from orchestrator.core.scheduling.outcomes import JobPlacement, WaitExplanation
from workers.contract.health import GPU_DRILL, find_node_fault

NOT_SHARED = "left out, because the storage is not shared there, see `keepstep node list`"


def apply_cordons(
    cluster: ClusterView,
    records: Mapping[str, NodeRecord],
    now: float,
    monitored: bool = False,
    proofs: Mapping[str, StorageProof] | None = None,
) -> ClusterView:
    """Return ``cluster`` with the cordons, checks and faults that the nodes' ``records`` have.

    The result also names the nodes for whose check new jobs wait, those without the shared storage,
    and the ``sick`` ones that KeepStep drains for a fault.

    ``monitored``: new nodes will get a check. ``proofs``: the tests of the shared storage, by node
    id.
    """
    if cluster.nodes is None:
        return cluster
    # A renamed machine keeps its cordons, even before its new record is saved.
    renamed = {
        name: inherit_record(name, former)
        for name, former in find_former_records(records, cluster.nodes).items()
    }
    nodes = []
    in_check = set()
    without_storage = set()
    sick = {}
    for node in cluster.nodes:
        record = records.get(node.name) or renamed.get(node.name)
        if record is None:
            nodes.append(node)
            continue
        # New jobs wait for a pending check, a new node's first check, and its first storage test.
        if (
            is_blocking_jobs(record, now)
            or (monitored and awaits_first_check(record, now))
            or (proofs and awaits_proof(record, node.id, proofs))
        ):
            in_check.add(node.id)
        is_drained_by_us = record.automatic and record.automatic.wish is Wish.DRAINING
        if is_drained_by_us and (fault := find_node_fault(record.faults)):
            is_drill = fault.drill == GPU_DRILL
            sick[node.id] = replace(fault, drilled_job=record.drilled_job) if is_drill else fault
        if record.cordon:
            node = replace(node, wish=record.wish, deadline=record.deadline)
        if record.lacks_storage:
            without_storage.add(node.id)
            # Keep new jobs off the node, but do not weaken a drain to a cordon.
            if node.wish is Wish.SCHEDULABLE:
                node = replace(node, wish=Wish.CORDONED)
        nodes.append(node)
    return replace(
        cluster,
        nodes=_close_for_shutdowns(tuple(nodes)),
        nodes_in_check=frozenset(in_check),
        fault_by_node=sick,
        nodes_without_storage=frozenset(without_storage),
    )


def _close_for_shutdowns(nodes: tuple[Node, ...]) -> tuple[Node, ...]:
    """Mark the nodes that shut down as draining, and all nodes if the cluster's head shuts down.

    We set no drain deadline, because each job's coordinator tracks the shutdown's deadline itself.
    """
    head_stops = any(
        node.head and node.shuts_down and node.state is NodeState.READY for node in nodes
    )
    return tuple(
        replace(node, wish=Wish.DRAINING) if head_stops or node.shuts_down else node
        for node in nodes
    )


def find_needed_nodes(records: Collection[NodeRecord], jobs: Iterable[Job], now: float) -> set[str]:
    """Return the names of the flapping or automatically cordoned nodes that some job needs.

    A job needs those that suit it if two things hold. The healthy nodes do not cover its full size
    plus one to fall back on. And with the doubtful nodes, it has at least its minimum size.
    """
    # Leave out the machines that a person has cordoned, or that the cloud takes away (``notice``).
    usable = [
        record
        for record in records
        if record.is_worker and record.manual is None and record.notice is None
    ]
    usable = [record for record in usable if not record.lacks_storage]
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
    wanted = (job.spec.resources for job in jobs if job.desired is DesiredJobState.RUN)
    demands = {(node_requirements(one), one.min_nodes or one.nodes, one.nodes) for one in wanted}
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
        and (node.wish is not Wish.SCHEDULABLE or node.id in cluster.nodes_in_check)
    ]
    if not closed:
        return answers
    head_stops = any(node.head and node.shuts_down for node in closed)

    @cache  # many jobs have the same needs
    def describe_closed(requirements: NodeRequirements) -> str:
        if head_stops:
            return "the cluster's head is shutting down; "
        suitable = [node for node in closed if _is_suitable(node, requirements)]
        return _describe_closed_nodes(suitable, cluster.nodes_without_storage)

    explained = dict(answers)
    for request in requests:
        answer = answers.get(request.id)
        if isinstance(answer, WaitExplanation):
            preface = describe_closed(request.requirements)
            explained[request.id] = answer._replace(message=preface + answer.message)
    return explained


def _describe_closed_nodes(nodes: Sequence[Node], without_storage: Collection[str]) -> str:
    """Say why each of these nodes takes no jobs, with one clause per reason."""
    stopping = []
    unshared = []
    cordoned = []
    in_check = []
    for node in nodes:
        if node.shuts_down:
            stopping.append(node)
        elif node.id in without_storage:
            unshared.append(node)
        elif node.wish is not Wish.SCHEDULABLE:
            cordoned.append(node)
        else:
            in_check.append(node)
    return (
        _describe_nodes(stopping, "shutting down")
        + _describe_nodes(unshared, NOT_SHARED)
        + _describe_nodes(cordoned, "cordoned, see `keepstep node list`")
        + _describe_nodes(in_check, "in a health check")
    )


def _describe_nodes(nodes: Sequence[Node], state: str) -> str:
    """Return a clause that says that these nodes are in ``state``; empty if there are none."""
    if not nodes:
        return ""
    machines = list(dict.fromkeys(node.name for node in nodes))
    names = format_names(machines)
    if len(machines) == 1:
        return f"node {names} is {state}; "
    return f"nodes {names} are {state}; "
