"""Gang scheduling: decides which waiting jobs start now, on which nodes, and why the others wait. PURE.

Invariants
- A job gets all its nodes or none, and never more than a node has free. The queue is ordered by priority, then age, then id.
- A smaller job may overtake one that does not fit (backfill). After ``BACKFILL_S``, the nodes that the waiting job could use are reserved
  for it, so that it cannot starve.
- Nodes that may have caused the loss of the last attempt are chosen last. Otherwise a broken idle node would get every retry.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType

import numpy as np
from numpy.typing import NDArray

from keepstep.reasons import Reason
from orchestrator.core.model import Attempt, GroupView, Job, Node, NodeState, Presence, Wish
from orchestrator.core.spec_sections import Resources
from orchestrator.core.states import AttemptState
from workers.contract.messages import NodePlace, Outcome

BACKFILL_S = 300.0
_ROUNDING = 1e-6  # tolerance for sums of fractional cores


@dataclass(frozen=True)
class Room:
    """Cores, GPUs and memory in GiB (2^30 bytes) of one node or one bundle."""

    cpus: float
    gpus: float
    memory_gb: float

    def without(self, need: Room) -> Room:
        return Room(self.cpus - need.cpus, self.gpus - need.gpus, self.memory_gb - need.memory_gb)

    def at_most(self, other: Room) -> Room:
        return Room(*(max(0.0, min(pair)) for pair in zip(self._parts(), other._parts(), strict=True)))

    def tightness(self) -> tuple[float, float, float]:
        """Sort key, scarcest resource first: GPUs, cores, memory."""
        return (self.gpus, self.cpus, self.memory_gb)

    def _parts(self) -> tuple[float, float, float]:
        return (self.cpus, self.gpus, self.memory_gb)

    def in_words(self, need: Room) -> str:
        """Return "2 CPUs, 1 GPU and 6.2 GiB of memory", with GPUs only if ``need`` has some.

        Memory other than the needed amount is rounded down, so too little never looks like enough."""
        memory = self.memory_gb if self.memory_gb == need.memory_gb else math.floor(10 * (self.memory_gb + _ROUNDING)) / 10
        gpus = f", {_count(self.gpus, 'GPU')}" if need.gpus else ""
        return f"{_count(self.cpus, 'CPU')}{gpus} and {memory:g} GiB of memory"


@dataclass(frozen=True)
class NodeRoom:
    """The total and free resources of a node that accepts jobs."""

    id: str
    total: Room
    free: Room
    name: str = field(default="", compare=False)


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


def need_per_node(resources: Resources) -> Room:
    """Return what the job needs on each node."""
    return Room(resources.cpus_per_node, resources.gpus_per_node, resources.memory_gb)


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
        share = Room(attempt.cpus_per_node, attempt.gpus_per_node, attempt.memory_gb)
        for place in attempt.nodes:
            reserved.setdefault(place.node_id, []).append((share, in_ray))
    found = []
    for node in sorted(nodes, key=lambda n: n.id):
        if node.state is not NodeState.READY or node.wish is not Wish.SCHEDULABLE or node.cpus <= 0:  # a head may have no cores
            continue
        total = Room(node.cpus, node.gpus, node.memory_gb)
        ours, rays = total, Room(node.free_cpus, node.free_gpus, node.free_memory_gb)
        for share, in_ray in reserved.get(node.id, ()):
            ours = ours.without(share)
            rays = rays if in_ray else rays.without(share)
        found.append(NodeRoom(node.id, total, ours.at_most(rays), node.name))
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
    for position, job in enumerate(sorted(waiting, key=order), 1):
        if pool is None:
            answers[job.id] = Waiting(
                Reason.UNREACHABLE, f"the cluster does not answer, so no job can start; position {position} in the queue"
            )
            continue
        need, count = need_per_node(job.spec.resources), job.spec.resources.nodes
        chosen = pool.take(need, count, avoided.get(job.id, ()))
        if chosen is not None:
            answers[job.id] = Placement(pool.places(chosen, 0))
            continue
        answers[job.id] = _why(pool, need, count, position)
        if pool.able(need) >= count and now - since[job.id] >= BACKFILL_S:
            pool.keep(need)
    return answers


def suspects(job: Job, attempt: Attempt | None) -> frozenset[str]:
    """Return the nodes that may have caused the loss of the last attempt: the blamed one, or else all if it never trained."""
    if attempt is None or attempt.outcome is not Outcome.LOST:
        return frozenset()
    blamed = job.open_incidents[-1].blamed_node if job.open_incidents else None
    if blamed is not None:
        return frozenset({blamed})
    return frozenset() if attempt.started_at is not None else frozenset(place.node_id for place in attempt.nodes)


class Pool:
    """The room of all nodes as arrays, which match 1000 jobs with 1000 nodes in 0.1 s. Columns are nodes, ordered by id. Rows are GPUs,
    cores and memory."""

    def __init__(self, nodes: Sequence[NodeRoom]) -> None:
        nodes = sorted(nodes, key=lambda node: node.id)
        self._ids = np.array([node.id for node in nodes])
        self._names = {node.id: node.name for node in nodes}
        self._total = _table(node.total for node in nodes)
        self._free = _table(node.free for node in nodes)
        self._open = np.ones(len(nodes), bool)  # False: reserved for a job that has waited for BACKFILL_S
        self._able: dict[Room, NDArray[np.bool_]] = {}  # a cache, since many jobs have the same needs
        self._largest: dict[bool, Room] = {}

    def __len__(self) -> int:
        return len(self._ids)

    def take(self, need: Room, count: int, avoided: Collection[str]) -> list[str] | None:
        """Reserve room on ``count`` nodes and return their ids, or None if too few have room. Prefers the nodes with the least room left
        (best fit), then lower ids. Chooses ``avoided`` nodes last."""
        (fitting,) = np.nonzero(self._open & _hold(self._free, need))
        if len(fitting) < count:
            return None
        gpus, cpus, memory = self._free[:, fitting] - _column(need)
        last = np.isin(self._ids[fitting], list(avoided))
        chosen = fitting[np.lexsort((memory, cpus, gpus, last))[:count]]  # the last key counts most; ties keep the order of ids
        self._free[:, chosen] -= _column(need)
        self._largest.pop(True, None)
        return [str(node_id) for node_id in self._ids[chosen]]

    def take_some(self, need: Room, count: int, barred: Collection[str]) -> list[str]:
        """Like ``take``, but reserve fewer nodes if too few have room, and never ``barred`` ones."""
        count = min(count, int((self._open & _hold(self._free, need) & ~np.isin(self._ids, list(barred))).sum()))
        return (self.take(need, count, barred) or []) if count > 0 else []

    def give_back(self, need: Room, ids: Sequence[str]) -> None:
        """Free room on these nodes, as far as they are in the pool."""
        self._free[:, np.isin(self._ids, ids)] += _column(need)
        self._largest.pop(True, None)

    def places(self, ids: Sequence[str], first_index: int) -> tuple[NodePlace, ...]:
        return tuple(NodePlace(index, node_id, self._names[node_id]) for index, node_id in enumerate(ids, first_index))

    def keep(self, need: Room) -> None:
        """Reserve all nodes that are large enough for ``need``."""
        self._open &= ~self._able[need]

    def able(self, need: Room) -> int:
        """Return how many nodes are large enough when idle."""
        if need not in self._able:
            self._able[need] = _hold(self._total, need)
        return int(self._able[need].sum())

    def fitting(self, need: Room) -> int:
        """Return how many nodes have enough free now, including reserved ones."""
        return int(_hold(self._free, need).sum())

    def largest(self, *, free: bool) -> Room:
        """Return the largest total or free room of a node, compared by the scarcest resource first."""
        if free not in self._largest:
            table = self._free if free else self._total
            gpus, cpus, memory = table[:, np.lexsort(table[::-1])[-1]]
            self._largest[free] = Room(cpus, gpus, memory)
        return self._largest[free]


def _column(room: Room) -> NDArray[np.float64]:
    return np.array(room.tightness(), float)[:, None]


def _table(rooms: Iterable[Room]) -> NDArray[np.float64]:
    return np.hstack([np.empty((3, 0)), *map(_column, rooms)])


def _hold(table: NDArray[np.float64], need: Room) -> NDArray[np.bool_]:
    return np.asarray((table + _ROUNDING >= _column(need)).all(axis=0))


def _count(amount: float, noun: str) -> str:
    return f"{amount:g} {noun}{'' if amount == 1 else 's'}"


def _why(pool: Pool, need: Room, count: int, position: int) -> Waiting:
    reason, obstacle = _obstacle(pool, need, count)
    wanted = f"{count} nodes, each" if count > 1 else "1 node"
    return Waiting(reason, f"needs {wanted} with {need.in_words(need)}; {obstacle}; position {position} in the queue")


def _obstacle(pool: Pool, need: Room, count: int) -> tuple[Reason, str]:
    able = pool.able(need)
    if able < count and able == len(pool):
        return Reason.WAITING_FOR_NODES, f"{_only(able, 'is', 'are')} ready"
    if able < count:
        largest = "" if able else f"; the largest has {pool.largest(free=False).in_words(need)}"
        return Reason.WAITING_FOR_NODES, f"{_only(able, 'is', 'are')} large enough, even when idle{largest}"
    if (fitting := pool.fitting(need)) >= count:
        return Reason.WAITING_FOR_ROOM, "the free nodes are reserved for a job that has waited longer"
    best = "" if fitting else f"; the node with the most room has {pool.largest(free=True).in_words(need)} free"
    return Reason.WAITING_FOR_ROOM, f"{_only(fitting, 'has', 'have')} enough free{best}"


def _only(nodes: int, singular: str, plural: str) -> str:
    return f"only {_count(nodes, 'node')} {singular if nodes == 1 else plural}" if nodes else f"no node {singular}"
