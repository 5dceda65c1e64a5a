"""Compares the ledger in the database with what really happened, on the simulation's own clock."""

from __future__ import annotations

from collections.abc import Callable

from keepstep.protocol.reasons import Reason
from orchestrator.adapters.db.repositories.ledger import SqlLedger
from orchestrator.core.actions import JobUpdate
from orchestrator.core.ledger.booking import BILLED_STATES, SHORTFALL_S, UNWATCHED_START_S
from orchestrator.core.ledger.totals import LedgerQuery
from orchestrator.core.model.entities import Attempt
from orchestrator.core.model.periods import BucketAmounts, add_buckets
from tests.simulation.checks import Violation
from tests.simulation.cluster import Key, SimCluster

TOLERANCE_S = 0.1


class Audit:
    def __init__(self, ledger: SqlLedger, cluster: SimCluster, skewed: Callable[[], bool]) -> None:
        self._ledger, self._cluster, self._skewed = ledger, cluster, skewed
        self._placed_at: dict[Key, float] = {}
        self._wrong_clock: set[Key] = set()  # a server had one before the first timesheet came
        self._reported: dict[Key, float] = {}  # age of the group in the newest timesheet
        self._sheets: dict[Key, dict[float, float]] = {}  # seconds in the newest timesheet of each ``opened_at``
        self._final: dict[Key, BucketAmounts] = {}
        self.exact = 0  # attempts whose true time was known to TOLERANCE_S

    def saved(self, step: JobUpdate) -> None:
        if (attempt := step.attempt) is None or attempt.meter is None:
            return
        key = (attempt.job_id, attempt.number)
        self._placed_at.setdefault(key, self._cluster.clock.now())
        if key not in self._reported and self._skewed():
            self._wrong_clock.add(key)
        if (sheet := attempt.meter.sheet) is not None:
            self._reported[key] = sheet.age_s
            self._sheets.setdefault(key, {})[sheet.opened_at] = sum(sheet.settled.values()) + sheet.pending_s
        if attempt.meter.was_overruled and not self._has_ended_unseen(key):
            raise Violation(f"the server believes an honest group: {attempt.meter}")
        if step.lost_steps:
            self._write_off(attempt.job_id)
        for period in step.periods:
            if min(period.buckets.values(), default=0) < 0 or abs(sum(period.buckets.values()) - period.seconds) > 1e-3:
                raise Violation(f"buckets are never negative, and fill their period: {period}")
        if attempt.state not in BILLED_STATES and key not in self._final:
            self._final[key] = self._booked(key)
            held, (least, most) = sum(self._final[key].values()), self._truth(key, attempt)
            self.exact += least == most > 0
            if not least - TOLERANCE_S <= held <= most + TOLERANCE_S:
                raise Violation(f"buckets add up to the held time: {key} has {held} s, not {least} to {most} s: {attempt.meter}")

    def _has_ended_unseen(self, key: Key) -> bool:
        """A group that is silent after its end still holds its nodes, so the server may book more than its timesheet."""
        return any(group.over_at and self._cluster.clock.now() - group.over_at > SHORTFALL_S for group in self._cluster.made[key])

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
        """Return the least and the most seconds that are right. They are equal if the group reported its end and no clock was wrong."""
        placed_at, now = self._placed_at[key], self._cluster.clock.now()
        groups = self._cluster.made.get(key, [])
        slack = UNWATCHED_START_S if key in self._wrong_clock else 0.0
        if len(groups) != 1 or key not in self._reported:
            return 0.0, now - placed_at + slack
        (group,) = groups
        if group.report.timesheet.opened_at != group.made_at:  # a coordinator found no state, so unwatched gaps are free
            return sum(self._sheets[key].values()), now - placed_at + slack
        lead_in = group.made_at - placed_at
        least = 0.0 if slack else min(lead_in, UNWATCHED_START_S)
        has_reported_end = attempt.ended_at == group.report.ended_at and attempt.reason != Reason.GROUP_LOST
        if group.over_at is not None and has_reported_end and not attempt.meter.was_overruled:
            return least + (group.over_at - group.made_at), lead_in + slack + (group.over_at - group.made_at)
        return least + min(self._reported[key], (group.over_at or now) - group.made_at), now - placed_at + slack

    def _booked(self, key: Key) -> BucketAmounts:
        entries = self._ledger.entries(LedgerQuery("attempt", job_ids=[key[0]]), ())
        return add_buckets(*(entry.buckets for entry in entries if entry.key == key[1]))
