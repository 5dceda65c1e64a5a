"""The capacity that nodes have for jobs. PURE."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from orchestrator.jobs.model.entities import Attempt, GroupPresence, GroupView
from orchestrator.jobs.model.states import AttemptState
from orchestrator.nodes.model.node import DesiredNodeState, Node, NodeState
from orchestrator.scheduling.model.resources import Capacity, make_capacity
from orchestrator.scheduling.rules.pool import NodeCapacity, NodePool

ResourceAmounts = tuple[float, float, float]  # the arguments of ``make_capacity``


def list_node_capacities(
    nodes: Iterable[Node], attempts: Iterable[Attempt], groups: Mapping[tuple[str, int], GroupView]
) -> list[NodeCapacity]:
    """Return the free capacity of each ready node: neither reserved by an attempt nor used in Ray.

    Ray does not know groups that are still being created, so their share is subtracted from Ray's
    free resources too.
    """
    reserved: dict[str, list[tuple[Attempt, bool]]] = {}
    for attempt in attempts:
        if attempt.state is AttemptState.ENDED:
            continue
        view = groups.get((attempt.job_id, attempt.number))
        is_known_to_ray = view is not None and view.presence is GroupPresence.PRESENT
        for place in attempt.nodes:
            reserved.setdefault(place.node_id, []).append((attempt, is_known_to_ray))
    capacities = []
    for node in sorted(nodes, key=lambda n: n.id):
        # A head may have no cores.
        if (
            node.state is not NodeState.READY
            or node.desired is not DesiredNodeState.SCHEDULABLE
            or node.cpus <= 0
        ):
            continue
        free = _free_capacity(node, reserved.get(node.id, ()))
        capacities.append(
            NodeCapacity(
                node.id,
                make_capacity(node.cpus, node.gpus, node.memory_gb),
                free,
                node.name,
                node.labels,
            )
        )
    return capacities


def _free_capacity(node: Node, reserved: Iterable[tuple[Attempt, bool]]) -> Capacity:
    """Return what is free on a node both by our own books and by Ray's.

    ``reserved``: each attempt on the node, and whether Ray counts its group already.
    """
    free_for_us: ResourceAmounts = node.cpus, node.gpus, node.memory_gb
    free_in_ray = node.free_cpus, node.free_gpus, node.free_memory_gb
    for attempt, is_known_to_ray in reserved:
        free_for_us = _subtract(free_for_us, attempt)
        if not is_known_to_ray:
            free_in_ray = _subtract(free_in_ray, attempt)
    cpus, gpus, memory_gb = map(min, free_for_us, free_in_ray)
    return make_capacity(max(0.0, cpus), max(0.0, gpus), max(0.0, memory_gb))


def _subtract(amounts: ResourceAmounts, attempt: Attempt) -> ResourceAmounts:
    cpus, gpus, memory_gb = amounts
    return cpus - attempt.cpus_per_node, gpus - attempt.gpus_per_node, memory_gb - attempt.memory_gb


def idle_pool(nodes: Iterable[Node]) -> NodePool:
    """Return the ready nodes as if they had no jobs and no cordons."""
    uncordoned = (replace(node, desired=DesiredNodeState.SCHEDULABLE) for node in nodes)
    return NodePool(list_node_capacities(uncordoned, attempts=(), groups={}))
