"""The ledger, the cluster's GPU seconds by hour, and cost limits in SQL.

The ledger has the periods in which jobs held nodes, including deleted jobs. Bookings are saved
together with a decision about their job.

A period is a part of one attempt, within one hour and on one set of nodes. Its ``shares`` describe
that hardware, and it has a column of seconds for each bucket (a use of time, such as training or
recovery).
"""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import from_json
from sqlalchemy import (
    Connection,
    Double,
    Engine,
    case,
    func,
    insert,
    null,
    select,
    update,
)

from orchestrator.accounts.model import Project
from orchestrator.costs.model import (
    HOUR,
    BucketAmounts,
    CostLimit,
    HardwareShare,
    LedgerPeriod,
    write_off_steps,
)
from orchestrator.costs.rules.booking import GpuSeconds, LabelPairs
from orchestrator.costs.rules.totals import LedgerEntry, LedgerQuery
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.leases import guard_lease
from orchestrator.database.rows import encode_json, encode_row, escape_for_text_column
from orchestrator.database.statements import insert_events, upsert
from orchestrator.database.tables import ATTEMPTS, CAPACITY, INCIDENTS, JOBS, PERIODS, PROJECTS
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.nodes.model.records import DAY
from orchestrator.notifications.rules import Notification
from orchestrator.notifications.store import add_notifications
from workers.contract.messages import TIMED_BUCKETS, FailureClass

TINY_STEPS = 1e-6  # above the rounding error of steps that are spread over periods
_SHARES = TypeAdapter(tuple[HardwareShare, ...])
_GROUP_KEYS = {
    "job": PERIODS.c.job_id,
    "attempt": PERIODS.c.attempt,
    "day": PERIODS.c.day,
    "project": PERIODS.c.project,
    "user": PERIODS.c.user,
    "label": PERIODS.c.labels,
}
_CLUSTER_FAILURE_CLASSES = (FailureClass.INFRASTRUCTURE.value, FailureClass.UNKNOWN.value)
_SUMS = [func.sum(PERIODS.c[name]) for name in ("steps", *map(str, TIMED_BUCKETS))]


class SqlLedger:
    """Reads the periods in which jobs held nodes. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def entries(
        self, selection: LedgerQuery, price_changes: Collection[float]
    ) -> list[LedgerEntry]:
        """Sum up the selected periods, by their group and their hardware.

        Each sum gets one price, so sums are also split at ``price_changes`` (Unix seconds).
        """
        kind, _, label = (selection.group_by or "").partition(":")
        group_key = _GROUP_KEYS.get(kind)
        # Each sum covers many periods, so ``min`` picks one name and the earliest start for it.
        query = select(
            null() if group_key is None else group_key,
            func.min(PERIODS.c.name),
            func.min(PERIODS.c.start),
            PERIODS.c.shares,
            *_SUMS,
        )
        if group_key is not None:
            query = query.group_by(group_key)
        query = query.group_by(PERIODS.c.shares)
        if price_changes:
            # Number the spans between the price changes, and group by that number too.
            changes = enumerate(sorted(price_changes))
            query = query.group_by(
                case(*((PERIODS.c.start < at, number) for number, at in changes))
            )
        if selection.since is not None:
            query = query.where(PERIODS.c.start >= selection.since)
        if selection.until is not None:
            query = query.where(PERIODS.c.start < selection.until)
        if selection.projects is not None:
            query = query.where(PERIODS.c.project.in_(selection.projects))
        if selection.job_ids is not None:
            query = query.where(PERIODS.c.job_id.in_(selection.job_ids))
        with read_transaction(self._engine) as connection:
            rows = connection.execute(query).all()
        entries = []
        for group, name, start, shares, steps, *bucket_sums in rows:
            pairs = zip(TIMED_BUCKETS, bucket_sums, strict=True)
            buckets: BucketAmounts = {bucket: seconds for bucket, seconds in pairs if seconds}
            key = from_json(group).get(label) if label else group
            entries.append(LedgerEntry(key, name, start, _parse_shares(shares), buckets, steps))
        return entries

    def failures(self, since: float, now: float) -> tuple[int, float]:
        """Return the number of the cluster's failures since a Unix time, and its node hours.

        Failures that a script or a drill has caused do not count.
        """
        is_recent = ATTEMPTS.c.created_at >= since
        nodes = ATTEMPTS.c.nodes
        # Count the nodes without parsing the JSON. Each has one "index" key, so shortening that
        # key by one character shortens the text by the number of nodes.
        node_count = (
            func.length(nodes) - func.length(func.replace(nodes, '"index"', '"inde"'))
        ).cast(Double)
        node_seconds = select(
            func.sum((func.coalesce(ATTEMPTS.c.ended_at, now) - ATTEMPTS.c.created_at) * node_count)
        ).where(is_recent)
        of_attempt = (ATTEMPTS.c.job_id == INCIDENTS.c.job_id) & (
            ATTEMPTS.c.number == INCIDENTS.c.attempt
        )
        failure_count = (
            select(func.count())
            .join_from(INCIDENTS, ATTEMPTS, of_attempt)
            .where(is_recent, INCIDENTS.c.drill.is_(None))
        )
        with read_transaction(self._engine) as connection:
            failures = connection.execute(
                failure_count.where(INCIDENTS.c.kind.in_(_CLUSTER_FAILURE_CLASSES))
            ).scalar_one()
            return failures, max(0.0, connection.execute(node_seconds).scalar() or 0.0) / HOUR


def save_bookings(connection: Connection, update: JobUpdate) -> None:
    """Save what a decision about a job adds to the ledger."""
    if update.attempt is None:
        return
    _save_periods(connection, update.job, update.attempt.number, update.periods)
    # The job has failed without saving its last steps, so their time was wasted.
    if update.lost_steps:
        _write_off(connection, update.job, update.lost_steps)


def _write_off(connection: Connection, job: Job, steps: float) -> None:
    """Book the time of the job's newest ``steps`` as lost.

    The steps may reach back over several hours and attempts, so go through the periods from the
    newest one until all steps are covered.
    """
    newest_first = (
        select(PERIODS)
        .where(PERIODS.c.job_id == job.id)
        .order_by(PERIODS.c.attempt.desc(), PERIODS.c.number.desc())
    )
    for row in connection.execute(newest_first).mappings().all():
        buckets: BucketAmounts = {bucket: row[bucket.value] for bucket in TIMED_BUCKETS}
        period = LedgerPeriod(
            row["number"],
            row["start"],
            _parse_shares(row["shares"]),
            sum(buckets.values()),
            buckets,
            row["steps"],
        )
        _save_periods(connection, job, row["attempt"], [write_off_steps(period, steps)])
        steps = steps - period.steps
        if steps <= TINY_STEPS:
            return


def _save_periods(
    connection: Connection, job: Job, attempt: int, periods: Sequence[LedgerPeriod]
) -> None:
    """Insert or update the periods of an attempt, except for empty ones."""
    owner = {
        "job_id": job.id,
        "attempt": attempt,
        "name": escape_for_text_column(job.name),
        "project": job.project,
        "user": job.user or None,
        "labels": encode_json(job.spec.labels),
    }
    rows = [
        owner
        | encode_row(PERIODS, period)
        | {"day": period.start // DAY * DAY}
        | {str(bucket): period.buckets.get(bucket, 0.0) for bucket in TIMED_BUCKETS}
        for period in periods
        if period.seconds or period.steps
    ]
    upsert(connection, PERIODS, rows, ("job_id", "attempt", "number"))


@lru_cache(maxsize=1000)
def _parse_shares(shares: str) -> tuple[HardwareShare, ...]:
    return _SHARES.validate_json(shares)


_AMOUNTS = tuple(vars(GpuSeconds()))


class SqlCapacity:
    """Records the cluster's GPU seconds. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def sums(
        self, since: float, until: float, price_changes: Collection[float]
    ) -> list[tuple[float, LabelPairs, GpuSeconds]]:
        """Return the GPU seconds by day and node labels, oldest first, each with its first hour.

        Each sum gets one price, so a day is split at each of ``price_changes``. Times are Unix
        seconds.
        """
        start = CAPACITY.c.start
        # ``_AMOUNTS`` names the columns of seconds, in the order of the fields of GpuSeconds.
        query = select(
            func.min(start), CAPACITY.c.labels, *(func.sum(CAPACITY.c[name]) for name in _AMOUNTS)
        )
        query = (
            query.where(start >= since, start < until)
            .group_by(CAPACITY.c.day, CAPACITY.c.labels)
            .order_by(func.min(start))
        )
        if price_changes:
            # Number the spans between the price changes, and group by that number too.
            spans = [(start < at, number) for number, at in enumerate(sorted(price_changes))]
            query = query.group_by(case(*spans))
        with read_transaction(self._engine) as connection:
            rows = connection.execute(query).all()
        return [
            (at, tuple(json.loads(labels).items()), GpuSeconds(*amounts))
            for at, labels, *amounts in rows
        ]

    def first_record(self) -> float | None:
        """Return the Unix time of the first hour with a record of capacity or of a job."""
        with read_transaction(self._engine) as connection:
            # ``PERIODS`` has the records of the jobs.
            starts = [
                connection.execute(select(func.min(table.c.start))).scalar()
                for table in (CAPACITY, PERIODS)
            ]
        return min((start // HOUR * HOUR for start in starts if start is not None), default=None)

    def add(self, at: float, by_labels: Mapping[LabelPairs, GpuSeconds]) -> None:
        """Add GPU seconds to the hour that contains the Unix time ``at``."""
        with write_transaction(self._engine) as connection:
            for labels, seconds in by_labels.items():
                key = {"start": at // HOUR * HOUR, "labels": json.dumps(dict(labels))}
                sums = {name: CAPACITY.c[name] + amount for name, amount in vars(seconds).items()}
                if not connection.execute(update(CAPACITY).filter_by(**key).values(sums)).rowcount:
                    row = key | vars(seconds) | {"day": at // DAY * DAY}
                    connection.execute(insert(CAPACITY), row)


_LIMIT = TypeAdapter[CostLimit | None](CostLimit | None)


class SqlCostLimits:
    """Stores the cost limits of jobs and projects. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def save[Owner: (Job, Project)](
        self,
        owner: Owner,
        limit: CostLimit,
        events: Sequence[JobEvent],
        notifications: Sequence[Notification],
        fence: int,
    ) -> Owner | None:
        """Save the cost limit of a job or project, with its events and notifications.

        Return the owner with its new limit. If the stored limit is no longer the one in ``owner``,
        save nothing and return None.

        ``fence`` is the fencing token of the leading server's lease.
        Raises LeaseLost if another server leads now.
        """
        changes: dict[str, Any] = {"cost_limit": limit}
        new_version = {}
        if isinstance(owner, Job):
            # The reconciler reads a job again only if its version rises.
            changes["version"] = owner.version + 1
            new_version["version"] = JOBS.c.version + 1
            table = JOBS
            is_owner = JOBS.c.id == owner.id
        else:
            table = PROJECTS
            is_owner = PROJECTS.c.name == owner.name
        changed = replace(owner, **changes)
        new_json = encode_row(table, changed, ["cost_limit"])["cost_limit"]
        stored_limit = select(table.c.cost_limit).where(is_owner).with_for_update()
        with write_transaction(self._engine) as connection:
            guard_lease(connection, fence)
            # A project has no version, so compare the limit itself.
            old_json = connection.scalar(stored_limit)
            if old_json is None or _LIMIT.validate_json(old_json) != owner.cost_limit:
                return None
            connection.execute(
                update(table).where(is_owner).values(cost_limit=new_json, **new_version)
            )
            if isinstance(owner, Job):  # projects have no events
                insert_events(connection, owner, events)
            add_notifications(connection, notifications)
        return changed
