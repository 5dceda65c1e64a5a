"""The figures at the top of a job's page: whether it moves, how fast, and when it ends. PURE."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from orchestrator.core.estimates import estimated_end, estimated_start
from orchestrator.core.ledger.totals import FAILURES, Totals
from orchestrator.core.model import Job
from orchestrator.core.states import JobState
from workers.contract.messages import RankReport

QUIET_S, QUIET_STEPS = 60.0, 5  # a pause must exceed both to be mentioned


@dataclass(frozen=True)
class Headline:
    """None means unknown. ``quiet_s``: the time since the last step, if it is unusually long."""

    starts_at: float | None
    ends_at: float | None
    step_s: float | None
    quiet_s: float | None
    final_cost: float | None
    lost_s: float
    lost_cost: float | None


def headline(job: Job, totals: Totals, ranks: Sequence[RankReport], now: float) -> Headline:
    ends_at, cost, recent = estimated_end(job, now), totals.cost(), job.pace.recent
    step_s = recent.stepping_s / recent.steps if recent.steps > 0 else None
    quiet_s = now - max((rank.step_at for rank in ranks if rank.step_at), default=now)
    return Headline(
        starts_at=estimated_start(job, now),
        ends_at=ends_at,
        step_s=step_s,
        quiet_s=quiet_s if job.state is JobState.RUNNING and quiet_s > max(QUIET_S, QUIET_STEPS * (step_s or 0)) else None,
        final_cost=cost * (1 + (ends_at - now) / totals.held_s) if cost and ends_at and not totals.missing_prices else None,
        lost_s=sum(totals.seconds.get(bucket, 0.0) for bucket in FAILURES),
        lost_cost=totals.cost(FAILURES),
    )
