"""PURE: gets a group off nodes that shut down.

The server may be down too, so the group amends the last grant itself. The group moves if other
nodes are ready soon, or shrinks if it may. Otherwise it saves and ends, as for a preemption: see
``preemption``.
"""

from __future__ import annotations

from dataclasses import replace

from workers.contract.messages import Grant, Vacate
from workers.policy.membership.active_nodes import list_allowed_sizes
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.model.observation import GroupObservation, NodeShutdown, list_rank_reports
from workers.policy.recovery.state_wait import is_awaiting_state
from workers.policy.snapshots.inheritance import has_inherited

GRANT_S = 4.0  # for the server to grant other nodes
MOVE_S = 60.0  # for those to get ready
MARGIN_S = 10.0  # besides two saves
RETRY_S = 15.0  # of training between two tries to save
HEAD = "the cluster's head is shutting down"


def follow_shutdowns(
    group: Group, seen: GroupObservation, now: float
) -> tuple[Group, GroupObservation]:
    """Return the group, and the observation with a grant that also leaves nodes that shut down."""
    if not seen.shutdowns:
        return group, seen
    membership = group.membership
    last = Grant(
        draining=membership.draining,
        sick=membership.sick,
        vacate=membership.vacate,
        unwanted=membership.unwanted,
    )
    grant = seen.grant or replace(last, copy_holder=membership.copy.granted)
    stopping = {place.index for place in group.members if place.node_id in seen.shutdowns}
    stopping -= membership.copy.indexes
    grant = replace(grant, draining=grant.draining | stopping)
    if _find_pressing(group, seen):
        grant = replace(grant, vacate=_choose_vacate(group, seen, grant, now))
        is_training = group.stage is CoordinatorState.TRAINING and not membership.lost
        if membership.refusal and is_training and now - group.since > RETRY_S:
            group = group.with_membership(refusal="")
    return group, replace(seen, grant=grant)


def _find_pressing(group: Group, seen: GroupObservation) -> list[NodeShutdown]:
    """Return the shutdowns of the head and of the active nodes."""
    if not seen.shutdowns:
        return []
    active_ids = {place.node_id for place in group.spec.nodes}
    return [
        shutdown
        for node_id, shutdown in seen.shutdowns.items()
        if shutdown.is_head or node_id in active_ids
    ]


def _choose_vacate(group: Group, seen: GroupObservation, grant: Grant, now: float) -> Vacate | None:
    pressing = _find_pressing(group, seen)
    known = group.membership.vacate
    if _awaits_inherited_state(group, seen):
        return grant.vacate
    if known is not None and known.whole and known.urgent:
        return known
    if any(shutdown.is_head for shutdown in pressing):
        return Vacate(HEAD, whole=True, urgent=True)
    name = next(place.label for place in group.spec.nodes if place.node_id in seen.shutdowns)
    why = f"node {name} is shutting down"
    is_late = any(now >= _move_by(group, shutdown) for shutdown in pressing)
    if group.first or is_late or (grant.vacate is not None and grant.vacate.whole):
        return Vacate(why, whole=True, urgent=True)
    if all(now - shutdown.since < GRANT_S for shutdown in pressing):
        return grant.vacate
    spares = {spare.place.index for spare in group.membership.spares}
    usable = {*group.spec.active_indexes, *spares} - grant.draining - group.membership.lost
    return Vacate(why, whole=len(usable) < list_allowed_sizes(group)[-1], urgent=True)


def _awaits_inherited_state(group: Group, seen: GroupObservation) -> bool:
    """Return whether the nodes may keep snapshots of a lost attempt.

    The group can save these only after it has launched from them.
    """
    has_launched = group.generation.number >= group.spec.first_generation
    if group.spec.inherits is None or has_launched or group.membership.lost:
        return False
    return has_inherited(group, seen) or any(agent.status is None for agent in seen.agents)


def _saving_s(group: Group) -> float:
    checkpoints = group.stored.checkpoints
    write_s = checkpoints[-1].write_seconds if checkpoints else 0.0
    return MARGIN_S + 2 * write_s


def _move_by(group: Group, shutdown: NodeShutdown) -> float:
    """Return until when a move may begin.

    Most of the time is kept for the steps until a pause, and for a first, unmeasured save.
    """
    spare_s = shutdown.deadline - shutdown.since - _saving_s(group)
    return shutdown.since + min(MOVE_S, spare_s / 4)


def must_save_now(group: Group, seen: GroupObservation, now: float) -> bool:
    """Return whether to stop the ranks without waiting for a pause.

    We don't wait if they have not begun to train, or if their step takes too long.
    """
    pressing = _find_pressing(group, seen)
    if not pressing or not group.membership.should_vacate:
        return False
    if group.stage is not CoordinatorState.TRAINING or is_awaiting_state(group, seen):
        return False
    ranks = list_rank_reports(group, seen)
    if any(rank.ended_at is not None for rank in ranks):
        return False
    if not any(rank.restored_at for rank in ranks):
        if group.generation.training or group.membership.is_untried:
            return False
        return not has_own_progress(group, seen)
    has_snapshots = all(rank.restored_at and not rank.has_stepped_down for rank in ranks)
    is_half_over = any(now >= (shutdown.since + shutdown.deadline) / 2 for shutdown in pressing)
    return has_snapshots and is_half_over


def has_own_progress(group: Group, seen: GroupObservation) -> bool:
    """Return whether a shutdown ends ranks whose steps only the script can save.

    They need SIGTERM even if those steps are repeated.
    """
    membership = group.membership
    if not _find_pressing(group, seen) or not membership.should_vacate or membership.is_untried:
        return False
    return any(
        rank.step_at and (rank.has_stepped_down or not rank.restored_at)
        for rank in list_rank_reports(group, seen)
    )


def would_strand_files(group: Group, seen: GroupObservation) -> bool:
    """Return whether a node that shuts down still retries an upload of the script's files."""
    retrying = (agent for agent in seen.agents if agent.status and agent.status.retries_files)
    return any(group.place(agent.index).node_id in seen.shutdowns for agent in retrying)


def have_all_ranks_ended(group: Group, seen: GroupObservation) -> bool:
    """Return whether the group has ended, and all nodes confirm that no rank runs or will start."""
    result = group.result
    if group.stage is not CoordinatorState.ENDED or result.is_outdated or result.outcome is None:
        return False
    if group.generation.number < group.spec.first_generation:
        return group.membership.should_vacate
    return all(
        agent.status and agent.status.stopped and agent.status.fenced >= group.generation.number
        for agent in seen.agents
    )
