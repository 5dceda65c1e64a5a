"""PURE: tracks a group's nodes, and chooses the active ones: those that train, in rank order.

    granted by the server -> spare -> active -> leaving (hands over state) -> retired -> released

A node only moves to the right. If the same machine is granted again, it gets a new index and starts
with empty memory. Before it is granted, a free node may be a reserve: its agent gets ready, but the
group can neither count on it nor use it.

``group.spec.nodes`` are the active nodes. A draining node still works, but the job should leave it.
A suspect one seems slow or keeps failing. To shun a node is to ask the server not to grant it
again for a while.
"""

from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import replace

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.sanitizing import quote_job_text
from workers.contract.group_spec import Assignment
from workers.contract.messages import NodePlace, NodeReport
from workers.policy.lost_nodes import find_lost_nodes
from workers.policy.model.group import Group
from workers.policy.model.group_state import GroupMembership, SpareNode
from workers.policy.model.observation import AGENT_RETURN_S, AgentObservation, GroupObservation

SHUN_S = 600.0  # a node that failed the job is not granted to it again for this long
SHORT_SHUN_S = 30.0  # or for this long, if the job stands still and no other node comes
UNFIT_S = 1800.0  # a node that failed as a reserve does not become one again for this long

ActiveNodes = tuple[NodePlace, ...]


def update_membership(group: Group, observation: GroupObservation, now: float) -> Group:
    """Accept granted nodes as spares, record which must go, and retire unfit or surplus spares."""
    membership = group.membership
    if observation.assignment is not None:
        group = _report_new_drains(group, observation.assignment, now)
        membership = _apply_assignment(membership, observation.assignment, now)
    lost = frozenset(find_lost_nodes(group, observation, now))
    # ``short_of_nodes_since`` measures for how long an active node has been lost or draining.
    is_short = any(
        place.index in lost or place.index in membership.draining for place in group.spec.nodes
    )
    membership = replace(
        membership,
        lost=lost,
        short_of_nodes_since=(membership.short_of_nodes_since or now) if is_short else None,
        # Forget a retired node once nothing is left of its agent and its reservation.
        retired=tuple(
            place for place in membership.retired if place.index not in observation.released
        ),
        avoided_until=_list_still_shunned(membership, now),
    )
    if membership != group.membership:
        group = replace(group, membership=membership)
    other_agents = {agent.index: agent for agent in observation.inactive_agents}
    group = _follow_reserves(group, observation, now)
    # The server may take back only spares that the job does not need.
    recalled = (
        observation.assignment.recalled & _find_idle_spares(group)
        if observation.assignment
        else frozenset()
    )
    if not membership.spares and not membership.leaving:
        return group
    return _retire_spares(_retire_gone_nodes(group, other_agents, now), other_agents, recalled, now)


def _report_new_drains(group: Group, assignment: Assignment, now: float) -> Group:
    """Add an event for each active node that the assignment newly asks the job to leave."""
    for place in group.spec.nodes:
        if place.index not in assignment.draining or place.index in group.membership.draining:
            continue
        if place.index in assignment.sick and assignment.sick[place.index].is_fatal:
            continue  # its incident says more
        if assignment.vacate is None and group.spec.in_place:
            text = f"the job will leave node {place.label}"
        elif assignment.vacate is None:
            text = (
                f"node {place.label} is being drained, so the job will leave it. "
                f"`keepstep node get {place.label}` says why"
            )
        else:
            text = f"the job will leave node {place.label}, because {assignment.vacate.why}"
        group = group.with_event(now, EventReason.NODES_CHANGED, text)
    return group


def _apply_assignment(
    membership: GroupMembership, assignment: Assignment, now: float
) -> GroupMembership:
    """Take the assignment's new nodes as spares, and its lists of the nodes to give up."""
    # This is a new request to give up nodes, so the refusal of the last one no longer holds.
    if assignment.vacate != membership.vacate:
        membership = replace(membership, vacate=assignment.vacate, vacate_refusal="")
    # Grants are repeated. Only a node with an index that we have not seen is new.
    new_nodes = [place for place in assignment.nodes if place.index >= membership.next_index]
    new_reserves = [place for place in assignment.reserves if place.index >= membership.next_index]
    promoted = tuple(each for each in membership.reserves if each.place in assignment.nodes)
    return replace(
        membership,
        reserves=tuple(each for each in membership.reserves if each not in promoted)
        + tuple(SpareNode(place, warming_since=now) for place in new_reserves),
        spares=membership.spares
        + promoted
        + tuple(SpareNode(place, warming_since=now) for place in new_nodes),
        next_index=max(
            [membership.next_index, *(place.index + 1 for place in new_nodes + new_reserves)]
        ),
        draining=assignment.draining,
        # ``sick`` names the fault of each node that is draining because of one.
        fault_by_index=assignment.sick,
        suspect_index=assignment.unwanted,
    )


def _follow_reserves(group: Group, observation: GroupObservation, now: float) -> Group:
    """Note which reserves are ready or unfit, and retire those that are recalled or too late.

    An unfit one stays until the server recalls it, because its grant may be on the way.
    """
    membership = group.membership
    if not membership.reserves and not membership.unfit_until:
        return group
    agents = {agent.index: agent for agent in observation.inactive_agents}
    recalled = observation.assignment.recalled if observation.assignment else frozenset()
    unfit_until = {node: until for node, until in membership.unfit_until.items() if until > now}
    retired = membership.retired
    reserves = []
    for reserve in membership.reserves:
        place = reserve.place
        if place.index in recalled or group.end_request:
            retired += (place,)
            continue
        agent = agents.get(place.index, AgentObservation(place.index, status=None))
        reserve = SpareNode(place, None if _is_ready(agent) else reserve.warming_since or now)
        reserves.append(reserve)
        if _find_spare_problem(group, reserve, agent, now):
            unfit_until.setdefault(place.node_id, now + UNFIT_S)
    return group.with_membership(reserves=tuple(reserves), unfit_until=unfit_until, retired=retired)


def _list_still_shunned(membership: GroupMembership, now: float) -> dict[str, float]:
    """Return the ids of the nodes that the job still shuns, each with the time until when.

    A job shuns none if it has lost a node and has waited SHORT_SHUN_S in vain for another. It
    cannot train meanwhile, so even a node that has failed it is worth a try.
    """
    # The wait counts from when the job became short of nodes, or from when it last shunned a node,
    # whichever is later. A node is shunned for SHUN_S, so subtracting that gives the start.
    shunned_times = (until - SHUN_S for until in membership.avoided_until.values())
    waiting_since = max([membership.short_of_nodes_since or now, *shunned_times])
    if membership.lost and not membership.spares and now - waiting_since > SHORT_SHUN_S:
        return {}
    return {node: until for node, until in membership.avoided_until.items() if until > now}


def _retire_gone_nodes(group: Group, agents: Mapping[int, AgentObservation], now: float) -> Group:
    """Give up on leaving nodes that can no longer hand over their state."""
    membership = group.membership
    gone = tuple(place for place in membership.leaving if _explain_gone(agents[place.index], now))
    return group.with_membership(
        leaving=tuple(place for place in membership.leaving if place not in gone),
        retired=membership.retired + gone,
    )


def _is_ending(group: Group) -> bool:
    has_outcome = group.ending is not None and not group.is_finishing
    return group.end_request is not None or has_outcome or group.membership.should_vacate


def _retire_spares(
    group: Group, agents: Mapping[int, AgentObservation], recalled: frozenset[int], now: float
) -> Group:
    """Note which spares are ready, and retire those that are unfit, recalled or not needed.

    ``agents`` is by node index. ``recalled`` are the spares that the server wants back.

    A spare that is ready has no ``warming_since``.
    """
    ready = {index for index, agent in agents.items() if _is_ready(agent)}
    spares = []
    for spare in group.membership.spares:
        warming_since = None if spare.place.index in ready else (spare.warming_since or now)
        spares.append(SpareNode(spare.place, warming_since))
    group = group.with_membership(spares=tuple(spares))
    for spare in reversed(spares):  # of too many, the newest go
        place = spare.place
        agent = agents.get(place.index, AgentObservation(place.index, status=None))
        problem = _find_spare_problem(group, spare, agent, now)
        if problem is not None:
            text = f"node {place.label} cannot stand in: {problem}. The job asks for another one"
            group = shun_node(group, place, now).with_event(now, EventReason.NODES_CHANGED, text)
        elif place.index in recalled:
            text = f"spare node {place.label} was cordoned, or another job needs it"
            group = group.with_event(now, EventReason.NODES_CHANGED, text)
        must_go = problem is not None or place.index in group.membership.draining | recalled
        if must_go or _has_too_many_spares(group):
            others = tuple(other for other in group.membership.spares if other is not spare)
            group = group.with_membership(spares=others, retired=(*group.membership.retired, place))
    return group


def _has_too_many_spares(group: Group) -> bool:
    left_over = -_count_missing_nodes(group)
    return left_over > _count_wanted_spares(group)


def _find_spare_problem(
    group: Group, spare: SpareNode, agent: AgentObservation, now: float
) -> str | None:
    """Return why a spare is of no use, or None."""
    start_s = group.spec.timeouts.start_s
    if agent.status is not None and agent.status.problem:
        # The spare has found that the job's input data has changed.
        if agent.status.input_changed and group.membership.lost:
            return None  # no node would do better, so the job ends instead
        return quote_job_text(agent.status.problem)
    if spare.warming_since is not None and now - spare.warming_since > group.spec.ready_s:
        text = f"it was not ready within timeouts.start_s = {start_s:g} s"
        return f"{text} and timeouts.prepare_s" if group.spec.prepares else text
    # An agent that has never answered is still starting. Only the time limit above applies to it.
    is_starting = agent.status is None and not agent.node_lost
    return None if is_starting else _explain_gone(agent, now)


def _explain_gone(agent: AgentObservation, now: float) -> str | None:
    """Return why a node counts as gone, or None if it does not."""
    if agent.node_lost:
        return "it left the cluster"
    silent = agent.missing_since is not None and now - agent.missing_since > AGENT_RETURN_S
    return f"it did not respond for {AGENT_RETURN_S:.0f} s" if silent else None


def _is_ready(agent: AgentObservation) -> bool:
    if agent.died or agent.node_lost or agent.missing_since is not None:
        return False
    return agent.status is not None and agent.status.ready


def shun_node(group: Group, place: NodePlace, now: float) -> Group:
    """Ask the server not to grant this node to the job again for SHUN_S."""
    return group.with_membership(
        avoided_until=group.membership.avoided_until | {place.node_id: now + SHUN_S}
    )


def build_node_report(group: Group) -> NodeReport:
    """Return which nodes the group holds and how many more it wants.

    The report also repeats parts of the assignment, such as ``draining`` and ``vacate``. A group
    that is ending asks for no nodes.
    """
    membership = group.membership
    missing_count = _count_missing_nodes(group)
    is_ending = _is_ending(group)
    members = frozenset(place.index for place in group.members)
    retired = frozenset(place.index for place in membership.retired)
    reserves = frozenset(reserve.place.index for reserve in membership.reserves)
    return NodeReport(
        held=(members - reserves) | retired,
        reserves=reserves,
        unfit=frozenset(membership.unfit_until),
        next_index=membership.next_index,
        draining=membership.draining,
        sick=membership.fault_by_index,
        idle=_find_idle_spares(group),
        missing=0 if is_ending else max(0, missing_count),
        wanted=0 if is_ending else max(0, missing_count + _count_wanted_spares(group)),
        shunned=frozenset(membership.avoided_until),
        gone=membership.lost | retired,
        vacate=membership.vacate,
        refusal=membership.vacate_refusal,
        unwanted=membership.suspect_index,
        lineup=frozenset(place.index for place in group.spec.nodes),
    )


def list_allowed_sizes(group: Group) -> list[int]:
    """Return the numbers of nodes with which the job can train, largest first.

    It may be smaller than requested only if it has ``min_nodes``, and its script allows that. Sizes
    with which the script has failed are left out.
    """
    spec = group.spec
    sizes = spec.node_counts if group.membership.elastic else (spec.resources.nodes,)
    return [size for size in sizes if size not in group.membership.failed_sizes]


def _count_missing_nodes(group: Group) -> int:
    """Return how many nodes the job lacks for its full size, counting spares.

    Negative: spares are left over.
    """
    full_size = list_allowed_sizes(group)[0]
    return full_size - len(_list_staying_nodes(group)) - len(group.membership.spares)


def _list_staying_nodes(group: Group) -> list[NodePlace]:
    going = group.membership.lost | group.membership.draining
    return [place for place in group.spec.nodes if place.index not in going]


def _count_wanted_spares(group: Group) -> int:
    """Return how many spares the job wants: at least one if a slow or failing node should go."""
    membership = group.membership
    # ``suspect_index`` is that node, and ``positions`` has the indexes of the active nodes. A lost
    # or draining node is counted as missing already, so it needs no spare on top.
    needs_successor = (
        membership.suspect_index in group.spec.positions
        and membership.suspect_index not in membership.lost | membership.draining
    )
    return max(group.spec.resources.spare_nodes, 1 if needs_successor else 0)


def _find_idle_spares(group: Group) -> frozenset[int]:
    """Return the newest spares, as many as are left over."""
    surplus = max(0, -_count_missing_nodes(group))
    newest_first = group.membership.spares[::-1]
    return frozenset(spare.place.index for spare in newest_first[:surplus])


def choose_active_nodes(group: Group, now: float) -> ActiveNodes | None:
    """Return the nodes that should train now. None: wait, because the current ones cannot train.

    The full size is used at once. A smaller one must wait for ``timeouts.shrink_s`` and for spares
    that are warming up, because each change restarts all ranks. Draining nodes stay as long as the
    job cannot do without them.
    """
    membership = group.membership
    current = group.spec.nodes
    allowed_sizes = list_allowed_sizes(group)  # largest first
    healthy = _list_healthy_nodes(group)
    draining = _list_draining_nodes(group)
    has_warming_spare = any(spare.warming_since is not None for spare in membership.spares)
    # Don't wait for ``shrink_s`` if no node is lost or draining, or if the job must give up nodes.
    may_shrink_now = (
        membership.short_of_nodes_since is None
        or membership.vacate is not None
        or now - membership.short_of_nodes_since >= group.spec.timeouts.shrink_s
    )
    if len(healthy) < allowed_sizes[0] and (has_warming_spare or not may_shrink_now):
        # More nodes may come, so don't change the size yet.
        allowed_sizes = [size for size in allowed_sizes if size == len(current)]
        # Until then, go on with the current nodes, even if some are draining.
        if allowed_sizes and not membership.lost and not group.broken_nodes:
            return current
    candidates = healthy + draining
    # Take the largest size that needs no draining node, or else the smallest that is possible.
    sizes_without_draining = [size for size in allowed_sizes if size <= len(healthy)]
    sizes_with_draining = [size for size in reversed(allowed_sizes) if size <= len(candidates)]
    sizes = sizes_without_draining or sizes_with_draining
    if not sizes:
        return None
    return _keep_positions(current, candidates[: sizes[0]])


def _list_healthy_nodes(group: Group) -> list[NodePlace]:
    """Return the active nodes that can stay and the spares that are ready, the best first.

    Spares on machines with few active nodes are better. A slow or failing node comes last.
    """
    membership = group.membership
    staying = _list_staying_nodes(group)
    ready_spares = [spare.place for spare in membership.spares if spare.warming_since is None]
    nodes_per_machine = Counter(place.name for place in staying if place.name)
    healthy = staying + sorted(ready_spares, key=lambda place: nodes_per_machine[place.name])
    return sorted(healthy, key=lambda place: place.index == membership.suspect_index)


def _list_draining_nodes(group: Group) -> list[NodePlace]:
    """Return the active nodes that should go but still work. Sick and blamed ones come last."""
    membership = group.membership
    working = membership.draining - membership.lost - {place.index for place in group.broken_nodes}
    draining = [place for place in group.spec.nodes if place.index in working]
    blamed = group.recovery.incident.blamed_node if group.recovery else None
    return sorted(
        draining,
        key=lambda place: (place.index in membership.fault_by_index, place.node_id == blamed),
    )


def _keep_positions(current: ActiveNodes, chosen: list[NodePlace]) -> ActiveNodes:
    """Order the ``chosen`` nodes so that those that stay keep their ranks and snapshots.

    Newcomers take the positions of the nodes that leave. Any others go to the end.
    """
    current_nodes = set(current)
    chosen_nodes = set(chosen)
    newcomers = deque(place for place in chosen if place not in current_nodes)
    ordered = []
    for place in current:
        if place in chosen_nodes:
            ordered.append(place)
        elif newcomers:
            ordered.append(newcomers.popleft())
    return (*ordered, *newcomers)
