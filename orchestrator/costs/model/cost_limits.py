"""Decides when a cost limit gets its warning, and when it is reached. PURE.

Invariant: a limit stays reached until someone sets it again, or its month ends. So jobs that stop
just below it do not start again.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import UTC, datetime

WARN_AT = 0.8  # of the limit


@dataclass(frozen=True)
class CostLimit:
    """The spending limit of a job or project.

    ``amount``: in the server's currency. ``month``: the start of the month that the flags are
    about; None for a job's limit.
    """

    amount: float
    month: float | None = None
    warned: bool = False
    reached: bool = False
    unpriced: bool = False  # KeepStep has said that a price is missing

    def __post_init__(self) -> None:
        object.__setattr__(self, "amount", float(self.amount))  # the store compares limits as text

    def in_month(self, now: float) -> CostLimit:
        """Return a monthly limit as it stands at ``now`` (Unix seconds). Months are in UTC."""
        month = (
            datetime.fromtimestamp(now, UTC)
            .replace(day=1, hour=0, minute=0, second=0, microsecond=0)
            .timestamp()
        )
        if self.month == month:
            return self
        return CostLimit(self.amount, month)  # a new month clears the flags


@dataclass(frozen=True)
class CurrentSpending:
    """What the owner of a cost limit has spent and is spending.

    ``stopping``: what the running jobs will spend until they have paused. ``missing``: prices that
    their nodes lack.
    """

    spent: float
    hourly: float = 0.0
    stopping: float = 0.0
    missing: frozenset[str] = frozenset()


def evaluate_limit(limit: CostLimit, spending: CurrentSpending) -> CostLimit:
    """Return the limit with the flags that this spending sets. A flag that is set stays set."""
    # Jobs cost money until they have paused, so count that amount (``stopping``) in advance.
    spent_when_paused = spending.spent + spending.stopping
    return replace(
        limit,
        warned=limit.warned or spent_when_paused >= WARN_AT * limit.amount,
        reached=limit.reached or spent_when_paused >= limit.amount,
        unpriced=limit.unpriced or bool(spending.missing),
    )
