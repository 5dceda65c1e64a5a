"""PURE: stops healthy ranks on purpose: for better nodes, or to give up nodes."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import RankPhase
from workers.contract.messages import RankReport
from workers.policy.checkpoints.checkpointing import decide_checkpointing, has_running_task
from workers.policy.checkpoints.schedule import choose_future_step, find_common_pin
from workers.policy.diagnosis.incidents import new_incident, open_recovery
from workers.policy.membership.active_nodes import ActiveNodes, choose_active_nodes
from workers.policy.model.causes import FailureCause
from workers.policy.model.checkpoint_actions import CheckpointTask
from workers.policy.model.group import Group, Stop
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Pausing, Terminating
from workers.policy.preemption import lacks_snapshot_memory, refuse_if_saving_would_fail
from workers.policy.recovery.node_faults import blame_fault, describe_faults
from workers.policy.recovery.node_shutdowns import list_pressing_shutdowns, must_let_script_save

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
