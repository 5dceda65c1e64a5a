"""The ledger in SQL: the periods in which jobs held nodes, including deleted jobs.

Bookings are saved together with a decision about their job.

A period is a part of one attempt, within one hour and on one set of nodes. Its ``shares`` describe
that hardware, and it has a column of seconds for each bucket (a use of time, such as training or
recovery).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import lru_cache

from pydantic import TypeAdapter
from pydantic_core import from_json
from sqlalchemy import (
    Connection,
    Double,
    Engine,
    case,
    func,
    null,
    select,
)

from orchestrator.costs.model.periods import (
    HOUR,
    BucketAmounts,
    HardwareShare,
    LedgerPeriod,
    write_off_steps,
)
from orchestrator.costs.rules.totals import LedgerEntry, LedgerQuery
from orchestrator.database.engine import read_transaction
from orchestrator.database.rows import encode_json, encode_row, escape_for_text_column
from orchestrator.database.statements import upsert
from orchestrator.database.tables import ATTEMPTS, INCIDENTS, PERIODS
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job
from orchestrator.nodes.model.records import DAY
from workers.contract.messages import FailureClass
from workers.contract.timesheet import TIMED_BUCKETS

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
