"""Response models for ledgers and usage. Fields may be added, but never renamed or removed."""

from __future__ import annotations

from typing import Any, Self

from pydantic import BaseModel, Field

from api.server.schemas import Time, utc
from orchestrator.core.ledger.periods import Buckets
from orchestrator.core.ledger.totals import FAILURES, Totals
from orchestrator.jobs.costs import Ledger
from workers.contract.messages import Outcome
from workers.contract.timesheet import Bucket

DIGITS = 4  # of seconds


class VerdictOut(BaseModel):
    """A finding, and what to do about it."""

    kind: str = Field(description="Stable name of the finding.")
    message: str = Field(description="The finding in plain words.")
    next_step: str = Field(description="What to try next.")


class TotalsOut(BaseModel):
    """Where time and money went."""

    held_seconds: float = Field(description="How long nodes were held, regardless of their number.")
    buckets: dict[str, float] = Field(description=f"Seconds that add up to `held_seconds`: {', '.join(Bucket)}.")
    gpu_hours: float = Field(description="Reserved GPUs times hours, including spare nodes.")
    cpu_hours: float = Field(description="Reserved cores times hours, including spare nodes.")
    cost: float | None = Field(description="Of everything that has a price. null if nothing has.")
    currency: str | None = Field(description="null if the server has no prices.")
    missing_prices: list[str] = Field(description="Prices that the server lacks. Unless this is empty, all costs are too low.")
    cost_of_failures: float | None = Field(description="Cost of the buckets `recovery` and `repeated_steps`.")
    cost_per_1000_steps: float | None = Field(description="null without a cost or without steps.")
    steps: int = Field(description="New steps. Repeated steps count once.")
    goodput: float | None = Field(
        description="`productive` divided by all buckets except `unmeasured`, 0 to 1. Counted in GPU hours, or in CPU hours if nothing "
        "trained on GPUs. null without steps."
    )
    cost_by_bucket: dict[str, float] | None = Field(description="Adds up to `cost`.")
    gpu_hours_by_bucket: dict[str, float] = Field(description="Adds up to `gpu_hours`.")
    cpu_hours_by_bucket: dict[str, float] = Field(description="Adds up to `cpu_hours`.")
    largest_waste: VerdictOut | None = Field(description="The largest share that was not productive. null if each is below 5 %.")

    @classmethod
    def of(cls, totals: Totals, currency: str | None, **more: Any) -> Self:
        buckets = {name: round(seconds, DIGITS) for name, seconds in _complete(totals.seconds).items()}
        cost, waste = totals.cost() if currency else None, totals.largest_waste
        return cls(
            held_seconds=round(sum(buckets.values()), DIGITS),
            buckets=buckets,
            gpu_hours=sum(totals.gpu_hours.values()),
            cpu_hours=sum(totals.cpu_hours.values()),
            cost=cost,
            currency=currency,
            missing_prices=sorted(totals.missing_prices),
            cost_of_failures=None if cost is None else totals.cost(FAILURES),
            cost_per_1000_steps=totals.cost_per_1000_steps,
            steps=round(totals.steps),
            goodput=totals.goodput(),
            cost_by_bucket=None if cost is None else _complete(totals.costs),
            gpu_hours_by_bucket=_complete(totals.gpu_hours),
            cpu_hours_by_bucket=_complete(totals.cpu_hours),
            largest_waste=None if waste is None else VerdictOut(**vars(waste)),
            **more,
        )


class AttemptTotalsOut(TotalsOut):
    """One attempt's part of a ledger."""

    attempt: int = Field(description="Its number, from 1.")
    created_at: Time = Field(description="When it got its nodes.")
    outcome: Outcome | None = Field(description="null unless it has reported its end or was lost.")


class LedgerOut(TotalsOut):
    """Where the time and money of one job went."""

    queued_seconds: float = Field(description="Time spent waiting for nodes. It costs nothing.")
    suspended_seconds: float = Field(description="Time spent suspended. It costs nothing.")
    ettr: float | None = Field(description="Effective training time ratio: like `goodput`, but the time in the queue counts too.")
    verdict: VerdictOut = Field(description="What limits the speed of the job's steps.")
    attempts: list[AttemptTotalsOut] = Field(description="Oldest first. They add up to the job.")

    @classmethod
    def of_job(cls, ledger: Ledger, currency: str | None) -> Self:
        waste = ledger.largest_waste
        figures = cls.of(
            ledger.totals,
            currency,
            queued_seconds=round(ledger.waits.queued_s, DIGITS),
            suspended_seconds=round(ledger.waits.suspended_s, DIGITS),
            ettr=ledger.totals.goodput(ledger.waits.queued_s),
            verdict=VerdictOut.model_validate(ledger.verdict, from_attributes=True),
            attempts=[
                AttemptTotalsOut.of(totals, currency, attempt=attempt.number, created_at=utc(attempt.created_at), outcome=attempt.outcome)
                for attempt, totals in ledger.attempts
            ],
        )
        return figures.model_copy(update={"largest_waste": waste and VerdictOut(**vars(waste))})


class UsageGroupOut(TotalsOut):
    """The usage of one job, day or label value."""

    key: str | None = Field(description="The job's id, the date in UTC, or the label's value. null for jobs without the label.")
    name: str | None = Field(description="The job's name. null unless grouped by job.")


class UsageReportOut(BaseModel):
    """One page of groups, and the sum of all pages."""

    items: list[UsageGroupOut] = Field(description="Days in order. Other groups with the most expensive first.")
    next_cursor: str | None = Field(description="Pass this as `cursor` to get the next page. null on the last page.")
    total: TotalsOut = Field(description="The sum of all groups, including those on other pages.")


def _complete(amounts: Buckets) -> dict[str, float]:
    return {str(bucket): amounts.get(bucket, 0.0) for bucket in Bucket}
