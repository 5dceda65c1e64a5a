"""PURE: gets a group off nodes that shut down.

The server may be down too, so the group amends the last assignment itself. The group moves if other
nodes are ready soon, or shrinks if it may. Otherwise it saves and ends, as for a preemption: see
``preemption``.

An assignment is the server's message that says which nodes a group gets and which it should leave
(``draining``). Its ``vacate`` asks the group to give up nodes: all of them if it is ``whole``. The
head is Ray's head node, where the coordinator runs. A rank has snapshots if it has called
``run.restore`` (``restored_at``) and has not stepped down to training without them.
"""

from __future__ import annotations

from dataclasses import replace

from workers.contract.assignment import Assignment
from workers.contract.messages import Vacate
from workers.policy.membership.active_nodes import list_allowed_sizes
from workers.policy.model.group import Group
from workers.policy.model.membership import GRANT_S
from workers.policy.model.observation import (
    GroupObservation,
    NodeShutdown,
    is_fenced,
    list_rank_reports,
)
from workers.policy.model.states import Ended

MOVE_S = 60.0  # for those to get ready
MARGIN_S = 10.0  # besides two saves
RETRY_S = 15.0  # of training between two tries to save
HEAD = "the cluster's head is shutting down"


def follow_shutdowns(
    group: Group, observation: GroupObservation, now: float
) -> tuple[Group, GroupObservation]:
    """Amend the server's assignment so that the group leaves the nodes that shut down.

    Returns the group, and the observation with that assignment.
    """
    if not observation.shutdowns:
        return group, observation
    membership = group.membership
    assignment = observation.assignment or membership.assignment
    stopping = {place.index for place in group.members if place.node_id in observation.shutdowns}
    assignment = replace(assignment, draining=assignment.draining | stopping)
    if list_pressing_shutdowns(group, observation):
        assignment = replace(assignment, vacate=_choose_vacate(group, observation, assignment, now))
        # A group that could not save, and so trains on, tries again after a while.
        is_training = group.is_training and not membership.lost
        if membership.vacate_refusal and is_training and now - group.state.since > RETRY_S:
            group = group.with_membership(vacate_refusal="")
    return group, replace(observation, assignment=assignment)


def list_pressing_shutdowns(group: Group, observation: GroupObservation) -> list[NodeShutdown]:
    """Return the shutdowns of the head and of the active nodes."""
    if not observation.shutdowns:
        return []
    active_ids = {place.node_id for place in group.spec.nodes}
    return [
        shutdown
        for node_id, shutdown in observation.shutdowns.items()
        if shutdown.is_head or node_id in active_ids
    ]


def _choose_vacate(
    group: Group, observation: GroupObservation, assignment: Assignment, now: float
) -> Vacate | None:
    """Decide whether the group saves and ends (``whole``), or only leaves the nodes that stop.

    While it is too early to decide, this returns the server's own request, which may be None.
    """
    shutdowns = list_pressing_shutdowns(group, observation)
    previous = group.membership.vacate
    if previous is not None and previous.whole and previous.urgent:  # that decision is final
        return previous
    if any(shutdown.is_head for shutdown in shutdowns):
        return Vacate(HEAD, whole=True, urgent=True)
    name = next(place.label for place in group.spec.nodes if place.node_id in observation.shutdowns)
    why = f"node {name} is shutting down"
    is_too_late_to_move = any(now >= _compute_move_deadline(group, each) for each in shutdowns)
    server_wants_end = assignment.vacate is not None and assignment.vacate.whole
    if group.has_never_trained or is_too_late_to_move or server_wants_end:
        return Vacate(why, whole=True, urgent=True)
    if all(now - shutdown.since < GRANT_S for shutdown in shutdowns):
        return assignment.vacate  # the server may still grant other nodes
    # End only if the nodes that remain are too few for any size of the job.
    spares = {spare.place.index for spare in group.membership.spares}
    usable_nodes = (
        {*group.spec.active_indexes, *spares} - assignment.draining - group.membership.lost
    )
    smallest_size = list_allowed_sizes(group)[-1]
    return Vacate(why, whole=len(usable_nodes) < smallest_size, urgent=True)


def _estimate_save_s(group: Group) -> float:
    """Return the seconds to reserve for saving: two writes like the last one, and a margin."""
    checkpoints = group.inventory.checkpoints
    write_s = checkpoints[-1].write_seconds if checkpoints else 0.0
    return MARGIN_S + 2 * write_s


def _compute_move_deadline(group: Group, shutdown: NodeShutdown) -> float:
    """Return the last time at which a move may begin. After that, the group must save and end.

    A move gets only a quarter of the time that saving leaves. The rest is kept for the steps until
    a pause, and for a first save, whose duration is unknown.
    """
    available_s = shutdown.deadline - shutdown.since - _estimate_save_s(group)
    return shutdown.since + min(MOVE_S, available_s / 4)


def must_save_now(group: Group, observation: GroupObservation, now: float) -> bool:
    """Return whether a shutdown should stop the ranks now, without waiting for them to pause.

    This applies only to a group that must save and end, and whose ranks all run. Ranks with
    snapshots are stopped once half of the shutdown's time is over. Ranks that are still starting
    are stopped at once, because they have no new steps to lose.
    """
    shutdowns = list_pressing_shutdowns(group, observation)
    if not shutdowns or not group.membership.should_vacate:
        return False
    ranks = list_rank_reports(group, observation)
    if any(rank.ended_at is not None for rank in ranks):
        return False
    if not any(rank.restored_at for rank in ranks):  # they are starting, or have no snapshots
        # Ranks that have progressed train without snapshots, so their script needs SIGTERM to save.
        # And if the active nodes have just changed, the new ones must first get the state.
        if group.generation.has_progressed or group.membership.has_just_changed:
            return False
        # Ranks that repeat steps without snapshots need SIGTERM too.
        return not must_let_script_save(group, observation)
    has_snapshots = all(rank.restored_at and not rank.has_stepped_down for rank in ranks)
    is_half_over = any(now >= (shutdown.since + shutdown.deadline) / 2 for shutdown in shutdowns)
    return has_snapshots and is_half_over


def must_let_script_save(group: Group, observation: GroupObservation) -> bool:
    """Return whether a shutdown ends ranks that have made steps without snapshots.

    Only the script can save such steps. So the ranks need SIGTERM, even if they have only repeated
    steps from before a restart. This applies only to a group that must save and end
    (``should_vacate``), and not to new active nodes that have yet to train (``has_just_changed``).
    """
    membership = group.membership
    if (
        not list_pressing_shutdowns(group, observation)
        or not membership.should_vacate
        or membership.has_just_changed
    ):
        return False
    return any(
        rank.step_at and (rank.has_stepped_down or not rank.restored_at)
        for rank in list_rank_reports(group, observation)
    )


def would_strand_files(group: Group, observation: GroupObservation) -> bool:
    """Return whether a node that shuts down still retries an upload of the script's files."""
    retrying = (
        agent for agent in observation.agents if agent.status and agent.status.retries_files
    )
    return any(group.place(agent.index).node_id in observation.shutdowns for agent in retrying)


def have_all_ranks_ended(group: Group, observation: GroupObservation) -> bool:
    """Return whether the group has ended, and all nodes confirm that no rank runs or will start."""
    if not isinstance(group.state, Ended):
        return False
    # An attempt that has never launched has no ranks. That counts only if it gave up its nodes.
    if not group.has_launched:
        return group.membership.should_vacate
    return all(is_fenced(group, agent) for agent in observation.agents)
