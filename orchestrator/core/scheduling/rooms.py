"""The room that nodes have for jobs. PURE."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from orchestrator.core.model import Attempt, GroupView, Node, NodeState, Presence, Wish
from orchestrator.core.resources import Room, least, room, without
from orchestrator.core.scheduling.pool import NodeRoom, Pool
from orchestrator.core.states import AttemptState


def rooms(nodes: Iterable[Node], attempts: Iterable[Attempt], groups: Mapping[tuple[str, int], GroupView]) -> list[NodeRoom]:
    """Return the free room of each ready node: neither reserved by an attempt nor used in Ray.

    Ray does not know groups that are still being created, so their share is subtracted from Ray's free resources too.
    """
    reserved: dict[str, list[tuple[Room, bool]]] = {}
    for attempt in attempts:
        if attempt.state is AttemptState.ENDED:
            continue
        view = groups.get((attempt.job_id, attempt.number))
        in_ray = view is not None and view.presence is Presence.PRESENT
        share = room(attempt.cpus_per_node, attempt.gpus_per_node, attempt.memory_gb)
        for place in attempt.nodes:
            reserved.setdefault(place.node_id, []).append((share, in_ray))
    found = []
    for node in sorted(nodes, key=lambda n: n.id):
        if node.state is not NodeState.READY or node.wish is not Wish.SCHEDULABLE or node.cpus <= 0:  # a head may have no cores
            continue
        total = room(node.cpus, node.gpus, node.memory_gb)
        ours, rays = total, room(node.free_cpus, node.free_gpus, node.free_memory_gb)
        for share, in_ray in reserved.get(node.id, ()):
            ours = without(ours, share)
            rays = rays if in_ray else without(rays, share)
        found.append(NodeRoom(node.id, total, least(ours, rays), node.name, node.labels))
    return found


def idle_pool(nodes: Iterable[Node]) -> Pool:
    """Return the ready nodes as if they had no jobs and no cordons."""
    return Pool(rooms((replace(node, wish=Wish.SCHEDULABLE) for node in nodes), (), {}))
