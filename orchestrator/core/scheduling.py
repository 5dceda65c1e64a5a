"""Gang scheduling: decides which waiting jobs start now, on which nodes, and why the others wait. PURE.

Invariants
- A job gets all its nodes or none, and never more than a node has free. The queue is ordered by priority, then age, then id.
- Its nodes have the GPU type and the labels that it asks for. They agree in ``same_label``, and in the GPU type unless it lists several.
- A smaller job may overtake one that does not fit (backfill). After ``BACKFILL_S``, the nodes that the waiting job could use are reserved
  for it, so that it cannot starve.
- Nodes that may have caused the loss of the last attempt are chosen last. Otherwise a broken idle node would get every retry.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType

from keepstep.reasons import Reason
from orchestrator.core.model import Attempt, GroupView, Job, Node, NodeState, Presence, Wish
from orchestrator.core.obstacles import why_not
from orchestrator.core.pool import NodeRoom, Pool
from orchestrator.core.resources import Need, Room, least, need_per_node, room, without
from orchestrator.core.spec_sections import Resources
from orchestrator.core.states import AttemptState
from workers.contract.messages import NodePlace, Outcome

BACKFILL_S = 300.0


@dataclass(frozen=True)
class Placement:
    nodes: tuple[NodePlace, ...]


@dataclass(frozen=True)
class Waiting:
    reason: Reason
    message: str


def order(job: Job) -> tuple[int, float, str]:
    """Sort key of the queue: highest priority first, then the oldest job."""
    return (-job.spec.priority, job.created_at, job.id)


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


def schedule(
    waiting: Sequence[Job],
    since: Mapping[str, float],
    nodes: Sequence[NodeRoom] | None,
    now: float,
    avoided: Mapping[str, Collection[str]] = MappingProxyType({}),
) -> dict[str, Placement | Waiting]:
    """Return a placement, or the reason to wait, for each waiting job. ``since``: start of each job's wait, Unix seconds; ``nodes``: None
    while Ray does not answer; ``avoided``: nodes to choose last, by job."""
    answers: dict[str, Placement | Waiting] = {}
    pool = None if nodes is None else Pool(nodes)
    refused: dict[tuple[Need, int], tuple[Reason, str]] = {}  # valid until the next placement
    for position, job in enumerate(sorted(waiting, key=order), 1):
        if pool is None:
            answers[job.id] = Waiting(
                Reason.UNREACHABLE, f"the cluster does not answer, so no job can start; position {position} in the queue"
            )
            continue
        need, count = need_per_node(job.spec.resources), job.spec.resources.nodes
        if (why := refused.get((need, count))) is None:
            if (chosen := pool.take(need, count, avoided.get(job.id, ()), job.spec.resources.spare_nodes)) is not None:
                answers[job.id] = Placement(pool.places(chosen, 0))
                refused.clear()
                continue
            why = refused[need, count] = why_not(pool, need, count)
        reason, text = why
        answers[job.id] = Waiting(reason, f"{text}; position {position} in the queue")
        if reason is Reason.WAITING_FOR_ROOM and now - since[job.id] >= BACKFILL_S:
            pool.keep(need, count)
    return answers


def suspects(job: Job, attempt: Attempt | None) -> frozenset[str]:
    """Return the nodes that may have caused the loss of the last attempt: the blamed one, or else all if it never trained."""
    if attempt is None or attempt.outcome is not Outcome.LOST:
        return frozenset()
    blamed = job.open_incidents[-1].blamed_node if job.open_incidents else None
    if blamed is not None:
        return frozenset({blamed})
    return frozenset() if attempt.started_at is not None else frozenset(place.node_id for place in attempt.nodes)


def idle_pool(nodes: Iterable[Node]) -> Pool:
    """Return the ready nodes as if they had no jobs and no cordons."""
    return Pool(rooms((replace(node, wish=Wish.SCHEDULABLE) for node in nodes), (), {}))


def never_fits(resources: Resources, pool: Pool) -> Waiting | None:
    """Return why these nodes cannot run a job, however long it waits; None if they can."""
    need = need_per_node(resources)
    return Waiting(*why_not(pool, need, resources.nodes)) if pool.able(need) < resources.nodes else None
