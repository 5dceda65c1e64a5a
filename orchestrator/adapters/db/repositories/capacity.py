"""The cluster's GPU seconds by hour, for the idle GPUs in usage reports."""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import NamedTuple

from sqlalchemy import Connection, Engine, case, func, insert, select, update

from orchestrator.adapters.db.engine import read_transaction
from orchestrator.adapters.db.tables import CAPACITY, PERIODS
from orchestrator.core.ledger.idle_gpus import CapacityByHour, GpuCapacity, LabelPairs
from orchestrator.core.model.periods import HOUR
from orchestrator.core.nodes.records import DAY

_AMOUNTS = tuple(vars(GpuCapacity()))


class CapacitySum(NamedTuple):
    """The hours of one day with the same labels and prices. ``start``: of the first."""

    start: float
    labels: LabelPairs
    seconds: GpuCapacity


class SqlCapacity:
    """Reads the cluster's recorded GPU seconds. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def sums(
        self, since: float, until: float, price_changes: Collection[float]
    ) -> list[CapacitySum]:
        """Return the GPU seconds by day and node labels, oldest first.

        Each sum gets one price, so a day is split at each of ``price_changes``. Times are Unix
        seconds.
        """
        start = CAPACITY.c.start
        # ``_AMOUNTS`` names the columns of seconds, in the order of the fields of GpuCapacity.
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
            CapacitySum(at, tuple(json.loads(labels).items()), GpuCapacity(*amounts))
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


def add_hours(connection: Connection, hours: CapacityByHour) -> None:
    """Add GPU seconds to the rows of these hours.

    Only the leading server calls this, so no other can insert the same row.
    """
    for (start, labels), seconds in hours.items():
        key = {"start": start, "labels": json.dumps(dict(labels))}
        increased = {name: CAPACITY.c[name] + amount for name, amount in vars(seconds).items()}
        updated = connection.execute(update(CAPACITY).filter_by(**key).values(increased))
        if not updated.rowcount:
            connection.execute(insert(CAPACITY), key | vars(seconds) | {"day": start // DAY * DAY})
