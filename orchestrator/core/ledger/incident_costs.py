"""Divides what a job lost to failures among its incidents. PURE.

Invariant: the incidents add up to the ledger's figure. The one exception is a replacement node that
has not taken over: it has no incident.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import replace

from orchestrator.core.ledger.prices import HourlyRate
from orchestrator.core.ledger.totals import FAILURES, LedgerEntry, LedgerTotals, sum_entries
from orchestrator.core.model.periods import HOUR, overlap_s, scale_buckets
from workers.contract.messages import FollowUp, Incident
from workers.contract.timesheet import Bucket
from workers.policy.model.causes import FailureCause

WARM_UP_S = HOUR  # a replacement belongs to no incident that comes later than this


def divide_failures(
    periods: Iterable[tuple[LedgerEntry, HourlyRate]], incidents: Sequence[Incident]
) -> list[LedgerTotals]:
    """Return the totals of each incident.

    ``periods``: single ones, from ``split_entry``. ``incidents``: all of the job, oldest first.
    """
    outages = _OutageTimeline(incidents)
    parts: dict[tuple[int, int, int], list[tuple[LedgerEntry, HourlyRate]]] = {
        incident.key: [] for incident in incidents
    }
    for period, rate in periods:
        lost = {bucket: seconds for bucket, seconds in period.buckets.items() if bucket in FAILURES}
        if not lost or not outages.incidents:
            continue
        weights = (
            outages.weigh_replacement(period)
            if period.booked_as
            else outages.weigh_lost_time(period)
        )
        whole = sum(weights.values())
        for index, weight in weights.items():
            part = replace(period, buckets=scale_buckets(lost, weight / whole), steps=0)
            parts[outages.incidents[index].key].append((part, rate))
    return [sum_entries(parts[incident.key]) for incident in incidents]


def earliest_cost_at(incidents: Sequence[Incident], first: int) -> float | None:
    """Return the Unix time before which no period counts toward ``incidents[first:]``; None if any
    may.
    """
    earlier = [incident.at for incident in incidents[:first] if _stops_training(incident)]
    if not earlier or _has_unsaved_steps(incidents[-1]):
        return None
    return earlier[-1] - WARM_UP_S - HOUR  # no period is longer than an hour


def _stops_training(incident: Incident) -> bool:
    """The other ranks train on while a dead serving rank restarts alone."""
    return not incident.number or incident.cause == FailureCause.HANG


def _has_unsaved_steps(incident: Incident) -> bool:
    return incident.recovered_at is None and bool(incident.lost_steps)


class _OutageTimeline:
    """Weighs each incident's share of a ledger period.

    Each outage lasts from a failure until the next new step, or until the next failure.

    Weights are by index in ``incidents``.
    """

    def __init__(self, incidents: Sequence[Incident]) -> None:
        self.incidents = sorted(
            filter(_stops_training, incidents), key=lambda incident: incident.at
        )
        self._starts = [incident.at for incident in self.incidents]
        following = [*self._starts, math.inf][1:]
        self._ends = [
            min(incident.recovered_at or at, at)
            for incident, at in zip(self.incidents, following, strict=True)
        ]

    def weigh_replacement(self, period: LedgerEntry) -> dict[int, float]:
        """Return each incident's weight in the period's time on replacement nodes.

        A replacement warms up before or during the incident in which the job leaves the faulty
        node.
        """
        end = period.start + sum(period.buckets.values())
        for index in self._find_between(period.start, end + WARM_UP_S):
            if self.incidents[index].action is not FollowUp.RESTART:
                return {index: 1.0}
        return dict.fromkeys(self._find_between(period.start, end), 1.0)  # the lost node came back

    def weigh_lost_time(self, period: LedgerEntry) -> dict[int, float]:
        """Return each incident's weight in the period's lost time.

        A period keeps only sums, so its outages share them by their length.

        Without one, the nearest gets all.
        """
        start = period.start
        end = start + sum(period.buckets.values())
        within = self._find_between(start, end)
        seconds = {
            index: overlap_s(start, end, self._starts[index], self._ends[index]) for index in within
        }
        last = len(self.incidents) - 1
        # They were written off in the periods that made them.
        if _has_unsaved_steps(self.incidents[last]):
            unexplained_s = sum(period.buckets.get(bucket, 0.0) for bucket in FAILURES) - sum(
                seconds.values()
            )
            written_off_s = min(
                period.buckets.get(Bucket.REPEATED_STEPS, 0.0), max(0.0, unexplained_s)
            )
            seconds[last] = seconds.get(last, 0.0) + written_off_s
        if any(seconds.values()):
            return seconds
        neighbors = (max(within.start - 1, 0), min(within.start, last))
        nearest = min(
            neighbors, key=lambda index: max(self._starts[index] - end, start - self._ends[index])
        )
        return {nearest: 1.0}

    def _find_between(self, start: float, end: float) -> range:
        return range(bisect_left(self._ends, start), bisect_right(self._starts, end))
