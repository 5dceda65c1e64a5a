"""A backup holds one moment of the database, and comes back in either kind of database. A restore loses nothing."""

import shutil
import sqlite3
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, select, text

from keepstep.client.errors import SettingsError
from orchestrator import maintenance
from orchestrator.backups import back_up_database, restore_database
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.leases import lock_database, read_cluster, take_lease
from orchestrator.database.rows import encode_json
from orchestrator.database.tables import EVENTS, META, METADATA
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import AttemptState, JobState, Stop, StopCause
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.notifications.rules import Notification, NotificationTarget
from orchestrator.notifications.store import add_notifications
from orchestrator.settings import ServerSettings
from orchestrator.storage.checks import require_home
from tests.orchestrator.database.values import FENCE, full_step, job_id, new_job, submitted
from workers.storage.records import FolderOwner, claim_ownership


def settings(folder: Path, url: str | None = None) -> ServerSettings:
    (folder / "state").mkdir(exist_ok=True)
    return ServerSettings(state_dir=folder / "state", database_url=url or "", storage=str(folder / "storage"))


def add_job(store: SqlStore, number: int, **fields: Any) -> Job:
    job = new_job(number, **fields)
    return store.add_job(job, submitted(job), f"key {number}", "hash")[0]


def rows(engine: Engine) -> dict[str, list[Any]]:
    """Return all rows that a restore must not change."""
    with read_transaction(engine) as connection:
        tables = (table for table in METADATA.sorted_tables if table is not META)
        return {table.name: connection.execute(select(table).order_by(*table.primary_key)).all() for table in tables}  # type: ignore[misc]


@pytest.fixture
def backup(sqlite_store: SqlStore, tmp_path: Path) -> Path:
    """A backup with one job, which is in its second attempt."""
    sqlite_store.save_update(full_step(add_job(sqlite_store, 1)), FENCE)
    require_home(sqlite_store, str(tmp_path / "storage"))
    (tmp_path / "storage/jobs" / job_id(1)).mkdir(parents=True)
    back_up_database(settings(tmp_path, f"sqlite:///{tmp_path}/keepstep.db"), tmp_path / "backup.db")
    return tmp_path / "backup.db"


@pytest.mark.exhaustive
@pytest.mark.parametrize("into", ["sqlite", "postgresql"])
def test_every_row_comes_back_and_no_id_is_used_twice(
    url: str, engine: Engine, store: SqlStore, into: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    store.save_update(replace(full_step(add_job(store, 1)), checkpoints=()), FENCE)
    (tmp_path / "storage/jobs" / job_id(1)).mkdir(parents=True)
    store.outbox.add_target(NotificationTarget("hook", "*", ("JobFailed",), "https", "sealed", 1.0))
    with write_transaction(engine) as connection:
        add_notifications(connection, [Notification(1.0, "JobFailed", "it waits")])
    deleted = add_job(store, 2)
    last_id = rows(engine)["events"][-1].id
    store.delete_job(deleted.id)
    installation = store.installation()
    back_up_database(settings(tmp_path, url), file := tmp_path / "back up?.db")
    assert file.stat().st_mode & 0o777 == 0o600
    target = settings(tmp_path, request.getfixturevalue("postgres").new_database() if into == "postgresql" else None)
    before = file.read_bytes()
    assert restore_database(target, file, force=False)[0].continuing == [job_id(1)]
    assert file.read_bytes() == before
    assert maintenance.find_database_drift(target) == []
    with maintenance.open_database(target.database_url) as restored:
        assert rows(restored) == rows(engine)
        assert SqlStore(restored).installation() == installation
        add_job(SqlStore(restored), 3)
        assert rows(restored)["events"][-1].id == last_id + 1
    assert not list(tmp_path.rglob(".*"))


@pytest.mark.exhaustive
def test_a_backup_during_writes_is_consistent(url: str, store: SqlStore, tmp_path: Path) -> None:
    enough = threading.Event()

    def submit() -> None:
        for number in range(10**6):
            add_job(store, number)
            if enough.is_set():
                return

    (writer := threading.Thread(target=submit)).start()
    try:
        for number in range(3):
            back_up_database(settings(tmp_path, url), tmp_path / f"{number}.db")
    finally:
        enough.set()
        writer.join()
    for number in range(3):
        with closing(sqlite3.connect(tmp_path / f"{number}.db")) as copy:
            assert len({copy.execute(f"SELECT count(*) FROM {name}").fetchone() for name in ("jobs", "events", "idempotency_keys")}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "stop", "restored_state"),
    [
        (JobState.RECOVERING, None, JobState.PENDING),
        (JobState.SUSPENDED, Stop(StopCause.SUSPEND), JobState.SUSPENDED),
        (JobState.CANCELLING, Stop(StopCause.CANCEL), JobState.CANCELLING),
    ],
)
def test_a_restored_job_takes_its_attempt_and_generation_from_storage(
    backup: Path, tmp_path: Path, state: JobState, stop: Stop | None, restored_state: JobState
) -> None:
    with closing(sqlite3.connect(backup)) as copy, copy:
        copy.execute("UPDATE jobs SET state = ?, stop = ?", (state, encode_json(stop)))
    claim_ownership(str(tmp_path / "storage/jobs" / job_id(1)), FolderOwner(job_id(1), 5, 9))
    claim_ownership(str(tmp_path / "storage/jobs" / job_id(2)), FolderOwner(job_id(2), 1, 0))
    done, _ = restore_database(target := settings(tmp_path), backup, force=False)
    assert (done.continuing, done.unknown) == ([job_id(1)] * (stop is None), [job_id(2)])
    with maintenance.open_database(target.database_url) as engine:
        (job,), attempts = SqlStore(engine).open_jobs()
        assert (job.state, job.attempt, job.generation, len(job.failures)) == (restored_state, 5, 9, 2)
        assert attempts[job.id].number == 5
        assert {attempt.state for attempt in rows(engine)["attempts"]} == {AttemptState.ENDED}


@pytest.mark.slow
def test_a_job_that_was_deleted_since_does_not_train_again(backup: Path, tmp_path: Path) -> None:
    shutil.rmtree(tmp_path / "storage/jobs" / job_id(1))
    done, _ = restore_database(target := settings(tmp_path), backup, force=False)
    assert (done.continuing, done.missing) == ([], [job_id(1)])
    with maintenance.open_database(target.database_url) as engine:
        assert SqlStore(engine).open_jobs()[0][0].stop_cause is StopCause.SUSPEND


@pytest.mark.slow
def test_an_attempt_that_ran_at_the_backup_ends_at_no_cost(backup: Path, tmp_path: Path) -> None:
    with closing(sqlite3.connect(backup)) as copy, copy:
        copy.execute("UPDATE attempts SET state = 'ACTIVE'")
    restore_database(target := settings(tmp_path), backup, force=False)
    with maintenance.open_database(target.database_url) as engine:
        assert SqlStore(engine).open_jobs()[0][0].stop_cause is StopCause.TAKEDOWN


@pytest.mark.exhaustive
def test_the_next_server_outranks_all_servers_since_the_backup_and_keeps_to_the_cluster(sqlite_store: SqlStore, tmp_path: Path) -> None:
    source = settings(tmp_path, f"sqlite:///{tmp_path}/keepstep.db")
    with maintenance.open_database(source.database_url) as engine:
        take_lease(engine, "a cluster")
        back_up_database(source, tmp_path / "backup.db")
        later_fences = [take_lease(engine, "a cluster").fence for _ in range(5)]
    restore_database(target := settings(tmp_path), tmp_path / "backup.db", force=False)
    with maintenance.open_database(target.database_url) as engine:
        assert read_cluster(engine) == "a cluster"
        assert take_lease(engine, "a cluster").fence > max(later_fences)


@pytest.mark.slow
def test_a_damaged_sqlite_database_is_replaced_only_with_force_and_kept(backup: Path, tmp_path: Path) -> None:
    target = settings(tmp_path)
    for name in ("keepstep.db", "keepstep.db-wal"):
        (target.state_dir / name).write_text(f"the remains of {name}")
    with pytest.raises(SettingsError, match="already exists; add --force"):
        restore_database(target, backup, force=False)
    with lock_database(target.database_url), pytest.raises(SettingsError, match="Stop it with `keepstep down`"):
        restore_database(target, backup, force=True)
    kept = Path(str(restore_database(target, backup, force=True)[1]))
    assert sorted(file.read_text() for file in kept.iterdir()) == ["the remains of keepstep.db", "the remains of keepstep.db-wal"]
    assert maintenance.find_database_drift(target) == []


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["postgresql"])
def test_tables_in_postgresql_are_never_overwritten(url: str, engine: Engine, store: SqlStore, backup: Path, tmp_path: Path) -> None:
    add_job(store, 7)
    before = rows(engine)
    with pytest.raises(SettingsError, match="create an empty database"):
        restore_database(settings(tmp_path, url), backup, force=True)
    assert rows(engine) == before


@pytest.mark.parametrize(
    ("damage", "error_pattern"),
    [
        (lambda data: data[: len(data) // 2], "cannot load .* as a backup|is damaged"),
        (lambda data: data[:8192] + b"\xff" * 8192 + data[16384:], "cannot load .* as a backup|is damaged"),
        (lambda data: b"", "no tables of KeepStep"),
        (lambda data: b"not a database, " * 100, "cannot load .* as a backup"),
    ],
)
def test_a_bad_file_changes_nothing(backup: Path, tmp_path: Path, damage: Any, error_pattern: str) -> None:
    target = settings(tmp_path)
    (target.state_dir / "keepstep.db").write_text("the old database")
    backup.write_bytes(damage(backup.read_bytes()))
    with pytest.raises(SettingsError, match=error_pattern):
        restore_database(target, backup, force=True)
    assert (target.state_dir / "keepstep.db").read_text() == "the old database"
    assert sorted(file.name for file in target.state_dir.iterdir()) == ["keepstep.db", "keepstep.db.lock"]


def test_a_backup_of_a_newer_version_is_refused(backup: Path, tmp_path: Path) -> None:
    with closing(sqlite3.connect(backup)) as copy, copy:
        copy.execute("UPDATE alembic_version SET version_num = '9999'")
    with pytest.raises(SettingsError, match="install that version or a newer one"):
        restore_database(settings(tmp_path), backup, force=False)


@pytest.mark.exhaustive
def test_nothing_is_restored_while_storage_cannot_be_read(backup: Path, tmp_path: Path) -> None:
    shutil.rmtree(tmp_path / "storage/jobs")
    (tmp_path / "storage/jobs").write_text("not a folder")
    with pytest.raises(Unavailable, match="nothing was restored"):
        restore_database(target := settings(tmp_path), backup, force=False)
    shutil.rmtree(tmp_path / "storage")
    with pytest.raises(SettingsError, match="does not hold the files of this database's jobs"):
        restore_database(target, backup, force=False)
    assert not maintenance.database_exists(target)


@pytest.mark.exhaustive
def test_a_backup_that_fails_leaves_no_file_and_overwrites_none(url: str, engine: Engine, tmp_path: Path) -> None:
    (folder := tmp_path / "backups").mkdir()
    (folder / "older.db").write_text("older")
    with pytest.raises(SettingsError, match="already exists"):
        back_up_database(settings(tmp_path, url), folder / "older.db")
    with pytest.raises(SettingsError, match=r"cannot write .*No such file"):
        back_up_database(settings(tmp_path, url), folder / "missing/new.db")
    with pytest.raises(SettingsError, match="no database found"):
        back_up_database(settings(tmp_path), folder / "new.db")
    with write_transaction(engine) as connection:
        connection.execute(text(f"DROP TABLE {EVENTS.name}"))
    with pytest.raises(Unavailable):
        back_up_database(settings(tmp_path, url), folder / "new.db")
    assert [file.read_text() for file in folder.iterdir()] == ["older"]


@pytest.mark.slow
@pytest.mark.parametrize("attempt", ["Infinity", "1e30"])
def test_the_folder_of_one_job_cannot_prevent_a_restore(backup: Path, tmp_path: Path, attempt: str) -> None:
    folder = tmp_path / "storage/jobs" / job_id(1)
    (folder / "owner.json").write_text(f'{{"job_id": "{job_id(1)}", "attempt": {attempt}, "generation": 0}}')
    (folder / "checkpoints").symlink_to("/etc")
    done, _ = restore_database(settings(tmp_path), backup, force=False)
    assert done.continuing == [job_id(1)]
    assert "not a plain folder" in done.unreadable[job_id(1)]
