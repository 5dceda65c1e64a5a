"""PURE: handles failures of serving ranks (see ``keepstep.protocol.roles``).

The other rules see only the ranks that train. If its role allows it, a failed rank restarts alone,
within its generation. That is an incident like any other, and the same budgets pay. Each order
names the process that it replaces, so a late or repeated one never hits the successor.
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

    ``ranks``: those that train.
    """
    done = bool(ranks) and all(rank.exit_code == 0 for rank in ranks)
    handled = {restart.order for restart in group.generation.rank_restarts}
    current = (
        rank
        for rank in group.serving
        if rank.generation == group.generation.number and _order(rank) not in handled
    )
    if not done:
        return tuple(current)
    return tuple(rank for rank in current if rank.exit_code != 0 and not _restarts_alone(rank))


def restart_after_failure(
    group: Group, ranks: tuple[RankReport, ...], now: float, verdict: FailureVerdict
) -> Transition:
    """Restart the blamed rank alone if that is enough, else all ranks."""
    serving = list_needed_serving_ranks(group, ranks)
    independent = (rank for rank in serving if _restarts_alone(rank))
    blamed = next((rank for rank in independent if rank.rank == verdict.rank), None)
    others_failed = any(
        has_failed(rank) and not _restarts_alone(rank) for rank in (*ranks, *serving)
    )
    awaits_step = group.progress.reports_steps and not group.is_stepping
    connecting = not group.generation.training or awaits_step
    if blamed is None or others_failed or connecting:
        return handle_rank_failure(group, now, verdict)
    # Leaving a sick node takes a new generation.
    if verdict.cause == FailureCause.HARDWARE or blamed.node_index in group.membership.sick:
        return handle_rank_failure(group, now, verdict)
    charged, refusal = charge_failure(group, now, verdict)
    if refusal is not None:
        return handle_rank_failure(group, now, verdict)
    number = group.history.ranks_restarted + 1
    incident = replace(
        new_incident(group, verdict, blamed.node_id, now),
        number=number,
        action=FollowUp.RESTART_RANK,
        lost_steps=0,
    )
    restart = RankRestart(_order(blamed), incident, now, charged.history.not_before or now)
    restarts = (*group.generation.rank_restarts, restart)
    group = charged.with_generation(rank_restarts=restarts, stacks_asked_at=None)
    group = group.with_history(ranks_restarted=number)
    group = put_incident(group, incident)
    return group.with_event(now, EventReason.FAILURE, incident.message, blamed.rank)


def advance_rank_restarts(group: Group, now: float) -> tuple[Group, tuple[RestartRank, ...]]:
    """Order each restart until the new process runs. Close its incident at the next step."""
    if not group.generation.rank_restarts:
        return group, ()
    # The next generation that trains closes the incidents.
    if group.stage not in (CoordinatorState.TRAINING, CoordinatorState.FINISHING):
        return group.with_generation(rank_restarts=()), ()
    orders = []
    for restart in group.generation.rank_restarts:
        new = _find_new_process(group, restart.order)
        at = _continued_at(group, new, now)
        if at is not None:
            group = _close(group, restart, at, now)
        elif new is None and now >= restart.not_before:
            orders.append(restart.order)
    return group, tuple(orders)


def _find_new_process(group: Group, order: RestartRank) -> RankReport | None:
    for rank in group.serving:
        if rank.rank == order.rank and rank.restarts > order.restarts:
            return rank
    return None


def _continued_at(group: Group, new: RankReport | None, now: float) -> float | None:
    """Return when we saw training continue beside the ``new`` process, or finish without it."""
    if group.stage is CoordinatorState.FINISHING:
        return now
    if new is None or new.started_at is None:
        return None
    if not group.progress.reports_steps:
        return new.started_at
    step_at = min((rank.step_at or 0.0 for rank in group.ranks), default=0.0)
    return step_at if step_at > new.started_at else None


def _close(group: Group, restart: RankRestart, at: float, now: float) -> Group:
    incident = close_incident(restart.incident, at)
    others = tuple(other for other in group.generation.rank_restarts if other is not restart)
    group = put_incident(group, incident).with_generation(rank_restarts=others)
    text = (
        f"{incident.cause}: recovered in {incident.recovery_seconds:.3f} s; "
        "the other ranks kept running"
    )
    return group.with_event(now, EventReason.RECOVERED, text, incident.blamed_rank)


def _restarts_alone(rank: RankReport) -> bool:
    return rank.role is not None and ROLES[rank.role].restarts_alone


def _order(rank: RankReport) -> RestartRank:
    return RestartRank(rank.generation, rank.rank, rank.restarts)
