"""PURE: handles failures of serving ranks (see ``keepstep.protocol.roles``).

The other rules see only the ranks that train. If its role allows it, a failed rank restarts alone,
within its generation. That is an incident like any other, and the same budgets pay. Each order
names the process that it replaces, so a late or repeated one never hits the successor.

A serving rank works for the training ones, like a parameter server. ``ranks`` always means the
training ranks here.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.roles import ROLES
from keepstep.reasons import EventReason
from workers.contract.messages import FollowUp, RankReport
from workers.policy.diagnosis.incidents import close_incident, new_incident, put_incident
from workers.policy.diagnosis.verdict import FailureVerdict, has_failed
from workers.policy.model.actions import RestartRank
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import CoordinatorState, Group, Transition
from workers.policy.model.group_state import RankRestart
from workers.policy.recovery.budget import charge_failure
from workers.policy.recovery.node_replacement import handle_rank_failure


def list_needed_serving_ranks(
    group: Group, ranks: tuple[RankReport, ...]
) -> tuple[RankReport, ...]:
    """Return the serving ranks whose failure would matter, and has not been handled.

    A failure is handled if the rank's restart is pending. ``ranks`` are those that train. Once they
    have all succeeded, a serving rank no longer matters if it has exited with code 0, or if its
    role lets it restart alone.
    """
    has_training_succeeded = bool(ranks) and all(rank.exit_code == 0 for rank in ranks)
    pending_restarts = {restart.order for restart in group.generation.rank_restarts}
    current = (
        rank
        for rank in group.serving_ranks
        if rank.generation == group.generation.number
        and _build_restart_order(rank) not in pending_restarts
    )
    if not has_training_succeeded:
        return tuple(current)
    return tuple(rank for rank in current if rank.exit_code != 0 and not _restarts_alone(rank))


def restart_after_failure(
    group: Group, ranks: tuple[RankReport, ...], now: float, verdict: FailureVerdict
) -> Transition:
    """Restart the blamed rank alone if that is enough, else all ranks.

    It is enough if the rank's role allows it, no rank has failed that cannot restart alone, the job
    already trains, the node is healthy, and the budget is not spent.
    """
    serving = list_needed_serving_ranks(group, ranks)
    independent = (rank for rank in serving if _restarts_alone(rank))
    blamed = next((rank for rank in independent if rank.rank == verdict.rank), None)
    others_failed = any(
        has_failed(rank) and not _restarts_alone(rank) for rank in (*ranks, *serving)
    )
    # Until the generation trains, its ranks may still be connecting to each other. If the script
    # reports steps, training means that every rank has reported one.
    awaits_step = group.progress.reports_steps and not group.is_stepping
    is_still_connecting = not group.generation.has_progressed or awaits_step
    if blamed is None or others_failed or is_still_connecting:
        return handle_rank_failure(group, now, verdict)
    # Leaving a sick node takes a new generation.
    if (
        verdict.cause == FailureCause.HARDWARE
        or blamed.node_index in group.membership.fault_by_index
    ):
        return handle_rank_failure(group, now, verdict)
    charged, refusal = charge_failure(group, now, verdict)
    # Drop ``charged``, because ``handle_rank_failure`` charges the failure again.
    if refusal is not None:
        return handle_rank_failure(group, now, verdict)
    # The number tells this incident from others of the same generation. ``advance_rank_restarts``
    # later sends the order.
    number = group.history.ranks_restarted + 1
    incident = replace(
        new_incident(group, verdict, blamed.node_id, now),
        number=number,
        action=FollowUp.RESTART_RANK,
        lost_steps=0,
    )
    restart = RankRestart(
        _build_restart_order(blamed), incident, now, charged.history.not_before or now
    )
    restarts = (*group.generation.rank_restarts, restart)
    # Also drop any open request of hang detection for the ranks' stacks.
    group = charged.with_generation(rank_restarts=restarts, stacks_asked_at=None)
    group = group.with_history(ranks_restarted=number)
    group = put_incident(group, incident)
    return group.with_event(now, EventReason.FAILURE, incident.message, blamed.rank)


def advance_rank_restarts(group: Group, now: float) -> tuple[Group, tuple[RestartRank, ...]]:
    """Order each restart until the new process runs. Close its incident at the next step."""
    if not group.generation.rank_restarts:
        return group, ()
    # If all ranks stop, forget these restarts. The next generation closes their incidents.
    if group.stage not in (CoordinatorState.TRAINING, CoordinatorState.FINISHING):
        return group.with_generation(rank_restarts=()), ()
    orders = []
    for restart in group.generation.rank_restarts:
        new_process = _find_new_process(group, restart.order)
        recovered_at = _find_recovery_time(group, new_process, now)
        if recovered_at is not None:
            group = _close_rank_restart(group, restart, recovered_at, now)
        elif new_process is None and now >= restart.not_before:
            orders.append(restart.order)
    return group, tuple(orders)


def _find_new_process(group: Group, order: RestartRank) -> RankReport | None:
    for rank in group.serving_ranks:
        if rank.rank == order.rank and rank.restarts > order.restarts:
            return rank
    return None


def _find_recovery_time(group: Group, new_process: RankReport | None, now: float) -> float | None:
    """Return when training was seen to continue beside the new process, or to finish without it.

    Returns None if neither has happened yet.
    """
    if group.stage is CoordinatorState.FINISHING:
        return now
    if new_process is None or new_process.started_at is None:
        return None
    if not group.progress.reports_steps:
        return new_process.started_at
    # Training continues once every training rank has finished a step since the new process began.
    step_at = min((rank.step_at or 0.0 for rank in group.ranks), default=0.0)
    return step_at if step_at > new_process.started_at else None


def _close_rank_restart(
    group: Group, restart: RankRestart, recovered_at: float, now: float
) -> Group:
    """Close the incident of a rank that has restarted alone, and report the recovery."""
    incident = close_incident(restart.incident, recovered_at)
    others = tuple(other for other in group.generation.rank_restarts if other is not restart)
    group = put_incident(group, incident).with_generation(rank_restarts=others)
    text = (
        f"{incident.cause}: recovered in {incident.recovery_seconds:.3f} s; "
        "the other ranks kept running"
    )
    return group.with_event(now, EventReason.RECOVERED, text, incident.blamed_rank)


def _restarts_alone(rank: RankReport) -> bool:
    return rank.role is not None and ROLES[rank.role].restarts_alone


def _build_restart_order(rank: RankReport) -> RestartRank:
    return RestartRank(rank.generation, rank.rank, rank.restarts)
