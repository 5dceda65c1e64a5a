"""Answers about where time and money went."""

from __future__ import annotations

from typing import TypedDict

from keepstep.client.answers.jobs import Outcome


class Verdict(TypedDict):
    """A finding, and what to do about it."""

    kind: str
    message: str
    next_step: str


class Totals(TypedDict):
    """Where time and money went."""

    held_seconds: float
    buckets: dict[str, float]
    gpu_hours: float
    cpu_hours: float
    cost: float | None
    currency: str | None
    missing_prices: list[str]
    cost_of_failures: float | None
    cost_per_1000_steps: float | None
    steps: int
    goodput: float | None
    cost_by_bucket: dict[str, float] | None
    gpu_hours_by_bucket: dict[str, float]
    cpu_hours_by_bucket: dict[str, float]
    largest_waste: Verdict | None


class AttemptTotals(Totals):
    """One attempt's part of a ledger."""

    attempt: int
    created_at: str
    outcome: Outcome | None


class Ledger(Totals):
    """Where the time and money of one job went."""

    queued_seconds: float
    suspended_seconds: float
    ettr: float | None
    verdict: Verdict
    attempts: list[AttemptTotals]


class UsageGroup(Totals):
    """The usage of one job, day or label value."""

    key: str | None
    name: str | None


class UsageReport(TypedDict):
    """Groups, and the sum of all of them."""

    items: list[UsageGroup]
    next_cursor: str | None
    total: Totals
