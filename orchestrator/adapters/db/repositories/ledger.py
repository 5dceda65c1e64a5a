"""The periods in which jobs held nodes, including deleted jobs, and the bookings that are saved
with a job's step.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import Any

from pydantic import TypeAdapter
from sqlalchemy import (
    Connection,
    Double,
    Engine,
    case,
    delete,
    func,
    insert,
    literal,
    literal_column,
    null,
    select,
    union_all,
)

from orchestrator.adapters.db.engine import read_transaction
from orchestrator.adapters.db.results import decode_readable_rows, select_without
from orchestrator.adapters.db.rows import encode_row, escape_column
from orchestrator.adapters.db.statements import upsert
from orchestrator.adapters.db.tables import ATTEMPTS, INCIDENTS, JOBS, LABELS, PAST_LABELS, PERIODS
from orchestrator.core.actions import JobUpdate
from orchestrator.core.ledger.booking import HOLDING, book_late_timesheet
from orchestrator.core.ledger.totals import LedgerEntry, LedgerQuery
from orchestrator.core.model.entities import Attempt, Job
from orchestrator.core.model.periods import (
    HOUR,
    BucketAmounts,
    HardwareShare,
    LedgerPeriod,
    write_off_steps,
)
from orchestrator.core.model.states import ACTIVE
from orchestrator.core.nodes.records import DAY
from workers.contract.messages import FailureClass
from workers.contract.timesheet import TIMED_BUCKETS

TINY_STEPS = 1e-6  # above the rounding error of steps that are spread over periods
# Keeps the submitter of a deleted job among its past labels; no label can have this name.
_USER_KEY = "@user"
_USERS = select(
    JOBS.c.id.label("job_id"), literal(_USER_KEY).label("key"), JOBS.c.user.label("value")
).where(JOBS.c.user != "")
_SHARES = TypeAdapter(tuple[HardwareShare, ...])
_KEYS = {
    "job": case(
        (PERIODS.c.member_of == literal_column("''"), PERIODS.c.job_id), else_=PERIODS.c.member_of
    ),
    "member": PERIODS.c.job_id,
    "attempt": PERIODS.c.attempt,
    "period": PERIODS.c.start,
    "day": PERIODS.c.day,
    "project": PERIODS.c.project,
}
_OF_THE_CLUSTER = (FailureClass.INFRASTRUCTURE.value, FailureClass.UNKNOWN.value)
_SUMS = [func.sum(PERIODS.c[name]) for name in ("steps", *map(str, TIMED_BUCKETS))]


class SqlLedger:
    """Reads the periods in which jobs held nodes. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def entries(
        self, selection: LedgerQuery, price_changes: Collection[float]
    ) -> list[LedgerEntry]:
        """Sum up the selected periods.

        No sum reaches across one of ``price_changes`` (Unix seconds).
        """
        kind, _, label = (selection.group_by or "").partition(":")
        source: Any = PERIODS
        key: Any = _KEYS.get(kind)
        if label:
            labels = union_all(
                *(
                    select(table).where(table.c.key == escape_column(label))
                    for table in (LABELS, PAST_LABELS)
                )
            ).subquery()
            source = PERIODS.outerjoin(labels, labels.c.job_id == PERIODS.c.job_id)
            key = labels.c.value
        elif kind == "user":
            users = union_all(
                _USERS, select(PAST_LABELS).where(PAST_LABELS.c.key == _USER_KEY)
            ).subquery()
            source = PERIODS.outerjoin(users, users.c.job_id == PERIODS.c.job_id)
            key = users.c.value
        query = select(
            null() if key is None else key,
            func.min(PERIODS.c.name),
            func.min(PERIODS.c.start),
            PERIODS.c.shares,
            *_SUMS,
        )
        query = query.select_from(source).group_by(
            *([] if key is None else [key]), PERIODS.c.shares
        )
        if price_changes:
            query = query.group_by(
                case(
                    *(
                        (PERIODS.c.start < at, number)
                        for number, at in enumerate(sorted(price_changes))
                    )
                )
            )
        if selection.since is not None:
            query = query.where(PERIODS.c.start >= selection.since)
        if selection.until is not None:
            query = query.where(PERIODS.c.start < selection.until)
        if selection.projects is not None:
            query = query.where(PERIODS.c.project.in_(selection.projects))
        if selection.job_ids is not None:
            query = query.where(PERIODS.c.job_id.in_(selection.job_ids))
        if selection.set_ids is not None:
            query = query.where(PERIODS.c.member_of.in_(selection.set_ids))
        with read_transaction(self._engine) as connection:
            found = connection.execute(query).all()
        return [
            LedgerEntry(
                group,
                name,
                start,
                _parse_shares(shares),
                {b: s for b, s in zip(TIMED_BUCKETS, seconds, strict=True) if s},
                steps,
            )
            for group, name, start, shares, steps, *seconds in found
        ]

    def holding_attempts(
        self, ids: Collection[str], projects: Collection[str]
    ) -> list[tuple[Attempt, str, str]]:
        """Return the attempts that hold nodes for these jobs, sets or projects, each with its set
        and project.

        They lack their nodes and ranks, which can take megabytes.
        """
        query = select_without(ATTEMPTS, nodes="[]", ranks="[]").add_columns(
            JOBS.c.member_of, JOBS.c.project
        )
        query = query.join_from(
            JOBS, ATTEMPTS, (ATTEMPTS.c.job_id == JOBS.c.id) & (ATTEMPTS.c.number == JOBS.c.attempt)
        )
        query = query.where(
            JOBS.c.state.in_([*map(str, ACTIVE)]), ATTEMPTS.c.state.in_([*map(str, HOLDING)])
        )
        query = query.where(
            JOBS.c.id.in_(ids) | JOBS.c.member_of.in_(ids) | JOBS.c.project.in_(projects)
        )
        with read_transaction(self._engine) as connection:
            found = connection.execute(query).all()
        return [
            (attempt, each.member_of, each.project)
            for each in found
            for attempt in decode_readable_rows(Attempt, ATTEMPTS, [each[:-2]])
        ]

    def failures(self, since: float, now: float) -> tuple[int, float]:
        """Return the failures that no script or drill has caused since a time (Unix seconds), and
        the node hours of that time.
        """
        recent = ATTEMPTS.c.created_at >= since
        nodes = ATTEMPTS.c.nodes
        # Without parsing the JSON.
        count = (func.length(nodes) - func.length(func.replace(nodes, '"index"', '"inde"'))).cast(
            Double
        )
        held = select(
            func.sum((func.coalesce(ATTEMPTS.c.ended_at, now) - ATTEMPTS.c.created_at) * count)
        ).where(recent)
        of_attempt = (ATTEMPTS.c.job_id == INCIDENTS.c.job_id) & (
            ATTEMPTS.c.number == INCIDENTS.c.attempt
        )
        failed = (
            select(func.count())
            .join_from(INCIDENTS, ATTEMPTS, of_attempt)
            .where(recent, INCIDENTS.c.drill.is_(None))
        )
        with read_transaction(self._engine) as connection:
            failures = connection.execute(
                failed.where(INCIDENTS.c.kind.in_(_OF_THE_CLUSTER))
            ).scalar_one()
            return failures, max(0.0, connection.execute(held).scalar() or 0.0) / HOUR


def save_bookings(connection: Connection, step: JobUpdate) -> None:
    if step.attempt is None:
        return
    _save(connection, step.job, step.attempt.number, step.periods)
    if step.lost_steps:
        _write_off(connection, step.job, step.lost_steps)
    ended = step.run_ended
    if (
        ended is not None
        and ended.timesheet is not None
        and 0 < ended.attempt < step.attempt.number
    ):
        found = connection.execute(
            select(ATTEMPTS).where(
                ATTEMPTS.c.job_id == step.job.id, ATTEMPTS.c.number == ended.attempt
            )
        ).all()
        for earlier in decode_readable_rows(Attempt, ATTEMPTS, found):
            corrected, periods = book_late_timesheet(
                earlier, ended.timesheet, step.attempt.created_at
            )
            upsert(connection, ATTEMPTS, [encode_row(ATTEMPTS, corrected)], ("job_id", "number"))
            _save(connection, step.job, ended.attempt, periods)


def _write_off(connection: Connection, job: Job, steps: float) -> None:
    """Book the job's newest ``steps`` as lost.

    They may reach back over several hours and attempts.
    """
    newest_first = (
        select(PERIODS)
        .where(PERIODS.c.job_id == job.id)
        .order_by(PERIODS.c.attempt.desc(), PERIODS.c.number.desc())
    )
    for found in connection.execute(newest_first).mappings().all():
        buckets: BucketAmounts = {bucket: found[bucket.value] for bucket in TIMED_BUCKETS}
        period = LedgerPeriod(
            found["number"],
            found["start"],
            _parse_shares(found["shares"]),
            sum(buckets.values()),
            buckets,
            found["steps"],
        )
        _save(connection, job, found["attempt"], [write_off_steps(period, steps)])
        steps = steps - period.steps
        if steps <= TINY_STEPS:
            return


def keep_labels(connection: Connection, job_id: str) -> None:
    """Save a job's labels and its submitter for usage reports.

    Call it just before the job is deleted.
    """
    connection.execute(
        insert(PAST_LABELS).from_select(
            LABELS.columns.keys(), select(LABELS).where(LABELS.c.job_id == job_id)
        )
    )
    connection.execute(
        insert(PAST_LABELS).from_select(LABELS.columns.keys(), _USERS.where(JOBS.c.id == job_id))
    )


def _save(connection: Connection, job: Job, attempt: int, periods: Sequence[LedgerPeriod]) -> None:
    # Usage shows a set as one row.
    name = job.name.rpartition("-")[0] if job.member_of else job.name
    owner = {
        "job_id": job.id,
        "attempt": attempt,
        "name": escape_column(name),
        "project": job.project,
        "member_of": job.member_of,
    }
    rows = [
        owner
        | encode_row(PERIODS, period)
        | {"day": period.start // DAY * DAY}
        | {str(b): period.buckets.get(b, 0.0) for b in TIMED_BUCKETS}
        for period in periods
        if period.seconds
    ]
    upsert(connection, PERIODS, rows, ("job_id", "attempt", "number"))
    empty = [period.number for period in periods if not period.seconds]
    if empty:
        connection.execute(
            delete(PERIODS).where(
                PERIODS.c.job_id == job.id,
                PERIODS.c.attempt == attempt,
                PERIODS.c.number.in_(empty),
            )
        )


@lru_cache(maxsize=1000)
def _parse_shares(shares: str) -> tuple[HardwareShare, ...]:
    return _SHARES.validate_json(shares)
