"""Answers about ledgers and usage."""

from __future__ import annotations

from api.http.timestamps import format_utc
from keepstep import schemas
from orchestrator.costs.model.periods import BucketAmounts
from orchestrator.costs.rules.totals import FAILURES, OVERHEAD, LedgerTotals, WasteFinding
from orchestrator.costs.service.costs import JobLedger, UsageSubtotal
from orchestrator.jobs.model.entities import Attempt
from orchestrator.jobs.rules.insights.bottleneck import BottleneckVerdict
from workers.contract.timesheet import Bucket

DIGITS = 4  # of seconds


def serialize_totals(totals: LedgerTotals, currency: str | None) -> schemas.Totals:
    """Return a ledger's totals for the API.

    A bucket is one use of the nodes' time, such as repeating lost steps. Buckets without time are
    listed too. Without a ``currency``, the total cost and its breakdowns are None.
    """
    buckets = {
        name: round(seconds, DIGITS)
        for name, seconds in _fill_missing_buckets(totals.seconds).items()
    }
    cost = totals.cost() if currency else None
    waste = totals.largest_waste
    return schemas.Totals(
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
        basis=totals.basis,
        goodput=totals.goodput(),
        failure_share=totals.share(FAILURES),
        overhead_share=totals.share(OVERHEAD),
        share_by_bucket={str(bucket): totals.share([bucket]) for bucket in Bucket},
        cost_by_bucket=None if cost is None else _fill_missing_buckets(totals.costs),
        gpu_hours_by_bucket=_fill_missing_buckets(totals.gpu_hours),
        cpu_hours_by_bucket=_fill_missing_buckets(totals.cpu_hours),
        largest_waste=None if waste is None else _serialize_verdict(waste),
    )


def serialize_ledger(ledger: JobLedger, currency: str | None) -> schemas.Ledger:
    waste = ledger.largest_waste
    return {
        **serialize_totals(ledger.totals, currency),
        # This replaces the entry from ``serialize_totals``, which knows only the sums.
        "largest_waste": None if waste is None else _serialize_verdict(waste),
        "queued_seconds": round(ledger.waits.queued_s, DIGITS),
        "suspended_seconds": round(ledger.waits.suspended_s, DIGITS),
        "verdict": _serialize_verdict(ledger.verdict),
        "attempts": [
            _serialize_attempt(attempt, serialize_totals(totals, currency))
            for attempt, totals in ledger.attempts
        ],
    }


def serialize_usage_group(group: UsageSubtotal, currency: str | None) -> schemas.UsageGroup:
    return {**serialize_totals(group.totals, currency), "key": group.key, "name": group.name}


def _serialize_attempt(attempt: Attempt, totals: schemas.Totals) -> schemas.AttemptTotals:
    outcome = attempt.outcome
    return {
        **totals,
        "attempt": attempt.number,
        "created_at": format_utc(attempt.created_at),
        "outcome": outcome.value if outcome else None,
    }


def _serialize_verdict(finding: WasteFinding | BottleneckVerdict) -> schemas.Verdict:
    return schemas.Verdict(kind=finding.kind, message=finding.message, next_step=finding.next_step)


def _fill_missing_buckets(amounts: BucketAmounts) -> dict[str, float]:
    return {str(bucket): amounts.get(bucket, 0.0) for bucket in Bucket}
