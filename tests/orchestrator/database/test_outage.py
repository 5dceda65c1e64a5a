"""Many at once, a lock that is held, a writer that is killed, a database that goes away and comes back."""

import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import DBAPIError

from orchestrator.database import engine as engine_module
from orchestrator.database.engine import disable_timeouts, open_engine, write_transaction
from orchestrator.database.leases import take_lease
from orchestrator.database.schema import upgrade_schema
from orchestrator.database.silence_timeout import TimeoutConnection
from orchestrator.errors import Unavailable
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.postgres import PostgresServer
from tests.orchestrator.database.values import FENCE, full_step, new_job, submitted

WRITER = """
import itertools, sys
from orchestrator.database.engine import open_engine
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import FENCE, full_step, new_job, submitted
store = SqlStore(open_engine(sys.argv[1]))
for number in itertools.count():
    job = new_job(number)
    store.add_job(job, submitted(job), f"key {number}", "h")
    store.save_update(full_step(job), FENCE)
    print(job.id, flush=True)
"""


@pytest.mark.slow
def test_a_killed_writer_leaves_whole_decisions(url: str, store: SqlStore) -> None:
    with subprocess.Popen([sys.executable, "-c", WRITER, url], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        acknowledged = [process.stdout.readline().strip() for _ in range(5)]
        process.kill()
        acknowledged += process.stdout.read().split()
    assert process.returncode == -signal.SIGKILL
    jobs = {job.id: job for job in store.jobs(None, {}, 10_000, None)[0]}
    assert set(acknowledged) <= set(jobs)
    for job in jobs.values():
        events = [event.reason for event in store.events(job.id, 9, None)[0]]
        assert events == (["Queued"] if job.version == 1 else ["Queued", "RankKilled", "Recovering"])
        assert len(store.attempts(job.id)) == job.version - 1
    if url.startswith("sqlite"):
        with sqlite3.connect(url.removeprefix("sqlite:///")) as connection:
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            assert connection.execute("PRAGMA foreign_key_check").fetchall() == []
    fresh = new_job(30_000)
    assert store.add_job(fresh, submitted(fresh), "key", "h")[1]


@pytest.fixture
def impatient_sqlite(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Path, SqlStore]]:
    """A SQLite store that gives up a lock after a quarter of a second."""
    monkeypatch.setattr(engine_module, "WAIT_S", 0.25)
    path = tmp_path / "keepstep.db"
    engine = open_engine(f"sqlite:///{path}")
    upgrade_schema(engine)
    yield path, SqlStore(engine)
    engine.dispose()


def test_a_lock_that_is_never_given_back_is_unavailable(impatient_sqlite: tuple[Path, SqlStore]) -> None:
    path, store = impatient_sqlite
    other = sqlite3.connect(path, isolation_level=None)
    other.execute("BEGIN EXCLUSIVE")
    with pytest.raises(Unavailable, match="database is locked"):
        store.add_job(new_job(1), submitted(new_job(1)), None, "h")
    other.execute("COMMIT")
    other.close()
    assert store.add_job(new_job(1), submitted(new_job(1)), None, "h")[1]


def test_a_moved_database_file_is_not_recreated(impatient_sqlite: tuple[Path, SqlStore]) -> None:
    path, store = impatient_sqlite
    job = new_job(1)
    store.add_job(job, submitted(job), None, "h")
    store.close()
    path.rename(path.with_suffix(".away"))
    with pytest.raises(Unavailable, match="unable to open database file"):
        store.ping()
    assert not path.exists()
    path.with_suffix(".away").rename(path)
    assert store.job(job.id) == job


def test_a_full_disk_is_unavailable_for_writes_and_loses_nothing(sqlite_store: SqlStore) -> None:
    """SQLite's own limit of a file gives the error that a full disk gives."""
    engine, (first, large, last) = sqlite_store._engine, (new_job(number) for number in range(3))
    sqlite_store.add_job(first, submitted(first), None, "h")

    def limit(pages: int) -> None:
        engine.dispose()
        event.listen(engine, "connect", lambda connection, _: connection.execute(f"PRAGMA max_page_count = {pages}"))

    limit(1)  # SQLite takes the present size where that is more
    with pytest.raises(Unavailable, match="database or disk is full"):
        sqlite_store.add_job(replace(large, message="x" * 1_000_000), submitted(large), None, "h")
    assert [job.id for job in sqlite_store.jobs(None, {}, 9, None)[0]] == [first.id]
    limit(2**30)
    sqlite_store.add_job(last, submitted(last), None, "h")
    assert {job.id for job in sqlite_store.jobs(None, {}, 9, None)[0]} == {first.id, last.id}
    with write_transaction(engine) as connection:
        assert connection.execute(text("PRAGMA integrity_check")).scalar() == "ok"


def test_a_bad_statement_is_not_an_outage(engine: Engine) -> None:
    for wrong, values in (("SELECT colour FROM jobs", ()), ("SELECT colour(", ()), ("SELECT 1", (1, 2))):
        with pytest.raises(DBAPIError), engine_module.read_transaction(engine) as connection:
            connection.exec_driver_sql(wrong, values)


def test_a_standby_responds_but_is_not_writable(postgres: PostgresServer) -> None:
    url = postgres.new_database()
    primary, standby = (SqlStore(open_engine(each)) for each in (url, f"{url}&options=-cdefault_transaction_read_only%3Don"))
    upgrade_schema(primary._engine)
    standby.ping()
    assert (primary.writable(), standby.writable()) == (True, False)
    primary.close()
    standby.close()


@pytest.mark.slow
def test_a_postgresql_server_that_restarts_is_unavailable_and_then_works(postgres: PostgresServer) -> None:
    engine = open_engine(postgres.new_database())
    upgrade_schema(engine)
    store = SqlStore(engine)
    job = new_job(1)
    store.add_job(job, submitted(job), None, "h")
    calls: list[Callable[[], object]] = [
        store.ping,
        store.open_jobs,
        lambda: store.job(job.id),
        lambda: store.save_update(full_step(job), FENCE),
        lambda: store.add_job(new_job(2), submitted(new_job(2)), "k", "h"),
    ]
    postgres.stop()
    try:
        for call in calls:
            with pytest.raises(Unavailable, match="database: "):
                call()
    finally:
        postgres.start()
    for call in calls:
        call()
    engine.dispose()


@pytest.mark.slow
def test_a_postgresql_server_that_stands_still_is_unavailable_and_then_works(
    postgres: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TimeoutConnection, "silence_limit_s", 0.5)
    engine = open_engine(f"{postgres.new_database()}&connect_timeout=2")
    upgrade_schema(engine)
    store, job = SqlStore(engine), new_job(1)
    store.add_job(job, submitted(job), None, "h")
    lease = take_lease(engine, "here")
    fence = lease.require()
    calls: list[Callable[[], object]] = [store.ping, lease.require, store.open_jobs, lambda: store.save_update(full_step(job), fence)]
    with pytest.raises(Unavailable), write_transaction(engine) as connection, postgres.frozen():
        connection.execute(text("SELECT 1"))
    with postgres.frozen():
        for call in calls:
            with pytest.raises(Unavailable, match="database: "):
                call()
    for call in calls:
        call()
    engine.dispose()


@pytest.mark.slow
def test_a_slow_statement_times_out_unless_timeouts_are_disabled(postgres: PostgresServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TimeoutConnection, "silence_limit_s", 0.2)
    engine, slow = open_engine(postgres.new_database()), text("SELECT pg_sleep(1)")
    with write_transaction(engine) as connection:
        disable_timeouts(connection)
        connection.execute(slow)
    with pytest.raises(Unavailable, match="the server has not responded for"), write_transaction(engine) as connection:
        connection.execute(slow)
    engine.dispose()


@pytest.mark.slow
def test_a_connection_cut_in_mid_transaction_is_unavailable_and_nothing_is_written(postgres: PostgresServer) -> None:
    engine = open_engine(postgres.new_database())
    upgrade_schema(engine)
    store = SqlStore(engine)
    job = new_job(1)
    store.add_job(job, submitted(job), None, "h")

    def write() -> None:
        with write_transaction(engine) as connection:
            connection.exec_driver_sql("UPDATE jobs SET version = 9")
            postgres.stop()  # cuts every connection
            connection.exec_driver_sql("SELECT 1")

    try:
        with pytest.raises(Unavailable):
            write()
    finally:
        postgres.start()
    assert store.job(job.id) == job
    engine.dispose()


def read_time_limits(url: str) -> list[str]:
    engine = open_engine(url)
    try:
        with engine.connect() as connection:
            connection.execute(text("SELECT 1"))
            connection.rollback()
            names = ("lock_timeout", "statement_timeout", "idle_in_transaction_session_timeout")
            return [connection.execute(text(f"SHOW {name}")).scalar_one() for name in names]
    finally:
        engine.dispose()


@pytest.mark.slow
def test_the_time_limits_pass_through_pgbouncer(postgres: PostgresServer) -> None:
    with postgres.pooled(postgres.new_database()) as url:
        assert read_time_limits(url) == ["10s", "15s", "3s"]


@pytest.mark.exhaustive
def test_a_database_is_migrated_through_pgbouncer(postgres: PostgresServer) -> None:
    with postgres.pooled(postgres.new_database()) as url:
        engine = open_engine(url)
        upgrade_schema(engine)
        assert SqlStore(engine).installation()
        engine.dispose()


@pytest.mark.slow
def test_a_time_limit_in_the_url_replaces_only_that_one(postgres: PostgresServer) -> None:
    assert read_time_limits(f"{postgres.new_database()}&options=-cstatement_timeout%3D40s") == ["10s", "40s", "3s"]
