"""The cluster's GPU seconds by hour, for the idle GPUs in usage reports."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping

from sqlalchemy import Engine, case, func, insert, select, update

from orchestrator.costs.model.periods import HOUR
from orchestrator.costs.rules.idle_gpus import GpuSeconds, LabelPairs
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.tables import CAPACITY, PERIODS
from orchestrator.nodes.model.records import DAY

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
