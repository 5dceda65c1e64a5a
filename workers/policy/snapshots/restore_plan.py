"""PURE: finds the newest step in memory, plans who fetches what, and skips unusable checkpoints.

A step is usable if each rank's own part is on some node or can be rebuilt from parity, and some
node has each part of the shared arrays. Every node splits shared arrays over its ranks in the same
way, so ranks with the same local rank hold the same part. After a resize, each node keeps a share
of the old ranks.
Unverified parts count as valid. ``workers.policy.recovery.state_wait`` handles the case that they
are not.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from itertools import cycle

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.report import Source
from keepstep.reasons import EventReason
from workers.contract.agent_messages import (
    CatalogEntry,
    FetchPlan,
    LocalStateSource,
    RebuildPlan,
    RestoreOrder,
    ShareRepair,
    SnapshotHolder,
)
from workers.policy.model.group import Group
from workers.policy.model.observation import (
    GroupObservation,
    list_checkpoint_writers,
    list_state_holders,
)

# A node, and the ranks that one of its parity files covers, by stripe.
ParityCoverage = tuple[PeerAddress, tuple[int | None, ...]]


SOURCES = 4  # nodes to try for one part
NAMED_RANGES = 8  # of ranks, in a message


def find_state_in_memory(
    group: Group, seen: GroupObservation, unusable: tuple[int, ...] = ()
) -> RestoreOrder | None:
    """Return the newest state that the nodes' memory can restore, except ``unusable`` steps."""
    locations = {
        key: parts for key, parts in _locate_parts(group, seen).items() if key[0] not in unusable
    }
    current_size = group.spec.world_size
    best_first = sorted(locations, key=lambda key: (key[0], key[1] == current_size), reverse=True)
    for step, world_size in best_first:
        parts = locations[step, world_size]
        if len(parts.whole) == current_size and not (parts.unverified and step in group.unfetched):
            return RestoreOrder(Source.MEMORY, step, pending=parts.unverified)
        if step not in group.unfetched and not _find_missing_ranks(group, parts, world_size):
            return RestoreOrder(
                Source.PEER,
                step,
                world_size=None if world_size == current_size else world_size,
                pending=True,
            )
    return None


def find_older_states(
    group: Group, seen: GroupObservation, newest: RestoreOrder
) -> dict[int, RestoreOrder]:
    """Return the older states that fit into the ranks' slots beside ``newest``, by step.

    Each rank must have both in its slots, or nothing at all. Otherwise fetching one could overwrite
    the other.
    """
    locations = _locate_parts(group, seen)
    current_size = group.spec.world_size
    occupied = {
        held.rank for agent in seen.agents if agent.status for held in agent.status.holdings
    }
    if group.unfetched or locations[newest.step, current_size].whole != occupied:
        return {}
    return {
        step: replace(newest, step=step, pending=newest.pending or parts.unverified)
        for (step, world_size), parts in locations.items()
        if world_size == current_size
        and step < newest.step
        and parts.whole == occupied
        and not _find_missing_ranks(group, parts, current_size)
    }


def is_in_all_slots(group: Group, seen: GroupObservation, step: int) -> bool:
    parts = _locate_parts(group, seen)[step, group.spec.world_size]
    return len(parts.whole) == group.spec.world_size


def plan_fetches(group: Group, seen: GroupObservation) -> dict[int, tuple[FetchPlan, ...]]:
    """Return the snapshots that each node needs, with their sources.

    Leaves out the nodes that are done.
    """
    restore = group.restore
    spec = group.spec
    if restore is None or not restore.pending:
        return {}
    nodes = [
        a.index for a in seen.agents if a.status and a.status.fetch and not a.status.fetch.done
    ]
    world_size = restore.world_size or spec.world_size
    per_node = spec.resources.processes_per_node
    active_nodes = spec.active_indexes
    locations = _locate_parts(group, seen)
    fetch = _sources(group, seen, locations[restore.step, world_size], world_size)
    if restore.world_size is not None:
        by_rank = [fetch(rank) for rank in range(world_size)]
        shares = _shares(group, seen, restore.step, world_size)
        return {
            node: tuple(
                by_rank[r] if whole else replace(by_rank[r], shared=())
                for r, whole in shares[node].items()
            )
            for node in nodes
        }
    first = {node: position * per_node for position, node in enumerate(active_nodes)}
    plan = {
        node: tuple(map(fetch, range(first[node], min(first[node] + per_node, world_size))))
        for node in nodes
    }
    if restore.newest_step is None:
        return plan
    fetch_newest = _sources(group, seen, locations[restore.newest_step, world_size], world_size)
    return {
        node: (*(replace(fetch_newest(each.rank), is_newest=True) for each in older), *older)
        for node, older in plan.items()
    }


def plan_repairs(group: Group, seen: GroupObservation, step: int) -> tuple[ShareRepair, ...]:
    """Return who fetches what before a checkpoint of ``step`` can be written.

    The nodes in ``seen`` stand in for the others, in turn.
    """
    spec = group.spec
    present = dict.fromkeys(agent.index for agent in list_checkpoint_writers(group, seen))
    parts = _locate_parts(group, seen)[step, spec.world_size]
    fetch = _sources(group, seen, parts, spec.world_size)
    stand_ins = cycle(present)
    repairs = []
    for node in spec.active_indexes:
        lacking = [rank for rank in spec.ranks_on(node) if rank not in parts.whole]
        if lacking:
            writer = node if node in present else next(stand_ins)
            repairs.append(ShareRepair(node, writer, tuple(map(fetch, lacking))))
    return tuple(repairs)


def _sources(
    group: Group, seen: GroupObservation, parts: _PartLocations, world_size: int
) -> Callable[[int], FetchPlan]:
    """Return a function that lists the sources of a rank's snapshot."""
    per_node = group.spec.resources.processes_per_node
    active_nodes = group.spec.active_indexes
    ports = {a.index: a.status.inbox for a in list_state_holders(group, seen) if a.status}
    replicas = {local: _ReplicaHolders(by_node, ports) for local, by_node in parts.shared.items()}
    # Any part may turn out to be damaged.
    rebuilt = plan_rebuilds(parts.parity, parts.places, set(range(world_size)))

    def fetch(rank: int) -> FetchPlan:
        position, local = divmod(rank, per_node)
        shared: tuple[SnapshotHolder, ...] = ()
        if local in replicas:
            shared = replicas[local].nearest(active_nodes[position % len(active_nodes)])
        if rank in parts.repairable:  # its own slot cannot repair itself
            shared = tuple(
                holder
                for holder in shared
                if (holder.node, holder.rank) != (active_nodes[position], rank)
            )
        own_sources = list(parts.own.get(rank, ()))
        if rank in rebuilt:
            own_sources.append(rebuilt[rank])
        return FetchPlan(rank, tuple(own_sources), shared)

    return fetch


def _shares(
    group: Group, seen: GroupObservation, step: int, world_size: int
) -> dict[int, dict[int, bool]]:
    """Return the old ranks that each node keeps in a resize, and whether with their shared part.

    A node keeps what it has. The other ranks are dealt out. It gets the shared parts that it lacks
    with the old ranks nearest its own.
    """
    active_nodes = group.spec.active_indexes
    per_node = group.spec.resources.processes_per_node
    held = {agent.index: agent.status.copies for agent in seen.agents if agent.status}
    shares = {
        node: {
            copy.rank: copy.whole
            for copy in held.get(node, ())
            if (copy.step, copy.world_size) == (step, world_size)
        }
        for node in active_nodes
    }
    for position, node in enumerate(active_nodes):
        first = position * (world_size // per_node) // len(active_nodes) * per_node
        present = {rank % per_node for rank, whole in shares[node].items() if whole}
        shares[node] |= {
            first + local: True
            for local in range(min(per_node, world_size))
            if local not in present
        }
    for rank in sorted(set(range(world_size)).difference(*shares.values())):
        # By its number alone, because some nodes may be done when others get their order.
        shares[active_nodes[rank % len(active_nodes)]][rank] = False
    return shares


def report_lost_state(
    group: Group, seen: GroupObservation, now: float, restore: RestoreOrder
) -> Group:
    """Record an event if ``restore`` loses over a step because no node has some ranks' state."""
    if restore.source not in (Source.STORAGE, Source.NONE):
        return group
    locations = _locate_parts(group, seen)
    gone = {
        step: _find_missing_ranks(group, parts, world_size)
        for (step, world_size), parts in locations.items()
        if step > restore.step + 1
    }
    step = min(gone, key=lambda step: (len(gone[step]), -step), default=None)
    if step is None or not gone[step]:  # if a fetch has failed, its event says why
        return group
    # Ranks that have a snapshot of another step only lag behind.
    without_snapshot = set(gone[step]).difference(*(parts.whole for parts in locations.values()))
    ranks = sorted(without_snapshot) or gone[step]
    instead = "its start"
    if restore.source is Source.STORAGE:
        instead = f"the checkpoint of step {restore.step}"
    why = (
        "That state was lost or damaged together with its parity or its copy on other nodes, "
        "or it was not protected yet"
    )
    if any(have_common_parity(parts.parity, set(ranks)) for parts in locations.values()):
        why = (
            "Two nodes of one parity group were lost or damaged at once, "
            "and parity makes up for only one"
        )
    text = (
        f"no node has the state of {_name_ranks(ranks)} at step {step}, "
        f"so the job goes back to {instead}. {why}"
    )
    return group.with_event(now, EventReason.STATE_UNUSABLE, text)


def _name_ranks(ranks: list[int]) -> str:
    runs: list[list[int]] = []  # of consecutive ranks
    for rank in ranks:
        if runs and rank == runs[-1][-1] + 1:
            runs[-1].append(rank)
        else:
            runs.append([rank])
    named = ", ".join(
        f"{run[0]} to {run[-1]}" if len(run) > 1 else str(run[0]) for run in runs[:NAMED_RANGES]
    )
    noun = "ranks" if len(ranks) > 1 else "rank"
    others = " and others" if len(runs) > NAMED_RANGES else ""
    return f"{noun} {named}{others}"


@dataclass
class _PartLocations:
    """Which nodes and ranks hold the parts of one step."""

    whole: set[int] = field(default_factory=set)  # ranks with a complete snapshot
    unverified: bool = False  # some of these
    repairable: set[int] = field(default_factory=set)  # ranks that have their own part
    # By rank: other sources of its own part.
    own: dict[int, list[LocalStateSource]] = field(default_factory=lambda: defaultdict(list))
    # Local rank -> node -> rank of its snapshot.
    shared: dict[int, dict[int, int]] = field(default_factory=lambda: defaultdict(dict))
    # By rank: one node with its own part.
    places: dict[int, PeerAddress] = field(default_factory=dict)
    parity: list[ParityCoverage] = field(default_factory=list)


def _locate_parts(group: Group, seen: GroupObservation) -> dict[tuple[int, int], _PartLocations]:
    """Return the parts by (step, world size)."""
    locations: dict[tuple[int, int], _PartLocations] = defaultdict(_PartLocations)
    if group.is_rolling_back:
        return locations
    per_node = group.spec.resources.processes_per_node
    current_size = group.spec.world_size
    for agent in seen.agents:
        if not agent.status:
            continue
        for held in agent.status.holdings:
            if any(
                rollback.abandons(held.step, rollback.attempt, held.generation)
                for rollback in group.protection.rollbacks
            ):
                continue  # its node was away during the rollback
            parts = locations[held.step, current_size]
            parts.unverified |= not held.verified
            if held.valid:
                parts.whole.add(held.rank)
            if held.own_valid:
                parts.repairable.add(held.rank)
                parts.places[held.rank] = agent.status.inbox
            if held.shared_valid:
                parts.shared[held.rank % per_node][agent.index] = held.rank
    statuses = [agent.status for agent in list_state_holders(group, seen) if agent.status]
    for status in statuses:
        for copy in status.copies:
            parts = locations[copy.step, copy.world_size]
            parts.own[copy.rank].append(SnapshotHolder(status.index, copy.rank, status.inbox))
            if copy.whole:
                parts.shared[copy.rank % per_node].setdefault(status.index, copy.rank)
            parts.places.setdefault(copy.rank, status.inbox)
        for parity in status.parity:
            locations[parity.step, parity.world_size].parity += [
                (status.inbox, ranks) for ranks in parity.covers
            ]
    allowed = {key: parts for key, parts in locations.items() if not group.replicas.bars(key[0])}
    return defaultdict(_PartLocations, allowed)


def _find_missing_ranks(group: Group, parts: _PartLocations, world_size: int) -> list[int]:
    """Return the ranks of which a part is missing on all nodes. Ranks with roles share no state."""
    per_node = group.spec.resources.processes_per_node
    roles = group.spec.roles
    lacking = [rank for rank in range(world_size) if rank not in parts.whole]
    lost = {rank for rank in lacking if rank not in parts.repairable and rank not in parts.own}
    lost.difference_update(plan_rebuilds(parts.parity, parts.places, lost))
    return [
        rank for rank in lacking if rank in lost or not (roles or rank % per_node in parts.shared)
    ]


class _ReplicaHolders:
    """The nodes that have one part of the shared arrays."""

    def __init__(self, ranks: dict[int, int], ports: dict[int, PeerAddress]) -> None:
        self._nodes = sorted(ranks)
        holders = tuple(SnapshotHolder(node, ranks[node], ports[node]) for node in self._nodes)
        self._ring = holders * 2  # so that a slice can wrap around

    def nearest(self, home: int) -> tuple[SnapshotHolder, ...]:
        """Return the first ones from node ``home`` on, which spreads the load."""
        first = bisect_left(self._nodes, home)
        return self._ring[first : first + min(SOURCES, len(self._nodes))]


def skip_damaged(group: Group, now: float, damaged: CatalogEntry) -> Group:
    """Ignore a damaged checkpoint from now on."""
    group = group.with_event(
        now,
        EventReason.STATE_UNUSABLE,
        f"the checkpoint of step {damaged.step} at {damaged.url} cannot be used: {damaged.problem}",
    )
    group = group.checked(now, damaged.url, str(damaged.problem))
    return group.with_stored(excluded=(*group.stored.excluded, damaged))


def newest_generation(group: Group, seen: GroupObservation) -> int:
    """Return the newest generation known anywhere.

    Storage and snapshots remember it if the coordinator and all agents restarted.
    """
    statuses = [agent.status for agent in seen.agents if agent.status]
    held = [holding.generation for status in statuses for holding in status.holdings]
    return max([group.generation.number, seen.past_generation, *held])


def plan_rebuilds(
    covers: Iterable[ParityCoverage], places: Mapping[int, PeerAddress], wanted: Set[int]
) -> dict[int, RebuildPlan]:
    """Return how parity can rebuild the ``wanted`` ranks. Leave out those that it cannot.

    ``places``: a node with each rank's own part. Each stripe of the rank needs a node with
    parity that covers it, and the own parts of all other ranks that this parity covers. We go by
    what the files say, because the groups that wrote them may be gone."""
    # (rank, number of stripes) -> stripe -> its parity.
    usable: dict[tuple[int, int], dict[int, ParityCoverage]] = defaultdict(dict)
    for node, ranks in covers:
        for stripe, rank in enumerate(ranks):
            if rank is None or rank not in wanted:
                continue
            if all(other in places for other in ranks if other not in (rank, None)):
                usable[rank, len(ranks)].setdefault(stripe, (node, ranks))
    plans = {}
    for (rank, count), by_stripe in usable.items():
        if len(by_stripe) == count:
            others = {
                other: places[other]
                for _, ranks in by_stripe.values()
                for other in ranks
                if other is not None and other != rank
            }
            plans[rank] = RebuildPlan(
                tuple(by_stripe[stripe][0] for stripe in range(count)),
                tuple(sorted(others.items())),
            )
    return plans


def have_common_parity(covers: Iterable[ParityCoverage], ranks: Set[int]) -> bool:
    """Return whether two of ``ranks`` were on different nodes of one group."""
    return any(len(ranks & set(covered)) > 1 for _, covered in covers)
