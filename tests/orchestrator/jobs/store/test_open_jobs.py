"""The control loop fetches only rows that have changed, and misses no change."""

import pytest
from sqlalchemy import Engine, text

from orchestrator.database.engine import write_transaction
from orchestrator.database.tables import JOBS
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import new_job, submitted


@pytest.fixture
def jobs(store: SqlStore) -> list[Job]:
    for job in (new_job(1), new_job(2)):
        store.add_job(job, submitted(job), None, "h")
    return store.open_jobs()[0]


def test_an_unreadable_row_is_logged_once_and_returns_when_repaired(
    store: SqlStore, engine: Engine, jobs: list[Job], caplog: pytest.LogCaptureFixture
) -> None:
    change = JOBS.update().filter_by(id=jobs[0].id).values
    with write_transaction(engine) as connection:
        connection.execute(change(status="{", version=9))
    assert store.open_jobs()[0] == jobs[1:]
    assert store.open_jobs()[0] == jobs[1:]
    assert len(caplog.records) == 1
    with write_transaction(engine) as connection:
        connection.execute(change(status="{}"))
    assert [job.id for job in store.open_jobs()[0]] == [job.id for job in jobs]


@pytest.mark.parametrize("backend", ["postgresql"])
def test_a_write_that_commits_after_a_later_one_is_seen(store: SqlStore, engine: Engine, jobs: list[Job]) -> None:
    with write_transaction(engine) as slow:
        slow.execute(text("SET LOCAL idle_in_transaction_session_timeout = 0"))
        slow.execute(JOBS.update().filter_by(id=jobs[0].id).values(message="slow", version=9))
        with write_transaction(engine) as fast:
            fast.execute(JOBS.update().filter_by(id=jobs[1].id).values(message="fast", version=9))
        assert [job.message for job in store.open_jobs()[0]] == [jobs[0].message, "fast"]
    assert [job.message for job in store.open_jobs()[0]] == ["slow", "fast"]
