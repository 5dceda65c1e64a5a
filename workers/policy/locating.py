"""PURE: finds the newest step that the nodes' memory can restore, and skips unusable checkpoints.

A step is usable if some node has each rank's own part and each part of the shared arrays. Every node splits shared arrays over its ranks
in the same way, so ranks with the same local rank hold the same part. After a resize, every node needs the own parts of all old ranks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field, replace

from keepstep.protocol.report import Source
from keepstep.reasons import EventReason
from workers.contract.agent_messages import CheckpointFound, CheckpointProblem, Fetch, RestoreOrder, Unfit
from workers.policy.group import Group, Observation, holders

SOURCES = 8  # nodes to try for one part
NONFINITE = CheckpointProblem(Unfit.UNWANTED, "its metrics were NaN or infinite")


@dataclass(frozen=True)
class FromPeers:
    """A step that is complete once these ranks have fetched the missing parts. ``world_size``: that of the snapshots, if it differs."""

    step: int
    fetches: tuple[Fetch, ...]
    world_size: int | None = None


def newest_in_memory(group: Group, seen: Observation, without: tuple[int, ...] = ()) -> int | None:
    """Return the newest step of which every rank has a valid snapshot on its own node, apart from the steps ``without``."""
    held: dict[int, set[int]] = {}
    for agent in seen.agents:
        for h in agent.status.holdings if agent.status else ():
            if h.valid:
                held.setdefault(h.rank, set()).add(h.step)
    if len(held) < group.spec.world_size:
        return None
    return max(set.intersection(*held.values()).difference(without), default=None)


def without_storage(group: Group, seen: Observation) -> RestoreOrder | None:
    """Return the newest state that the nodes' memory can restore."""
    peers, memory = from_peers(group, seen), newest_in_memory(group, seen)
    if peers is not None:
        return RestoreOrder(Source.PEER, peers.step, world_size=peers.world_size)
    return RestoreOrder(Source.MEMORY, memory) if memory is not None else None


def whole_in_memory(group: Group, seen: Observation, step: int) -> bool:
    """Return whether every rank has a valid snapshot of ``step`` on its own node."""
    held = {h.rank for a in seen.agents if a.status for h in a.status.holdings if h.valid and h.step == step}
    return len(held) == group.spec.world_size


def from_peers(group: Group, seen: Observation) -> FromPeers | None:
    """Return the newest step that needs copies from other nodes. None if no such step is newer than the complete ones."""
    parts, ours = _parts(group, seen), group.spec.world_size
    for step, world_size in sorted(parts, key=lambda key: (key[0], key[1] == ours), reverse=True):
        if len(parts[step, world_size].whole) == ours:
            return None
        if step in group.unfetched:
            continue
        fetches = _fetches(group, parts[step, world_size], world_size)
        if fetches is not None:
            return FromPeers(step, fetches, None if world_size == ours else world_size)
    return None


@dataclass
class _Parts:
    """Which nodes and ranks hold the parts of one step."""

    whole: set[int] = field(default_factory=set)  # ranks with a complete snapshot
    repairable: set[int] = field(default_factory=set)  # ranks that have their own part
    own: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))  # rank -> nodes with a copy of its own part
    shared: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))  # the same for shared arrays, by local rank


def _parts(group: Group, seen: Observation) -> dict[tuple[int, int], _Parts]:
    """Return the parts by (step, world size)."""
    found: dict[tuple[int, int], _Parts] = defaultdict(_Parts)
    per_node = group.spec.resources.processes_per_node
    for agent in seen.agents:
        for held in agent.status.holdings if agent.status else ():
            parts = found[held.step, group.spec.world_size]
            if held.valid:
                parts.whole.add(held.rank)
            if held.own_valid:
                parts.repairable.add(held.rank)
            if held.shared_valid:
                parts.shared[held.rank % per_node].add(agent.index)
    for agent in holders(group, seen):
        for copy in agent.status.copies if agent.status else ():
            parts = found[copy.step, copy.world_size]
            parts.own[copy.rank].add(agent.index)
            if copy.whole:
                parts.shared[copy.rank % per_node].add(agent.index)
    return found


def _fetches(group: Group, parts: _Parts, world_size: int) -> tuple[Fetch, ...] | None:
    """Return what each rank must fetch and from where; None if a part is missing on all nodes."""
    fetches, lineup = [], group.spec.lineup
    replicas = {local: sorted(nodes) for local, nodes in parts.shared.items()}
    for rank in range(world_size):
        if rank in parts.whole:
            continue
        position, local = divmod(rank, group.spec.resources.processes_per_node)
        home = lineup[position % len(lineup)]
        own = () if rank in parts.repairable else _nearest(home, sorted(parts.own[rank]))
        shared = _nearest(home, replicas.get(local, []))
        if not (shared or group.spec.roles) or (not own and rank not in parts.repairable):
            return None
        fetches.append(Fetch(rank, own, shared))
    return tuple(fetches)


def _nearest(home: int, nodes: list[int]) -> tuple[int, ...]:
    """Return the first of the sorted ``nodes`` from the rank's own on, which spreads the load."""
    first = bisect_left(nodes, home)
    return tuple(nodes[(first + n) % len(nodes)] for n in range(min(SOURCES, len(nodes))))


def skip_nonfinite(group: Group, now: float, catalog: tuple[CheckpointFound, ...]) -> Group:
    """Skip checkpoints with NaN or infinite metrics if the job sets ``stop_on_nan``. It would only stop again."""
    barred = group.barred
    sound = [c for c in catalog if c.problem is None and c.url not in barred]
    taken = next((c for c in sound if c.finite), None)
    if not group.spec.restart.stop_on_nan or taken is None or taken is sound[0]:
        return group
    left = tuple(replace(c, problem=NONFINITE) for c in sound[: sound.index(taken)])
    text = f"metrics were NaN or infinite at step {left[-1].step}; going back to the checkpoint of step {taken.step}"
    group = group.say(now, EventReason.RESTORING, text)
    return replace(group, excluded=(*group.excluded, *left))


def skip_damaged(group: Group, now: float, damaged: CheckpointFound) -> Group:
    """Ignore a damaged checkpoint from now on."""
    group = group.say(
        now, EventReason.STATE_UNUSABLE, f"the checkpoint of step {damaged.step} at {damaged.url} cannot be used: {damaged.problem}"
    )
    return replace(group.checked(now, damaged.url, str(damaged.problem)), excluded=(*group.excluded, damaged))


def newest_generation(group: Group, seen: Observation) -> int:
    """Return the newest generation known anywhere. Storage and snapshots remember it if the coordinator and all agents restarted."""
    held = [h.generation for a in seen.agents if a.status for h in a.status.holdings]
    return max([group.generation, seen.past_generation, *held])
