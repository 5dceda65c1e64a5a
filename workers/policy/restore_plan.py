"""PURE: finds the newest step in memory, plans who fetches what, and skips unusable checkpoints.

A snapshot has two parts: the rank's own state, and its piece of the arrays that all ranks share.
A step is usable if each rank's own part is on some node or can be rebuilt from parity, and some
node has each part of the shared arrays. Every node splits shared arrays over its ranks in the same
way, so ranks with the same local rank hold the same part. After a resize, each node keeps a share
of the old ranks.

Unverified parts count as valid. ``recovery.restore_choice`` handles the case that they are not.

An agent reports its own ranks' slots as ``own_snapshots``. A copy is a snapshot anywhere else. A
parity file has the XOR of stripes of several ranks' own parts. A restore is ``pending`` if nodes
must still fetch or verify parts.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, replace
from itertools import cycle

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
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
from workers.policy.model.observation import GroupObservation, list_state_holders

# A node, and the ranks that one of its parity files covers, by stripe.
ParityCoverage = tuple[PeerAddress, tuple[int | None, ...]]


SOURCES = 4  # nodes to try for one part
NAMED_RANGES = 8  # of ranks, in a message


def find_state_in_memory(
    group: Group, observation: GroupObservation, unusable: tuple[int, ...] = ()
) -> RestoreOrder | None:
    """Return the newest state that the nodes' memory can restore, except ``unusable`` steps."""
    states = list_states_in_memory(group, observation)
    return next((state for state in states if state.step not in unusable), None)


def list_states_in_memory(group: Group, observation: GroupObservation) -> Iterator[RestoreOrder]:
    """Yield the states that the nodes' memory can restore, newest first.

    The source is MEMORY if each rank has its whole snapshot, and PEER if parts must be fetched.
    """
    locations = _locate_parts(group, observation)
    current_size = group.spec.world_size

    def preference(key: tuple[int, int]) -> tuple[int, bool]:
        step, world_size = key
        return step, world_size == current_size

    for step, world_size in sorted(locations, key=preference, reverse=True):
        parts = locations[step, world_size]
        has_fetch_failed = step in group.unfetchable_steps
        # Each rank has its whole snapshot. But if fetching this step has failed before, it is
        # usable only if it needs no more verification.
        if len(parts.complete_ranks) == current_size and not (
            parts.has_unverified and has_fetch_failed
        ):
            yield RestoreOrder(Source.MEMORY, step, pending=parts.has_unverified)
        # Other nodes or parity can supply the rest. The order has a ``world_size`` only after a
        # resize.
        elif not has_fetch_failed and not _find_missing_ranks(group, parts, world_size):
            yield RestoreOrder(
                Source.PEER,
                step,
                world_size=None if world_size == current_size else world_size,
                pending=True,
            )


def plan_fetches(group: Group, observation: GroupObservation) -> dict[int, tuple[FetchPlan, ...]]:
    """Return by node the snapshots that it must complete for the restore, with their sources.

    Leaves out the nodes that are done.

    After a resize, the nodes share out the old ranks. Otherwise each node completes its own ranks.
    """
    restore = group.restore
    spec = group.spec
    if restore is None or not restore.pending:
        return {}
    waiting_nodes = [
        agent.index
        for agent in observation.agents
        if agent.status and agent.status.fetch and not agent.status.fetch.done
    ]
    world_size = restore.world_size or spec.world_size
    locations = _locate_parts(group, observation)
    plan_rank = _make_fetch_planner(
        group, observation, locations[restore.step, world_size], world_size
    )
    if restore.world_size is not None:  # a resize: the nodes fetch the snapshots of the old ranks
        plans = [plan_rank(rank) for rank in range(world_size)]
        old_ranks_by_node = _assign_old_ranks(group, observation, restore.step, world_size)
        return {
            node: tuple(
                plans[rank] if needs_shared else replace(plans[rank], shared=())
                for rank, needs_shared in old_ranks_by_node[node].items()
            )
            for node in waiting_nodes
        }
    per_node = spec.resources.processes_per_node
    plans_by_node = {}
    for node in waiting_nodes:
        first_rank = spec.positions[node] * per_node
        ranks = range(first_rank, min(first_rank + per_node, world_size))
        plans_by_node[node] = tuple(plan_rank(rank) for rank in ranks)
    return plans_by_node


def plan_repairs(group: Group, observation: GroupObservation, step: int) -> tuple[ShareRepair, ...]:
    """Return who must fetch which snapshots before a checkpoint of ``step`` can be written.

    A node completes its own ranks. If it is absent from ``observation``, the present nodes take
    turns to fetch and write its share.
    """
    spec = group.spec
    present_nodes = dict.fromkeys(agent.index for agent in observation.agents)
    parts = _locate_parts(group, observation)[step, spec.world_size]
    plan_rank = _make_fetch_planner(group, observation, parts, spec.world_size)
    stand_ins = cycle(present_nodes)
    repairs = []
    for node in spec.active_indexes:
        incomplete_ranks = [
            rank for rank in spec.ranks_on(node) if rank not in parts.complete_ranks
        ]
        if incomplete_ranks:
            writer = node if node in present_nodes else next(stand_ins)
            repairs.append(ShareRepair(node, writer, tuple(map(plan_rank, incomplete_ranks))))
    return tuple(repairs)


def _make_fetch_planner(
    group: Group, observation: GroupObservation, parts: _PartLocations, world_size: int
) -> Callable[[int], FetchPlan]:
    """Return a function that takes a rank, and lists the sources of both parts of its snapshot.

    ``parts`` says where the parts of one step are, which ``world_size`` ranks have saved.
    """
    per_node = group.spec.resources.processes_per_node
    active_nodes = group.spec.active_indexes
    holders = list_state_holders(group, observation)
    addresses = {agent.index: agent.status.peer_address for agent in holders if agent.status}
    replicas_by_local_rank = {
        local_rank: _ReplicaHolders(rank_by_node, addresses)
        for local_rank, rank_by_node in parts.shared_sources.items()
    }
    # Plan a rebuild from parity for all ranks, because any part may turn out to be damaged.
    rebuilds = plan_rebuilds(parts.parity, parts.port_by_rank, set(range(world_size)))

    def plan_rank(rank: int) -> FetchPlan:
        position, local_rank = divmod(rank, per_node)
        shared_sources: tuple[SnapshotHolder, ...] = ()
        if local_rank in replicas_by_local_rank:
            home = active_nodes[position % len(active_nodes)]  # the job may have shrunk
            shared_sources = replicas_by_local_rank[local_rank].nearest(home)
        # The rank has a slot with this step. That slot is what gets repaired, so it cannot be a
        # source.
        if rank in parts.ranks_with_own_part:
            shared_sources = tuple(
                holder
                for holder in shared_sources
                if (holder.node, holder.rank) != (active_nodes[position], rank)
            )
        own_sources = list(parts.own_sources.get(rank, ()))
        if rank in rebuilds:
            own_sources.append(rebuilds[rank])
        return FetchPlan(rank, tuple(own_sources), shared_sources)

    return plan_rank


def _assign_old_ranks(
    group: Group, observation: GroupObservation, step: int, world_size: int
) -> dict[int, dict[int, bool]]:
    """Decide which snapshots of the ``world_size`` old ranks each node keeps after a resize.

    Returns node -> old rank -> whether the node keeps that rank's shared part too.
    """
    active_nodes = group.spec.active_indexes
    per_node = group.spec.resources.processes_per_node
    # First, each node keeps the copies that it has.
    copies = {agent.index: agent.status.copies for agent in observation.agents if agent.status}
    assigned = {
        node: {
            copy.rank: copy.whole
            for copy in copies.get(node, ())
            if (copy.step, copy.world_size) == (step, world_size)
        }
        for node in active_nodes
    }
    # Second, each node needs the shared part of each local rank. For a missing one, it takes that
    # local rank of the old node that was nearest to its own position.
    old_node_count = world_size // per_node
    for position, node in enumerate(active_nodes):
        old_position = position * old_node_count // len(active_nodes)
        covered = {rank % per_node for rank, has_shared in assigned[node].items() if has_shared}
        for local_rank in range(min(per_node, world_size)):
            if local_rank not in covered:
                assigned[node][old_position * per_node + local_rank] = True
    # Third, deal out the remaining ranks. That goes by their number alone, so that it does not
    # change if some nodes are done before others get their order.
    for rank in sorted(set(range(world_size)).difference(*assigned.values())):
        assigned[active_nodes[rank % len(active_nodes)]][rank] = False
    return assigned


def report_lost_state(
    group: Group, observation: GroupObservation, now: float, restore: RestoreOrder
) -> Group:
    """Add an event if the job loses over a step because no node has some ranks' state."""
    if restore.source not in (Source.STORAGE, Source.NONE):
        return group
    locations = _locate_parts(group, observation)
    missing_ranks_by_step = {
        step: _find_missing_ranks(group, parts, world_size)
        for (step, world_size), parts in locations.items()
        if step > restore.step + 1
    }
    # Explain the step that came closest to being complete, and of those the newest.
    step = min(
        missing_ranks_by_step,
        key=lambda step: (len(missing_ranks_by_step[step]), -step),
        default=None,
    )
    if step is None or not missing_ranks_by_step[step]:  # if a fetch has failed, its event says why
        return group
    # Name the ranks without any snapshot, if there are some. Those with one of another step only
    # lag behind.
    without_snapshot = set(missing_ranks_by_step[step]).difference(
        *(parts.complete_ranks for parts in locations.values())
    )
    ranks = sorted(without_snapshot) or missing_ranks_by_step[step]
    instead = "its start"
    if restore.source is Source.STORAGE:
        instead = f"the checkpoint of step {restore.step}"
    why = "That state was lost or damaged together with its backup, or it was not protected yet"
    if any(have_common_parity(parts.parity, set(ranks)) for parts in locations.values()):
        why = "Two nodes that back each other up were lost or damaged at once"
    text = (
        f"no node has the state of {_name_ranks(ranks)} at step {step}, "
        f"so the job goes back to {instead}. {why}"
    )
    return group.with_event(now, EventReason.STATE_UNUSABLE, text)


def _name_ranks(ranks: list[int]) -> str:
    """Name sorted ranks for a message, such as "ranks 0 to 3, 7"."""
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

    complete_ranks: set[int] = field(default_factory=set)  # ranks with a complete snapshot
    has_unverified: bool = False  # some of these
    ranks_with_own_part: set[int] = field(default_factory=set)  # ranks that have their own part
    # By rank: other sources of its own part.
    own_sources: dict[int, list[LocalStateSource]] = field(
        default_factory=lambda: defaultdict(list)
    )
    # Local rank -> node -> rank of its snapshot.
    shared_sources: dict[int, dict[int, int]] = field(default_factory=lambda: defaultdict(dict))
    # By rank: one node with its own part.
    port_by_rank: dict[int, PeerAddress] = field(default_factory=dict)
    parity: list[ParityCoverage] = field(default_factory=list)


def _locate_parts(
    group: Group, observation: GroupObservation
) -> dict[tuple[int, int], _PartLocations]:
    """Return where the parts of all usable snapshots are, by (step, world size).

    The result gives empty locations for any other key. Nothing is usable during a rollback, or
    while replicas differ.
    """
    locations: dict[tuple[int, int], _PartLocations] = defaultdict(_PartLocations)
    if group.is_rolling_back or group.mixes_replicas:
        return locations
    per_node = group.spec.resources.processes_per_node
    # The snapshots in the slots of the active nodes' ranks.
    for agent in observation.agents:
        if not agent.status:
            continue
        for snapshot in agent.status.own_snapshots:
            # Skip a snapshot that a rollback has abandoned. Passing the rollback's own attempt
            # compares them by generation alone.
            if any(
                rollback.abandons(snapshot.step, rollback.attempt, snapshot.generation)
                for rollback in group.protection.rollbacks
            ):
                continue  # it is still there because its node was away during the rollback
            parts = locations[snapshot.step, group.spec.world_size]
            if not snapshot.verified:
                parts.has_unverified = True
            if snapshot.valid:
                parts.complete_ranks.add(snapshot.rank)
            # A snapshot with one damaged part can still supply the other.
            if snapshot.own_valid:
                parts.ranks_with_own_part.add(snapshot.rank)
                parts.port_by_rank[snapshot.rank] = agent.status.peer_address
            if snapshot.shared_valid:
                parts.shared_sources[snapshot.rank % per_node][agent.index] = snapshot.rank
    # Copies and parity, which leaving nodes offer too.
    statuses = [agent.status for agent in list_state_holders(group, observation) if agent.status]
    for status in statuses:
        for copy in status.copies:
            parts = locations[copy.step, copy.world_size]
            parts.own_sources[copy.rank].append(
                SnapshotHolder(status.index, copy.rank, status.peer_address)
            )
            if copy.whole:
                parts.shared_sources[copy.rank % per_node].setdefault(status.index, copy.rank)
            parts.port_by_rank.setdefault(copy.rank, status.peer_address)
        for parity in status.parity:
            locations[parity.step, parity.world_size].parity += [
                (status.peer_address, ranks) for ranks in parity.covers
            ]
    return locations


def _find_missing_ranks(group: Group, parts: _PartLocations, world_size: int) -> list[int]:
    """Return the ranks whose snapshot cannot be completed from any node."""
    per_node = group.spec.resources.processes_per_node
    incomplete = [rank for rank in range(world_size) if rank not in parts.complete_ranks]
    without_own_part = {
        rank
        for rank in incomplete
        if rank not in parts.ranks_with_own_part and rank not in parts.own_sources
    }
    # A rank is missing if its own part is nowhere and parity cannot rebuild it, or if no node has
    # the shared part of its local rank.
    rebuildable = plan_rebuilds(parts.parity, parts.port_by_rank, without_own_part)
    without_own_part.difference_update(rebuildable)
    needs_shared_part = not group.spec.roles  # ranks with roles share no state
    return [
        rank
        for rank in incomplete
        if rank in without_own_part
        or (needs_shared_part and rank % per_node not in parts.shared_sources)
    ]


class _ReplicaHolders:
    """The nodes that have one part of the shared arrays."""

    def __init__(self, rank_by_node: dict[int, int], addresses: dict[int, PeerAddress]) -> None:
        """Arrange the nodes in a ring, by index, so that each rank can ask the nearest ones.

        ``rank_by_node`` has, for each node, the rank whose snapshot there holds the part.
        """
        self._nodes = sorted(rank_by_node)
        holders = tuple(
            SnapshotHolder(node, rank_by_node[node], addresses[node]) for node in self._nodes
        )
        self._ring = holders * 2  # so that a slice can wrap around

    def nearest(self, home: int) -> tuple[SnapshotHolder, ...]:
        """Return up to SOURCES holders, from the node index ``home`` on, which spreads the load."""
        first = bisect_left(self._nodes, home)
        return self._ring[first : first + min(SOURCES, len(self._nodes))]


def skip_damaged(group: Group, now: float, damaged: CatalogEntry) -> Group:
    """Ignore a damaged checkpoint from now on."""
    group = group.with_event(
        now,
        EventReason.STATE_UNUSABLE,
        f"the checkpoint of step {damaged.step} at {damaged.url} cannot be used: {damaged.problem}",
    )
    group = group.with_check_result(now, damaged.url, str(damaged.problem))
    return group.with_inventory(excluded=(*group.inventory.excluded, damaged))


def newest_generation(group: Group, observation: GroupObservation) -> int:
    """Return the newest generation known anywhere.

    Storage and snapshots remember it if the coordinator and all agents restarted.
    """
    snapshot_generations = [
        snapshot.generation for status in observation.statuses for snapshot in status.own_snapshots
    ]
    return max([group.generation.number, observation.past_generation, *snapshot_generations])


def plan_rebuilds(
    covers: Iterable[ParityCoverage], places: Mapping[int, PeerAddress], wanted: Set[int]
) -> dict[int, RebuildPlan]:
    """Return by rank how parity can rebuild the own parts of ``wanted``, leaving out the rest.

    ``covers`` has for each parity file its node, and the rank that it covers at each stripe.
    ``places`` has a node with each rank's own part. Each stripe of a rank needs a file that covers
    it, and the own parts of all other ranks in that file. We go by what the files say, because the
    groups that wrote them may be gone.
    """
    # (rank, number of stripes) -> stripe -> a file that can rebuild it.
    usable_files: dict[tuple[int, int], dict[int, ParityCoverage]] = defaultdict(dict)
    for node, ranks in covers:
        for stripe, rank in enumerate(ranks):
            if rank is None or rank not in wanted:
                continue
            if all(other in places for other in ranks if other not in (rank, None)):
                usable_files[rank, len(ranks)].setdefault(stripe, (node, ranks))
    plans = {}
    for (rank, stripe_count), file_by_stripe in usable_files.items():
        # A rank can be rebuilt only if each of its stripes can.
        if len(file_by_stripe) != stripe_count:
            continue
        files = [file_by_stripe[stripe] for stripe in range(stripe_count)]
        other_places = {
            other: places[other]
            for _, ranks in files
            for other in ranks
            if other is not None and other != rank
        }
        plans[rank] = RebuildPlan(
            holders=tuple(node for node, _ in files), others=tuple(sorted(other_places.items()))
        )
    return plans


def have_common_parity(covers: Iterable[ParityCoverage], ranks: Set[int]) -> bool:
    """Return whether two of ``ranks`` were on different nodes of one group."""
    return any(len(ranks & set(covered)) > 1 for _, covered in covers)
