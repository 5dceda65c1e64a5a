"""The migrations create exactly the tables that the code expects, run once, and refuse a newer database."""

import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from alembic.script import ScriptDirectory
from sqlalchemy import Engine, inspect, text

from keepstep.client.errors import SettingsError
from orchestrator import maintenance
from orchestrator.cluster.connection import RayCluster
from orchestrator.database.engine import open_engine, read_transaction, write_transaction
from orchestrator.database.schema import (
    SchemaTooNewError,
    find_schema_drift,
    upgrade_schema,
)
from orchestrator.database.tables import METADATA
from orchestrator.errors import Unavailable
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.settings import ServerSettings

NEWEST = "0020"


def test_the_migrated_schema_is_the_one_in_the_code(engine: Engine) -> None:
    assert find_schema_drift(engine) == []
    with read_transaction(engine) as connection:
        inspector = inspect(connection)
        for table in METADATA.tables.values():
            constraints = inspector.get_foreign_keys(table.name)
            assert all(constraint["options"]["ondelete"] == "CASCADE" for constraint in constraints)


def test_servers_that_start_together_upgrade_once(empty_url: str) -> None:
    engines = [open_engine(empty_url) for _ in range(4)]
    with ThreadPoolExecutor(4) as pool:
        assert sorted(map(str, pool.map(upgrade_schema, engines))) == [NEWEST, "None", "None", "None"]
    for engine in engines:
        engine.dispose()


def test_a_newer_database_is_refused_and_left_alone(engine: Engine) -> None:
    with write_transaction(engine) as connection:
        connection.execute(text("UPDATE alembic_version SET version_num = '9999'"))
        connection.execute(text("UPDATE meta SET value = '7.0.0' WHERE key = 'upgraded_by'"))
    with pytest.raises(SchemaTooNewError, match=r"KeepStep 7\.0\.0 upgraded it to schema 9999, .*install that version"):
        upgrade_schema(engine)
    with read_transaction(engine) as connection:
        assert connection.execute(text("SELECT version_num FROM alembic_version")).scalar() == "9999"


def test_no_migration_runs_while_the_cluster_refuses_this_version(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ScriptDirectory, "get_current_head", lambda _: "9998")
    monkeypatch.setattr(RayCluster, "open", Mock(side_effect=Unavailable("another version")))
    with socket.create_server(("127.0.0.1", 0)) as head:
        settings = ServerSettings(state_dir=tmp_path, database_url=url, ray_address=f"127.0.0.1:{head.getsockname()[1]}")
        with pytest.raises(Unavailable, match="another version"):
            maintenance.upgrade_database(settings)


@pytest.mark.slow
def test_schema_drift_is_reported(engine: Engine) -> None:
    assert find_schema_drift(engine) == []
    with write_transaction(engine) as connection:
        (index,) = (i["name"] for i in inspect(connection).get_indexes("jobs") if i["column_names"] == ["created_at", "id"])
        for statement in (
            f"DROP INDEX {index}", "DROP TABLE labels", "ALTER TABLE jobs ADD COLUMN mood TEXT", "ALTER TABLE secrets DROP COLUMN sealed",
            "ALTER TABLE secrets ADD COLUMN sealed INTEGER", "CREATE TABLE strangers (id INTEGER)",
        ):  # fmt: skip
            connection.execute(text(statement))
    found = find_schema_drift(engine)
    for expected in ("table labels is missing", "column jobs.mood is unknown to this version", f"index {index} of jobs is missing"):
        assert expected in found
    assert any(sentence.startswith("column secrets.sealed: type is INTEGER, expected ") for sentence in found)
    assert not any("strangers" in sentence for sentence in found)


def test_a_server_refuses_a_database_that_lacks_a_column(empty_url: str, tmp_path: Path) -> None:
    settings = ServerSettings(state_dir=tmp_path, database_url=empty_url)
    maintenance.upgrade_database(settings)
    engine = open_engine(empty_url)
    with write_transaction(engine) as connection:
        connection.execute(text("ALTER TABLE secrets DROP COLUMN sealed"))
    engine.dispose()
    with pytest.raises(SettingsError, match=r"the column secrets\.sealed is missing"):
        maintenance.upgrade_database(settings)
    assert maintenance.find_database_drift(settings) == ["column secrets.sealed is missing"]


def test_an_upgrade_that_fails_leaves_the_old_schema(empty_url: str) -> None:
    engine = open_engine(empty_url)
    with write_transaction(engine) as connection:
        connection.execute(text("CREATE TABLE events (stranger TEXT)"))
    with pytest.raises(Exception, match=r"(?i)already exists"):
        upgrade_schema(engine)
    with read_transaction(engine) as connection:
        assert inspect(connection).get_table_names() == ["events"]
    engine.dispose()


def test_a_database_without_tables_is_unavailable_and_says_what_to_do(empty_url: str) -> None:
    engine = open_engine(empty_url)
    with pytest.raises(Unavailable, match="run `keepstep db upgrade`"):
        SqlStore(engine).ping()
    engine.dispose()


def test_odd_folders_are_paths_and_not_urls(tmp_path: Path) -> None:
    path = tmp_path / "a b?mode=ro#é%20" / "keep step.db"
    engine = open_engine(f"sqlite:///{path}".replace("?", "%3F"))
    upgrade_schema(engine)
    SqlStore(engine).ping()
    engine.dispose()
    (made,) = tmp_path.iterdir()
    assert (made / "keep step.db").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("url", ["", "nonsense", "mysql://u@h/d", "postgresql"])
def test_other_databases_are_refused_by_name_of_the_setting(url: str) -> None:
    with pytest.raises(ValueError, match=r"database_url: .*sqlite:////path/to/file\.db or postgresql://"):
        open_engine(url)
