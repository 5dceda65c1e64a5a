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
    done = bool(ranks) and all(r.exit_code == 0 for r in ranks)
    handled = {restart.order for restart in group.generation.rank_restarts}
    current = (
        r
        for r in group.serving
        if r.generation == group.generation.number and _order(r) not in handled
    )
    return tuple(r for r in current if not (done and (r.exit_code == 0 or _restarts_alone(r))))


def restart_after_failure(
    group: Group, ranks: tuple[RankReport, ...], now: float, verdict: FailureVerdict
) -> Transition:
    """Restart the blamed rank alone if that is enough, else all ranks."""
    serving = list_needed_serving_ranks(group, ranks)
    blamed = next((r for r in serving if r.rank == verdict.rank and _restarts_alone(r)), None)
    others_failed = any(has_failed(r) and not _restarts_alone(r) for r in (*ranks, *serving))
    connecting = not group.generation.training or (
        group.progress.reports_steps and not group.is_stepping
    )
    # Leaving a sick node takes a new generation.
    if (
        blamed is None
        or others_failed
        or connecting
        or verdict.cause == FailureCause.HARDWARE
        or blamed.node_index in group.membership.sick
    ):
        return handle_rank_failure(group, now, verdict)
    charged, stop_reason = charge_failure(group, now, verdict)
    if stop_reason is not None:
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
    return put_incident(group, incident).with_event(
        now, EventReason.FAILURE, incident.message, blamed.rank
    )


def advance_rank_restarts(group: Group, now: float) -> tuple[Group, tuple[RestartRank, ...]]:
    """Order each restart until the new process runs. Close its incident at the next step."""
    if not group.generation.rank_restarts:
        return group, ()
    # The next generation that trains closes the incidents.
    if group.stage not in (CoordinatorState.TRAINING, CoordinatorState.FINISHING):
        return group.with_generation(rank_restarts=()), ()
    orders = []
    for restart in group.generation.rank_restarts:
        new = next(
            (
                r
                for r in group.serving
                if r.rank == restart.order.rank and r.restarts > restart.order.restarts
            ),
            None,
        )
        at = _continued_at(group, new, now)
        if at is not None:
            group = _close(group, restart, at, now)
        elif new is None and now >= restart.not_before:
            orders.append(restart.order)
    return group, tuple(orders)


def _continued_at(group: Group, new: RankReport | None, now: float) -> float | None:
    """Return when training was seen to continue beside the ``new`` process, or to finish without
    it.
    """
    if group.stage is CoordinatorState.FINISHING:
        return now
    if new is None or new.started_at is None:
        return None
    if not group.progress.reports_steps:
        return new.started_at
    step_at = min((r.step_at or 0.0 for r in group.ranks), default=0.0)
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
