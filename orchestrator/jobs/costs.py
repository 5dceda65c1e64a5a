"""Answers what jobs cost. Prices are applied when reading, so a corrected price also corrects the past."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import lru_cache, partial

from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.access import Permission
from orchestrator.core.bottleneck import Bottleneck, BottleneckKind, find_bottleneck
from orchestrator.core.ledger.booking import waits_until
from orchestrator.core.ledger.periods import HOUR, Waits, overlap
from orchestrator.core.ledger.prices import Price, Rate, rate
from orchestrator.core.ledger.totals import Entry, Selection, Totals, Waste, total
from orchestrator.core.model import Attempt, Job
from orchestrator.ports import Clock
from orchestrator.principal import OnBehalf, Principal
from workers.contract.messages import Incident
from workers.contract.timesheet import Bucket

SLOW_S = 0.1  # a sum over all jobs that takes longer is reused
REUSE_S = 300.0
# The kind of waste that each bottleneck causes.
WASTE_OF = {
    BottleneckKind.DATA: "data_wait",
    BottleneckKind.COMMUNICATION: "communication",
    BottleneckKind.SLOW_RANK: "communication",
    BottleneckKind.CHECKPOINT: "checkpoint",
}
Priced = list[tuple[Entry, Rate]]


@dataclass(frozen=True)
class Ledger:
    totals: Totals
    attempts: list[tuple[Attempt, Totals]]  # without their nodes and ranks
    waits: Waits
    verdict: Bottleneck
    newest: Attempt | None

    @property
    def explained(self) -> bool:
        """Whether the verdict on the steps' speed is about the largest waste, or no waste is notable."""
        waste = self.totals.largest_waste
        return waste is None or waste.kind == WASTE_OF.get(self.verdict.kind)

    @property
    def largest_waste(self) -> Waste | None:
        """The largest waste. If the verdict explains it, it has the verdict's more specific advice."""
        waste = self.totals.largest_waste
        return replace(waste, next_step=self.verdict.next_step) if waste is not None and self.explained else waste


@dataclass(frozen=True)
class UsageGroup:
    """``key``: a job id, a date or a label's value; None for jobs without the label. ``name``: only for jobs."""

    key: str | None
    name: str | None
    totals: Totals


class Costs(OnBehalf):
    """Every method raises Unavailable if the database does not respond."""

    def __init__(self, store: SqlStore, clock: Clock, prices: Sequence[Price] = (), currency: str = "USD") -> None:
        self._store, self._clock = store, clock
        self.currency = currency if prices else None
        self._changes = sorted({price.valid_from.timestamp() for price in prices})
        self._rate = lru_cache(maxsize=1000)(partial(rate, prices))
        self._overall: dict[Principal, tuple[float, Totals]] = {}  # with the time until which it is reused

    def ledger(self, job: Job) -> Ledger:
        priced = self._priced(Selection("attempt", job_ids=[job.id]))
        attempts, groups = self._store.attempts(job.id, brief=True), _grouped(priced)
        newest = self._store.attempt(job.id, attempts[-1].number) if attempts else None
        waits = waits_until(job, newest, self._clock.now())
        trained = newest
        if newest is not None and not any(rank.recent_times for rank in newest.ranks):
            trained = self._store.last_timed_attempt(job.id) or newest
        return Ledger(total(priced), [(a, total(groups[a.number])) for a in attempts], waits, find_bottleneck(trained, job.spec), newest)

    def of_jobs(self, job_ids: Collection[str]) -> dict[str, Totals]:
        """Return the totals of several jobs with one query."""
        groups = _grouped(self._priced(Selection("job", job_ids=job_ids)))
        return {job_id: total(groups[job_id]) for job_id in job_ids}

    def of_incidents(self, job_id: str, incidents: Sequence[Incident]) -> list[Totals]:
        """Return what the job held from each failure until its next new step, or until the next failure. ``incidents``: oldest first."""
        since = min((incident.at for incident in incidents), default=0.0) - HOUR  # no period is longer than an hour
        periods = sorted(self._priced(Selection("period", since, job_ids=[job_id])), key=lambda pair: pair[0].start)
        starts = [entry.start for entry, _ in periods]
        found, following = [], float("inf")
        for incident in reversed(incidents):
            end, following = min(incident.recovered_at or following, following), incident.at
            near = periods[bisect_right(starts, incident.at - HOUR) : bisect_right(starts, end)]
            parts = ((e, r, overlap(e.start, e.start + sum(e.buckets.values()), incident.at, end)) for e, r in near)
            found.append(total((replace(e, buckets={Bucket.RECOVERY: seconds}, steps=0), r) for e, r, seconds in parts if seconds))
        return found[::-1]

    def of_incident(self, incident: Incident) -> Totals:
        following = [other for other in self._store.brief_incidents(incident.job_id) if other.at > incident.at]
        return self.of_incidents(incident.job_id, [incident, *following[:1]])[0]

    def usage(self, group_by: str, since: float | None = None, until: float | None = None) -> tuple[list[UsageGroup], Totals]:
        """Return the groups and their sum, including deleted jobs. Days come in order, other groups with the most expensive first."""
        priced = self._priced(Selection(group_by, since, until))
        groups = [
            UsageGroup(_key_text(key), members[0][0].name if group_by == "job" else None, total(members))
            for key, members in _grouped(priced).items()
        ]
        groups.sort(key=lambda group: group.key or "")
        if group_by != "day":
            groups.sort(key=lambda g: [-sum(amounts.values()) for amounts in (g.totals.costs, g.totals.gpu_hours, g.totals.cpu_hours)])
        return groups, total(priced)

    def overall(self) -> Totals:
        """Return the sum over all jobs ever. With a long history, it may be ``REUSE_S`` old."""
        began, (until, totals) = self._clock.now(), self._overall.get(self.principal, (0.0, Totals()))
        if began >= until:
            totals = total(self._priced(Selection()))
            self._overall[self.principal] = (began + REUSE_S if self._clock.now() - began > SLOW_S else 0.0, totals)
        return totals

    def _priced(self, selection: Selection) -> Priced:
        valid_since = [float("-inf"), *self._changes]
        entries = self._store.ledger.entries(replace(selection, projects=self.principal.reach(Permission.VIEW)), self._changes)
        return [(entry, self._rate(entry.shares, valid_since[bisect_right(self._changes, entry.start)])) for entry in entries]


def _grouped(priced: Priced) -> defaultdict[str | float | None, Priced]:
    groups: defaultdict[str | float | None, Priced] = defaultdict(list)
    for pair in priced:
        groups[pair[0].key].append(pair)
    return groups


def _key_text(key: str | float | None) -> str | None:
    return key if key is None or isinstance(key, str) else f"{datetime.fromtimestamp(key, UTC):%Y-%m-%d}"
