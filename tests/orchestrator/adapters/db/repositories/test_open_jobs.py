"""The control loop fetches only rows that have changed, and misses no change."""

from __future__ import annotations

from pathlib import Path

import pytest
from sqlalchemy import Engine, event, text

from orchestrator.adapters.db.database_copy import copy_database
from orchestrator.adapters.db.engine import open_engine, write_transaction
from orchestrator.adapters.db.rows import encode_row
from orchestrator.adapters.db.schema import SchemaTooOldError, find_schema_drift, require_columns
from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.db.tables import ATTEMPTS, JOB_STAMPS, JOBS
from orchestrator.core.model.entities import Job
from tests.orchestrator.adapters.db.values import full_step, new_job, submitted
from tests.simulation.shortcuts import checked_read


@pytest.fixture
def jobs(store: SqlStore) -> list[Job]:
    for job in (new_job(1), new_job(2)):
        store.add_job(job, submitted(job), None, "h")
    return store.open_jobs()[0]


def test_unchanged_rows_are_not_fetched(store: SqlStore, engine: Engine, jobs: list[Job]) -> None:
    store.save_intent(jobs[1], submitted(jobs[1]))
    same, changed = store.open_jobs()[0]
    assert same is jobs[0]
    assert changed.version == jobs[1].version + 1
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda connection, cursor, statement, *_: statements.append(statement))
    store.open_jobs()
    assert sum(statement != "BEGIN" for statement in statements) == 1


def test_writes_without_a_new_version_are_seen(store: SqlStore, engine: Engine, jobs: list[Job]) -> None:
    attempt = ATTEMPTS.insert().values(encode_row(ATTEMPTS, full_step(jobs[0]).attempt) | {"number": 1, "state": "ACTIVE"})
    change = JOBS.update().filter_by(id=jobs[0].id).values
    writes = (
        change(attempt=1), attempt, ATTEMPTS.update().values(message="new"), ATTEMPTS.delete(), attempt,
        change(state="FAILED"), change(message="late"), ATTEMPTS.update().values(state="ENDED"), change(state="SUSPENDED"),
        change(step=5, stop_at=5), change(stop_at=9), change(created_at=9e9), change(turn="{"), change(turn="{}"), JOBS.delete(),
    )  # fmt: skip
    for write in writes:
        before = repr(store.open_jobs())
        with write_transaction(engine) as connection:
            connection.execute(write)
        assert repr(checked_read(store)) != before


def test_a_version_that_repeats_after_a_restore_is_seen(store: SqlStore, engine: Engine, jobs: list[Job]) -> None:
    backup = {table: [found._asdict() for found in store._rows(table.select())] for table in (JOBS, JOB_STAMPS)}
    for message in ("lost", "after the restore"):
        with write_transaction(engine) as connection:
            for table, rows in backup.items():
                connection.execute(table.delete())
                connection.execute(table.insert(), rows)
            connection.execute(JOBS.update().values(version=2, message=message))
        assert {job.message for job in store.open_jobs()[0]} == {message}


@pytest.mark.parametrize("backend", ["postgresql"])
def test_a_write_that_commits_after_a_later_one_is_seen(store: SqlStore, engine: Engine, jobs: list[Job]) -> None:
    with write_transaction(engine) as slow:
        slow.execute(text("SET LOCAL idle_in_transaction_session_timeout = 0"))
        slow.execute(JOBS.update().filter_by(id=jobs[0].id).values(message="slow"))
        with write_transaction(engine) as fast:
            fast.execute(JOBS.update().filter_by(id=jobs[1].id).values(message="fast"))
        assert [job.message for job in store.open_jobs()[0]] == [jobs[0].message, "fast"]
    assert [job.message for job in store.open_jobs()[0]] == ["slow", "fast"]


def test_a_database_without_its_triggers_is_refused(engine: Engine, backend: str) -> None:
    with write_transaction(engine) as connection:
        connection.execute(text("DROP TRIGGER stamp_jobs_update" + " ON jobs" * (backend == "postgresql")))
    assert find_schema_drift(engine) == ["trigger stamp_jobs_update is missing"]
    with pytest.raises(SchemaTooOldError, match="the trigger stamp_jobs_update is missing"):
        require_columns(engine)


@pytest.mark.slow
def test_a_copied_database_has_its_stamps_and_triggers(engine: Engine, jobs: list[Job], tmp_path: Path) -> None:
    target = open_engine(f"sqlite:///{tmp_path}/copy.db")
    copy_database(engine, target)
    copied = SqlStore(target)
    assert checked_read(copied)[0] == jobs
    copied.save_intent(jobs[0], submitted(jobs[0]))
    assert checked_read(copied)[0] != jobs
    target.dispose()
