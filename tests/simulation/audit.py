"""Compares the ledger in the database with what really happened, on the simulation's own clock."""

import math
from collections.abc import Callable

from orchestrator.costs.model import BucketAmounts, add_buckets
from orchestrator.costs.rules.booking import BILLED_STATES
from orchestrator.costs.rules.totals import LedgerQuery
from orchestrator.costs.store import SqlLedger
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt
from tests.simulation.checks import Violation
from tests.simulation.cluster import Key, SimCluster

TOLERANCE_S = 0.1


class Audit:
    def __init__(self, ledger: SqlLedger, cluster: SimCluster, skewed: Callable[[], bool]) -> None:
        self._ledger, self._cluster, self._skewed = ledger, cluster, skewed
        self._placed_at: dict[Key, float] = {}
        self._wrong_clock: set[Key] = set()  # a server had one while it billed them
        self._final: dict[Key, BucketAmounts] = {}

    def saved(self, step: JobUpdate) -> None:
        if (attempt := step.attempt) is None or attempt.meter is None:
            return
        key = (attempt.job_id, attempt.number)
        self._placed_at.setdefault(key, self._cluster.clock.now())
        if self._skewed():
            self._wrong_clock.add(key)
        if step.lost_steps:
            self._write_off(attempt.job_id)
        for period in step.periods:
            if min(period.buckets.values(), default=0) < 0 or abs(sum(period.buckets.values()) - period.seconds) > 1e-3:
                raise Violation(f"buckets are never negative, and fill their period: {period}")
        if attempt.state not in BILLED_STATES and key not in self._final:
            self._final[key] = self._booked(key)
            held, (least, most) = sum(self._final[key].values()), self._truth(key, attempt)
            if not least - TOLERANCE_S <= held <= most + TOLERANCE_S:
                raise Violation(f"buckets add up to the held time: {key} has {held} s, not {least} to {most} s: {attempt.meter}")

    def _write_off(self, job_id: str) -> None:
        for key in (key for key in self._final if key[0] == job_id):
            before, self._final[key] = self._final[key], self._booked(key)
            if abs(sum(before.values()) - sum(self._final[key].values())) > 1e-3:
                raise Violation(f"a write-off only moves time: {key} had {before}, and has {self._final[key]}")

    def finish(self) -> None:
        for key, buckets in self._final.items():
            if self._booked(key) != buckets:
                raise Violation(f"a ledger stops at the end: {key} had {buckets}, and has {self._booked(key)}")

    def _truth(self, key: Key, attempt: Attempt) -> tuple[float, float]:
        """Return the least and the most seconds that are right."""
        if key in self._wrong_clock:
            return 0.0, math.inf
        placed_at, now = self._placed_at[key], self._cluster.clock.now()
        if len(self._cluster.made.get(key, [])) != 1 or attempt.meter.sheet is None:
            return 0.0, now - placed_at
        return attempt.meter.sheet.total_s, now - placed_at

    def _booked(self, key: Key) -> BucketAmounts:
        entries = self._ledger.entries(LedgerQuery("attempt", job_ids=[key[0]]), ())
        return add_buckets(*(entry.buckets for entry in entries if entry.key == key[1]))
