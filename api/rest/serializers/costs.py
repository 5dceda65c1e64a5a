"""Answers about ledgers and usage."""

from __future__ import annotations

from api.http.timestamps import utc
from keepstep import schemas
from orchestrator.core.insights.bottleneck import Bottleneck
from orchestrator.core.ledger.idle_gpus import Idle, IdleReport
from orchestrator.core.ledger.totals import FAILURES, Totals, Waste
from orchestrator.core.model.entities import Attempt
from orchestrator.core.model.periods import Buckets
from orchestrator.services.jobs.results.costs import Ledger, UsageGroup
from workers.contract.timesheet import Bucket

DIGITS = 4  # of seconds


def totals_answer(totals: Totals, currency: str | None) -> schemas.Totals:
    buckets = {name: round(seconds, DIGITS) for name, seconds in _complete(totals.seconds).items()}
    cost, waste = totals.cost() if currency else None, totals.largest_waste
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
        goodput=totals.goodput(),
        cost_by_bucket=None if cost is None else _complete(totals.costs),
        gpu_hours_by_bucket=_complete(totals.gpu_hours),
        cpu_hours_by_bucket=_complete(totals.cpu_hours),
        largest_waste=None if waste is None else _verdict(waste),
    )


def ledger_answer(ledger: Ledger, currency: str | None) -> schemas.Ledger:
    waste = ledger.largest_waste
    return {
        **totals_answer(ledger.totals, currency),
        "largest_waste": None if waste is None else _verdict(waste),
        "queued_seconds": round(ledger.waits.queued_s, DIGITS),
        "suspended_seconds": round(ledger.waits.suspended_s, DIGITS),
        "ettr": _goodput_with_queue(ledger),
        "verdict": _verdict(ledger.verdict),
        "attempts": [_attempt(attempt, totals_answer(totals, currency)) for attempt, totals in ledger.attempts],
    }


def group_answer(group: UsageGroup, currency: str | None) -> schemas.UsageGroup:
    return {**totals_answer(group.totals, currency), "key": group.key, "name": group.name}


def idle_answer(report: IdleReport) -> schemas.IdleReport:
    days: list[schemas.IdleDay] = [{**_idle(idle), "day": day} for day, idle in report.days.items()]
    return {**_idle(report.total), "unknown_seconds": round(report.unknown_s, DIGITS), "days": days}


def _goodput_with_queue(ledger: Ledger) -> float | None:
    goodput = ledger.totals.goodput()
    held_s = ledger.totals.held_s
    return goodput and goodput * held_s / (held_s + ledger.waits.queued_s)


def _idle(idle: Idle) -> schemas.Idle:
    return schemas.Idle(
        gpu_hours=idle.gpu_hours,
        cordoned_gpu_hours=idle.cordoned_gpu_hours,
        capacity_gpu_hours=idle.capacity_gpu_hours,
        share=idle.share,
        cost=idle.cost,
        missing_prices=sorted(idle.missing_prices),
        recorded_seconds=round(idle.watched_s, DIGITS),
    )


def _attempt(attempt: Attempt, totals: schemas.Totals) -> schemas.AttemptTotals:
    outcome = attempt.outcome
    return {**totals, "attempt": attempt.number, "created_at": utc(attempt.created_at), "outcome": outcome.value if outcome else None}


def _verdict(finding: Waste | Bottleneck) -> schemas.Verdict:
    return schemas.Verdict(kind=finding.kind, message=finding.message, next_step=finding.next_step)


def _complete(amounts: Buckets) -> dict[str, float]:
    return {str(bucket): amounts.get(bucket, 0.0) for bucket in Bucket}
