"""The figures at the top of a job's page: whether it moves, how fast, and when it ends. PURE."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.common.formatting.speed import format_speed
from orchestrator.core.ledger.totals import FAILURES, LedgerTotals
from orchestrator.core.model.entities import Job
from orchestrator.core.model.states import JobState
from orchestrator.core.placement.end_time import estimated_end
from workers.contract.messages import RankReport

# A pause must exceed both to be mentioned.
QUIET_S = 60.0
QUIET_STEPS = 5


@dataclass(frozen=True)
class JobHeadline:
    """The figures at the top of a job's page.

    None means unknown. ``quiet_s``: the time since the last step, if it is unusually long.
    """

    ends_at: float | None
    speed: str
    quiet_s: float | None
    lost_s: float
    lost_cost: float | None


def build_headline(
    job: Job, totals: LedgerTotals, ranks: Sequence[RankReport], now: float
) -> JobHeadline:
    """Compute the figures at the top of a job's page.

    The time since the last step appears only if it exceeds both ``QUIET_S`` and the duration of
    ``QUIET_STEPS`` recent steps. ``totals``: the job's time and cost, by what they were spent on.
    """
    recent_progress = job.pace.recent
    step_s = recent_progress.stepping_s / recent_progress.steps if recent_progress.steps > 0 else 0
    last_step_at = max((rank.step_at for rank in ranks if rank.step_at), default=now)
    quiet_s = now - last_step_at
    is_unusually_quiet = job.state is JobState.RUNNING and quiet_s > max(
        QUIET_S, QUIET_STEPS * step_s
    )
    return JobHeadline(
        ends_at=estimated_end(job, now),
        speed=format_speed(job.pace.steps_per_second),
        quiet_s=quiet_s if is_unusually_quiet else None,
        lost_s=sum(totals.seconds.get(bucket, 0.0) for bucket in FAILURES),
        lost_cost=totals.cost(FAILURES),
    )
