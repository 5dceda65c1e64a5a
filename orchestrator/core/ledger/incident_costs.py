"""Divides what a job lost to failures among its incidents. PURE.

Invariant: the incidents add up to the ledger's figure. The one exception is a replacement node that
has not taken over: it has no incident.

An incident is one failure and its recovery. The ledger stores a job's time as periods of at most an
hour, with the seconds of each bucket, such as recovery or repeated steps.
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
    """Return the time and the cost that each incident has caused, in the order of ``incidents``.

    ``periods``: single ones from ``split_entry``, each with its rate. ``incidents``: all of the
    job, oldest first.
    """
    outages = _OutageTimeline(incidents)
    parts_by_incident: dict[tuple[int, int, int], list[tuple[LedgerEntry, HourlyRate]]] = {
        incident.key: [] for incident in incidents
    }
    for period, rate in periods:
        lost_seconds = {
            bucket: seconds for bucket, seconds in period.buckets.items() if bucket in FAILURES
        }
        if not lost_seconds or not outages.incidents:
            continue
        # A period with ``booked_as`` is about nodes that do not train, here a replacement that
        # warms up. Any other is about the nodes that train.
        weights = (
            outages.weigh_replacement(period)
            if period.booked_as
            else outages.weigh_lost_time(period)
        )
        total_weight = sum(weights.values())
        for index, weight in weights.items():
            part = replace(
                period, buckets=scale_buckets(lost_seconds, weight / total_weight), steps=0
            )
            parts_by_incident[outages.incidents[index].key].append((part, rate))
    return [sum_entries(parts_by_incident[incident.key]) for incident in incidents]


def earliest_cost_at(incidents: Sequence[Incident], first: int) -> float | None:
    """Return the Unix time before which no period counts toward ``incidents[first:]``.

    So the caller need not load earlier periods. None means that any period may count: no earlier
    incident bounds the time, or the job has lost steps for good, whose time may lie anywhere.
    """
    earlier = [incident.at for incident in incidents[:first] if _stops_training(incident)]
    if not earlier or _has_unsaved_steps(incidents[-1]):
        return None
    return earlier[-1] - WARM_UP_S - HOUR  # no period is longer than an hour


def _stops_training(incident: Incident) -> bool:
    """Return whether an incident has interrupted the training, and so can have a cost.

    In 0.3, one with a number restarted a single serving rank. The others trained on unless it hung.
    """
    return not incident.number or incident.cause == FailureCause.HANG


def _has_unsaved_steps(incident: Incident) -> bool:
    """Return whether an incident has lost steps for good, because the job has not recovered."""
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
        next_starts = [*self._starts, math.inf][1:]
        self._ends = [
            min(incident.recovered_at or next_start, next_start)
            for incident, next_start in zip(self.incidents, next_starts, strict=True)
        ]

    def weigh_replacement(self, period: LedgerEntry) -> dict[int, float]:
        """Return each incident's weight in the period's time on replacement nodes.

        A replacement warms up before or during the incident in which the job leaves the faulty
        node.
        """
        end = period.start + sum(period.buckets.values())
        # A restart in place uses no replacement. So the first other incident, in this period or up
        # to WARM_UP_S after it, gets all of the time.
        for index in self._find_between(period.start, end + WARM_UP_S):
            if self.incidents[index].action is not FollowUp.RESTART:
                return {index: 1.0}
        # The replacement was not needed, because the lost node came back. The period's incidents,
        # if any, share the time equally.
        return dict.fromkeys(self._find_between(period.start, end), 1.0)

    def weigh_lost_time(self, period: LedgerEntry) -> dict[int, float]:
        """Return each incident's weight in the period's lost time.

        A period records how much time was lost, but not when. So each outage is weighted by its
        overlap with the period. If none overlaps, the nearest outage gets all.
        """
        start = period.start
        end = start + sum(period.buckets.values())
        overlapping = self._find_between(start, end)
        seconds = {
            index: overlap_s(start, end, self._starts[index], self._ends[index])
            for index in overlapping
        }
        last_index = len(self.incidents) - 1
        # If the job has not recovered from its last incident, its unsaved steps are lost for good.
        # The ledger has booked them as repeated steps in the periods in which they were trained.
        # That time lies before the outage, so add it to the last incident here.
        if _has_unsaved_steps(self.incidents[last_index]):
            lost_s = sum(period.buckets.get(bucket, 0.0) for bucket in FAILURES)
            unexplained_s = max(0.0, lost_s - sum(seconds.values()))
            written_off_s = min(period.buckets.get(Bucket.REPEATED_STEPS, 0.0), unexplained_s)
            seconds[last_index] = seconds.get(last_index, 0.0) + written_off_s
        if any(seconds.values()):
            return seconds

        def measure_gap_s(index: int) -> float:
            return max(self._starts[index] - end, start - self._ends[index])

        # No outage has time in this period, so take the nearer of those before and after it.
        previous_index = max(overlapping.start - 1, 0)
        next_index = min(overlapping.start, last_index)
        return {min(previous_index, next_index, key=measure_gap_s): 1.0}

    def _find_between(self, start: float, end: float) -> range:
        """Return the indexes of the outages that overlap or touch this span of Unix time."""
        return range(bisect_left(self._ends, start), bisect_right(self._starts, end))
