"""The statements for all jobs with a label, on each database."""

from pathlib import Path

from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.jobs.loop.conftest import PricedPlane

TUNE = {"sweep": "tune"}


def test_labeled_jobs_take_turns_until_all_are_cancelled_and_deleted(store: SqlStore, tmp_path: Path) -> None:
    priced_plane = PricedPlane(store, tmp_path / "jobs")
    first, second, third = (priced_plane.submit(labels=TUNE, max_parallel={"label": "sweep", "jobs": 1}) for _ in range(3))
    assert priced_plane.until(second, lambda job: job.step).started_at > priced_plane.get(first).ended_at  # type: ignore[operator]
    assert priced_plane.service.cancel_labeled(TUNE, "", None, False) == [second.id, third.id]
    assert priced_plane.until(second).state == "CANCELLED"
    assert priced_plane.until(third).attempt == 0
    priced_plane.run_passes(3)
    assert priced_plane.deletion.delete_labeled(TUNE, "") == [third.id, second.id, first.id]
    priced_plane.loop.stop()
