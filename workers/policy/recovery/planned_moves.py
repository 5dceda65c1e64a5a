"""PURE: stops healthy ranks on purpose: for better nodes, or to give up nodes.

When a node shuts down, the server may be down too, so the group amends the last assignment itself.
It moves if other nodes are ready soon, or shrinks if it may. Otherwise it saves and ends, as for a
preemption.

A rank has snapshots if it has called ``run.restore`` (``restored_at``), and has not stepped down to
training without them.
"""

from collections.abc import Iterable
from dataclasses import replace

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import RankPhase
from workers.contract.group_spec import Assignment
from workers.contract.messages import RankReport, Vacate
from workers.policy.active_nodes import ActiveNodes, choose_active_nodes, list_allowed_sizes
from workers.policy.checkpoint_schedule import choose_future_step, find_common_pin
from workers.policy.checkpointing import decide_checkpointing, has_running_task
from workers.policy.diagnosis.incidents import new_incident, open_recovery
from workers.policy.endings import lacks_snapshot_memory, refuse_if_saving_would_fail
from workers.policy.model.actions import CheckpointTask
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, Stop
from workers.policy.model.group_state import GRANT_S
from workers.policy.model.observation import (
    GroupObservation,
    NodeShutdown,
    is_fenced,
    list_rank_reports,
)
from workers.policy.model.states import Ended, Pausing, Terminating
from workers.policy.recovery.node_faults import blame_fault, describe_faults

PAUSE_S = 30.0  # for a rank to take its snapshot and pause; after that, it has missed the request
REPEATING_S = 60.0  # for which a move waits until the ranks have repeated their lost steps


def plan_move(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> tuple[Group, Pausing | Terminating | None]:
    """Return the state in which the ranks stop, or None if they should train on.

    Ranks without snapshots get SIGTERM, so that their script can save.
    """
    has_trained = group.generation.has_progressed
    if not has_trained and _have_repeated_for_long(group, ranks):
        has_trained = True
        group = group.with_membership(last_trained_size=None)
    # No move begins before the ranks have trained, unless the script must save for a shutdown.
    may_move = has_trained or must_let_script_save(group, observation)
    if not may_move or any(rank.ended_at for rank in ranks):
        return group, None
    if group.membership.should_vacate:
        group = refuse_if_saving_would_fail(group, observation, now)
    chosen = () if group.membership.should_vacate else _find_better_nodes(group, observation, now)
    # A node that shuts down cannot wait for a checkpoint's write to end.
    must_wait = has_running_task(observation) and not list_pressing_shutdowns(group, observation)
    if chosen is None or must_wait:
        return group, None
    step = choose_future_step(ranks) if _can_pause(ranks) else None
    is_shrinking = 0 < len(chosen) < len(group.spec.nodes)
    needs_storage = is_shrinking or (bool(chosen) and lacks_snapshot_memory(observation))
    return group, Terminating(now) if step is None else Pausing(now, step, save=needs_storage)


def _have_repeated_for_long(group: Group, ranks: Iterable[RankReport]) -> bool:
    """With rare snapshots, the first new step may be an hour away."""
    return group.is_stepping and all(
        (rank.step_at or 0.0) - (rank.first_step_at or 0.0) > REPEATING_S
        for rank in ranks
        if rank.step
    )


def _can_pause(ranks: Iterable[RankReport]) -> bool:
    """Return whether all ranks can stop at one step, and continue from its snapshot."""
    return all(rank.restored_at and not rank.has_stepped_down for rank in ranks)


def _find_better_nodes(
    group: Group, observation: GroupObservation, now: float
) -> ActiveNodes | None:
    """Return other active nodes that are worth a restart, or None to stay on the current ones."""
    # No active node is lost or draining.
    is_optional = group.membership.short_of_nodes_since is None
    # An optional move needs spares, and is too risky if ranks may lack the memory for a snapshot.
    if is_optional and (not group.membership.spares or lacks_snapshot_memory(observation)):
        return None
    chosen = choose_active_nodes(group, now)
    # Swapping out a node that only seems slow or unreliable must lose no work. It might if warnings
    # cast doubt on resumes (``event_log.doubts``), or if ranks have no snapshots. The swap then
    # waits for the next failure.
    is_optional_swap = is_optional and len(chosen or ()) == len(group.spec.nodes)
    if is_optional_swap and (group.event_log.doubts or not _can_pause(group.ranks)):
        return None
    return None if chosen == group.spec.nodes else chosen


def has_checkpoint_work(group: Group, observation: GroupObservation, now: float) -> bool:
    """Return whether a checkpoint task runs, or is about to start on a step that all have pinned.

    Don't wait for the pin itself. If the ranks have died, their agents report it forever.
    """
    if has_running_task(observation):
        return True
    pinned_step, _ = find_common_pin(observation.statuses, group.spec.world_size)
    _, actions = decide_checkpointing(group, observation, now)
    return pinned_step is not None and any(isinstance(action, CheckpointTask) for action in actions)


def have_paused(ranks: tuple[RankReport, ...], now: float) -> bool:
    """Return whether some ranks have paused, and no more will.

    We wait for a rank that is still working on the step, for example in an evaluation. One that
    finished the step over PAUSE_S ago and has not paused has missed the request.
    """
    paused_steps = [rank.step or 0 for rank in ranks if rank.phase is RankPhase.PAUSED]
    if not paused_steps:
        return False
    pause_step = min(paused_steps)
    unpaused = (rank for rank in ranks if rank.phase is not RankPhase.PAUSED)
    return all(
        (rank.step or 0) >= pause_step and now - (rank.step_at or now) > PAUSE_S
        for rank in unpaused
    )


def finish_move(group: Group, stopped_at: float, now: float) -> Stop:
    """Stop ranks that have paused or exited. Leaving a sick node is an incident, without budget."""
    chosen = choose_active_nodes(group, now) or ()
    faults = group.membership.fault_by_index
    sick = [place for place in group.spec.nodes if place.index in faults and place not in chosen]
    if not sick or group.membership.should_vacate:
        return Stop(group)
    verdict = replace(
        blame_fault(group, sick[0], stopped_at),
        cause=FailureCause.SICK_NODE,
        evidence="; ".join(describe_faults(group, sick)),
    )
    incident = new_incident(group, verdict, verdict.node, stopped_at)
    group = open_recovery(group, incident, stopped_at)
    return Stop(group.with_event(now, EventReason.FAILURE, incident.message))


MOVE_S = 60.0  # for those to get ready
MARGIN_S = 10.0  # besides two saves
RETRY_S = 15.0  # of training between two tries to save
HEAD = "the cluster's head is shutting down"
LAUNCH = "`keepstep launch` is stopping"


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
        return Vacate(LAUNCH if group.spec.in_place else HEAD, whole=True, urgent=True)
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
