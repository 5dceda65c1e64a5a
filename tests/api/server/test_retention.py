"""Retention deletes old jobs and unused bundles. It keeps those that are pinned, recent, referenced or in use."""

import os
import threading
import time
import zipfile
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import pytest
from sqlalchemy import func, select, update

from orchestrator.bootstrap import run_control_loops
from orchestrator.database.tables import EVENTS, JOBS
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.service import deletion
from orchestrator.jobs.service.deletion import RetentionLoop
from orchestrator.jobs.store.sql_store import SqlStore
from tests.api.archives import zip_of
from tests.api.conftest import Running
from workers.contract.messages import CheckpointRecord
from workers.system.clock import SteadyClock

DAY = 24 * 3600.0


@dataclass
class StoredJobs:
    """The jobs and bundles of a server whose retention runs only when the test calls it."""

    server: Running

    def run_retention(self, keep_days: float | None) -> None:
        control = self.server.control
        RetentionLoop(control.services.deletion, control.store, control.services.bundles, SteadyClock(), keep_days).once()

    def ended_job(self, days_ago: float, **spec: object) -> str:
        job_id = str(self.server.submit(**spec)["id"])
        self.server.http.post(f"/api/v1/jobs/{job_id}/cancel").raise_for_status()
        with self.server.control.store._engine.begin() as connection:
            then = time.time() - days_ago * DAY
            connection.execute(update(JOBS).where(JOBS.c.id == job_id).values(state="CANCELLED", ended_at=then))
            connection.execute(update(EVENTS).where(EVENTS.c.job_id == job_id).values(at=then))
        folder = self.folder(job_id)
        folder.mkdir(parents=True)
        (folder / "some.log").write_text("said")
        return job_id

    def folder(self, job_id: str) -> Path:
        return self.server.state_dir / "storage" / "jobs" / job_id

    def bundle(self, content: bytes, days_ago: float = 0.0) -> str:
        packed = zip_of((zipfile.ZipInfo("train.py"), content))  # with a fixed date, so that equal content gives an equal bundle
        sha = sha256(packed).hexdigest()
        self.server.http.put(f"/api/v1/bundles/{sha}", content=packed).raise_for_status()
        self.age(sha, days_ago)
        return sha

    def age(self, sha: str, days: float) -> None:
        then = time.time() - days * DAY
        os.utime(self.path(sha), (then, then))

    def path(self, sha: str) -> Path:
        return self.server.state_dir / "storage" / "bundles" / f"{sha}.zip"

    def ids(self) -> set[str]:
        return {job["id"] for job in self.server.http.get("/api/v1/jobs").json()["items"]}


@pytest.fixture
def stored(server: Running) -> StoredJobs:
    return StoredJobs(server)


def test_old_jobs_are_deleted_with_their_data(stored: StoredJobs) -> None:
    old, young, open_job = stored.ended_job(8), stored.ended_job(6), str(stored.server.submit()["id"])
    stored.run_retention(None)
    assert stored.ids() == {old, young, open_job}
    stored.run_retention(7)
    assert stored.ids() == {young, open_job}
    assert (stored.folder(old).exists(), stored.folder(young).exists()) == (False, True)


def test_an_end_that_was_reported_late_counts_from_the_report(stored: StoredJobs) -> None:
    job_id = stored.ended_job(30)
    with stored.server.control.store._engine.begin() as connection:
        newest = select(func.max(EVENTS.c.id)).where(EVENTS.c.job_id == job_id).scalar_subquery()
        connection.execute(update(EVENTS).where(EVENTS.c.id == newest).values(at=time.time() - 6 * DAY))
    stored.run_retention(7)
    assert stored.ids() == {job_id}


def test_an_unreadable_job_is_kept_and_blocks_no_other_deletion(stored: StoredJobs) -> None:
    bad, good = stored.ended_job(9), stored.ended_job(8)
    with stored.server.control.store._engine.begin() as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == bad).values(spec="{}"))
    stored.run_retention(7)
    assert (stored.folder(bad).exists(), stored.folder(good).exists()) == (True, False)


def test_a_running_server_applies_retention_on_its_own(stored: StoredJobs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deletion, "INTERVAL_S", 0.01)
    deleted = threading.Event()

    class Watched(SqlStore):
        def delete_job(self, job_id: str) -> None:
            super().delete_job(job_id)
            deleted.set()

    control = stored.server.control
    old = stored.ended_job(8)
    monkeypatch.setattr(control.services.deletion, "_store", Watched(control.store._engine))
    with run_control_loops(control, keep_days=7):
        assert deleted.wait(30)
    assert (stored.ids(), stored.folder(old).exists()) == (set(), False)


def test_a_failed_folder_removal_is_reported_and_retried(stored: StoredJobs, monkeypatch: pytest.MonkeyPatch) -> None:
    """An open file on a network drive, for instance, keeps its folder."""
    job_id = stored.ended_job(0)
    with monkeypatch.context() as held:
        held.setattr(os, "rmdir", lambda *_, **__: None)
        refused = stored.server.http.delete(f"/api/v1/jobs/{job_id}")
        assert (refused.status_code, refused.json()["code"]) == (503, "unavailable")
        assert "KeepStep tries again every 10 minutes" in refused.json()["detail"]
        stored.run_retention(None)
    assert stored.ids() == {job_id}
    events = stored.server.http.get(f"/api/v1/jobs/{job_id}/events").json()["items"]
    messages = [event["message"] for event in events if event["reason"] == "NeedsAction"]
    assert len(messages) == 1
    assert str(stored.folder(job_id)) in messages[0]
    stored.run_retention(None)
    assert (stored.ids(), stored.folder(job_id).exists()) == (set(), False)


def test_a_pinned_checkpoint_keeps_its_job(stored: StoredJobs) -> None:
    job_id = stored.ended_job(8)
    record = CheckpointRecord(job_id, 1, 0, 10, str(stored.folder(job_id)), 1, 1, 1, time.time(), 0.1)
    store = stored.server.control.store
    store.save_update(
        JobUpdate(stored.server.control.services.jobs.job(job_id), None, checkpoints=(record,)), stored.server.control.lease.require()
    )
    store.save_pin(job_id, record.url, time.time())
    stored.run_retention(7)
    assert stored.ids() == {job_id}


def test_a_bundle_is_deleted_after_a_day_without_references(stored: StoredJobs) -> None:
    unused, fresh, named = stored.bundle(b"1", days_ago=2), stored.bundle(b"2"), stored.bundle(b"3", days_ago=2)
    again = stored.bundle(b"4", days_ago=2)
    stored.bundle(b"4")  # its submit comes
    job_id = stored.ended_job(8, bundle=named)
    stored.age(named, 2)
    stored.run_retention(None)
    assert [stored.path(sha).exists() for sha in (unused, fresh, named, again)] == [False, True, True, True]
    stored.run_retention(7)
    assert (stored.ids(), stored.path(named).exists()) == (set(), False)
    assert stored.server.http.post("/api/v1/jobs", json=stored.server.spec(bundle=named)).status_code == 422
    assert job_id not in stored.ids()


def test_partial_bundles_of_a_killed_server_are_deleted_after_a_day(stored: StoredJobs) -> None:
    whole = stored.path(stored.bundle(b"1"))
    old, young = (whole.with_name(f"{whole.name}.part-{digit * 32}") for digit in "ab")
    for part in (old, young):
        part.write_bytes(b"PK")
    os.utime(old, (time.time() - 2 * DAY,) * 2)
    stored.run_retention(None)
    assert sorted(whole.parent.iterdir()) == [whole, young]


def test_a_bundle_stays_for_the_job_that_is_about_to_name_it(stored: StoredJobs, monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that finds its bundle on the server does not send it again; another one does not even ask."""
    asked_for, submitted = stored.bundle(b"1", days_ago=2), stored.bundle(b"2", days_ago=2)
    store = stored.server.control.store
    names = store.references.list_needed_bundles

    def named() -> set[str]:
        before = names()
        assert stored.server.http.head(f"/api/v1/bundles/{asked_for}").status_code == 200
        stored.server.submit(bundle=submitted)
        return before

    monkeypatch.setattr(store.references, "list_needed_bundles", named)
    stored.run_retention(None)
    stored.server.submit(bundle=asked_for)
    assert stored.path(submitted).exists()


def test_a_bundle_stays_for_a_new_job_even_if_storage_cannot_reset_its_age(stored: StoredJobs, monkeypatch: pytest.MonkeyPatch) -> None:
    sha = stored.bundle(b"1", days_ago=2)
    references = stored.server.control.store.references
    list_needed = references.list_needed_bundles

    def list_and_submit() -> set[str]:
        needed = list_needed()
        if not needed:
            stored.server.submit(bundle=sha)
            stored.age(sha, 2)
        return needed

    monkeypatch.setattr(references, "list_needed_bundles", list_and_submit)
    stored.run_retention(None)
    assert stored.path(sha).exists()
