"""A control plane with prices, for tests that follow a job through its life."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from sqlalchemy import select

from orchestrator.costs.rules.prices import Price
from orchestrator.database.tables import OUTBOX
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.control_plane import SimulatedPlane


class PricedPlane(SimulatedPlane):
    """A core costs 1 per second."""

    def __init__(self, store: SqlStore, folder: Path) -> None:
        super().__init__(store, folder, [Price(cpu_hour=3600)])

    def get(self, job: Job | str) -> Job:
        return self.service.job(job if isinstance(job, str) else job.id)

    def run_passes(self, times: int = 1, seconds: float = 1) -> None:
        for _ in range(times):
            super().run_passes(1, seconds)
            assert self.loop.errors == 0

    def until(self, job: Job, check: Callable[[Job], object] = lambda job: job.state.final) -> Job:
        """Run passes until ``check`` holds for the job, by default until it has ended. Return the job."""
        for _ in range(600):
            if check(found := self.get(job)):
                return found
            self.run_passes()
        raise AssertionError(f"{found.state}: {found.message}")

    def spent(self, job: Job) -> float:
        return self.costs.ledger(self.get(job)).totals.cost() or 0.0

    def notifications(self) -> list[tuple[str, str | None]]:
        return [(notification.event, notification.job_id) for notification in self.store._rows(select(OUTBOX).order_by(OUTBOX.c.id))]


@pytest.fixture
def priced_plane(sqlite_store: SqlStore, tmp_path: Path) -> Iterator[PricedPlane]:
    made = PricedPlane(sqlite_store, tmp_path / "jobs")
    yield made
    made.loop.stop()
