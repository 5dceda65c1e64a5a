"""The statements for all jobs with a label, on each database."""

from __future__ import annotations

from pathlib import Path

from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.jobs.loop.conftest import Lab

TUNE = {"sweep": "tune"}


def test_labeled_jobs_take_turns_until_all_are_cancelled_and_deleted(store: SqlStore, tmp_path: Path) -> None:
    lab = Lab(store, tmp_path / "jobs")
    first, second, third = (lab.submit(labels=TUNE, max_parallel={"label": "sweep", "jobs": 1}) for _ in range(3))
    assert lab.until(second, lambda job: job.step).started_at > lab.get(first).ended_at  # type: ignore[operator]
    assert lab.service.cancel_labeled(TUNE, "", None, False) == [second.id, third.id]
    assert lab.until(second).state == "CANCELLED"
    assert lab.until(third).attempt == 0
    lab.look(3)
    assert lab.deletion.delete_labeled(TUNE, "") == [third.id, second.id, first.id]
    lab.loop.stop()
