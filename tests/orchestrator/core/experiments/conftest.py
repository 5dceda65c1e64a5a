"""A control plane with prices, whose simulated jobs have real curves in storage."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from sqlalchemy import select

from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.db.tables import OUTBOX
from orchestrator.core.ledger.prices import Price
from orchestrator.core.model.entities import Job
from orchestrator.core.model.states import JobState
from tests.orchestrator.control_plane import Place
from workers.metrics.history import SegmentStore
from workers.metrics.series import build_series


class Lab(Place):
    """A core costs 1 per second. A member's loss is ``loss`` of its variable X and the step."""

    def __init__(self, store: SqlStore, folder: Path) -> None:
        super().__init__(store, folder, [Price(cpu_hour=3600)])
        self.loss: Callable[[float, np.ndarray], np.ndarray] = lambda x, steps: abs(x - 5) + 1 / steps
        self.most_active, self._has_curve = 0, set[str]()

    def get(self, job: Job | str) -> Job:
        return self.service.job(job if isinstance(job, str) else job.id)

    def members(self, job: Job) -> list[Job]:
        return sorted(self.store.jobs(None, {}, 1000, None, member_of=job.id)[0], key=lambda member: int(member.name.rpartition("-")[2]))

    def look(self, times: int = 1, seconds: float = 1) -> None:
        for _ in range(times):
            self.sets.once()
            jobs = [job for job in self.store.open_jobs()[0] if job.member_of and job.state is not JobState.SUSPENDED]
            self.most_active = max(self.most_active, len(jobs))
            for job in (job for job in jobs if job.id not in self._has_curve and "X" in job.spec.env):
                self._has_curve.add(job.id)
                steps = np.arange(job.origin.step + 1.0 if job.origin else 1.0, int(job.spec.command[1]) + 1)
                SegmentStore(str(self.folder / job.id)).write(
                    1, 0, 1, {"loss": build_series(steps, steps, self.loss(float(job.spec.env["X"]), steps))}
                )
            super().look(1, seconds)
            assert (self.sets.errors, self.loop.errors) == (0, 0)

    def until(self, job: Job, check: Callable[[Job], object] = lambda job: job.state.final, each: Callable[[], object] = int) -> Job:
        for _ in range(600):
            if check(found := self.get(job)):
                return found
            each()
            self.look()
        raise AssertionError(f"{found.state}: {found.message}")

    def spent(self, job: Job) -> float:
        return self.costs.ledger(self.get(job)).totals.cost() or 0.0

    def notifications(self) -> list[tuple[str, str | None]]:
        return [(notification.event, notification.job_id) for notification in self.store._rows(select(OUTBOX).order_by(OUTBOX.c.id))]


@pytest.fixture
def lab(sqlite_store: SqlStore, tmp_path: Path) -> Iterator[Lab]:
    made = Lab(sqlite_store, tmp_path / "jobs")
    yield made
    made.loop.stop()
