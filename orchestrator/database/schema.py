"""Upgrades and checks the database schema, and copies a whole database.

An upgrade is one transaction under a lock. Servers that start together upgrade once, and a crash
leaves the old schema intact.

A copy works between SQLite and PostgreSQL in any direction. A backup is a copy in a SQLite file.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any
from urllib.parse import quote

from alembic import command
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory
from sqlalchemy import (
    URL,
    Connection,
    Engine,
    MetaData,
    Table,
    create_engine,
    delete,
    insert,
    inspect,
    select,
    text,
)

from orchestrator.database.engine import disable_timeouts, read_transaction, write_transaction
from orchestrator.database.tables import META, METADATA

_PACKAGE = Path(__file__).parents[1]
# An arbitrary number that other programs on this database are unlikely to use.
_SCHEMA_LOCK_KEY = 0x6B656570


class SchemaMismatchError(Exception):
    """The schema does not match this version of KeepStep; the text names the remedy."""


class SchemaTooNewError(SchemaMismatchError):
    """A newer KeepStep upgraded the database; this version would misread it."""


class SchemaTooOldError(SchemaMismatchError):
    """The database lacks tables or columns that this version needs."""


def is_current(engine: Engine) -> bool:
    """Return whether the database has the tables of this version.

    Raises SchemaMismatchError, Unavailable.
    """
    with read_transaction(engine) as connection:
        return _read_known_revision(connection) == _load_scripts().get_current_head()


def is_outdated(engine: Engine) -> bool:
    """Return whether the database has the tables of an earlier revision.

    Raises SchemaMismatchError, Unavailable.
    """
    with read_transaction(engine) as connection:
        return _read_known_revision(connection) not in (None, _load_scripts().get_current_head())


def upgrade_schema(engine: Engine) -> str | None:
    """Run the missing revisions.

    Return the new revision, or None if there was nothing to do. Raises SchemaMismatchError,
    Unavailable.
    """
    head = _load_scripts().get_current_head()
    with write_transaction(engine) as connection:
        _lock_schema(connection)
        if _read_known_revision(connection) == head:
            return None
        command.upgrade(_build_alembic_config(connection), "head")
        # An older server that cannot read the new schema names this version in its error.
        connection.execute(delete(META).where(META.c.key == "upgraded_by"))
        connection.execute(insert(META).values(key="upgraded_by", value=version("keepstep")))
    return head


def read_revision(connection: Connection) -> str:
    """Return the revision of a database that has tables.

    Raises SchemaTooNewError, SchemaTooOldError.
    """
    current = _read_known_revision(connection)
    if current is None:
        raise SchemaTooOldError(
            "database: it has no tables of KeepStep; check --state-dir and KEEPSTEP_DATABASE_URL"
        )
    return current


def create_schema(connection: Connection, wanted: str) -> None:
    """Create the tables of the revision ``wanted``.

    Raises SchemaMismatchError if the database already has some.
    """
    _lock_schema(connection)
    if {"alembic_version", *METADATA.tables} & set(inspect(connection).get_table_names()):
        raise SchemaMismatchError(
            "database: it already has tables of KeepStep, and a restore never overwrites them; "
            "create an empty database and set KEEPSTEP_DATABASE_URL to it"
        )
    command.upgrade(_build_alembic_config(connection), wanted)


def _lock_schema(connection: Connection) -> None:
    if connection.dialect.name == "postgresql":
        connection.execute(text("SELECT pg_advisory_xact_lock(:key)"), {"key": _SCHEMA_LOCK_KEY})
        disable_timeouts(connection)


def require_current(engine: Engine) -> None:
    """Check that this version can use the schema.

    Raises SchemaTooNewError, SchemaTooOldError, Unavailable.
    """
    head = _load_scripts().get_current_head()
    with read_transaction(engine) as connection:
        current = _read_known_revision(connection)
    if current != head:
        state_text = "it has no tables yet" if current is None else f"its schema is {current}"
        raise SchemaTooOldError(
            f"database: {state_text}, but this version needs {head}; run `keepstep db upgrade`"
        )


def require_columns(engine: Engine) -> None:
    """Check that no column is missing, which would otherwise show only at its first use.

    Raises SchemaTooOldError, Unavailable.
    """
    with read_transaction(engine) as connection:
        tables = inspect(connection).get_multi_columns(filter_names=list(METADATA.tables))
    present = {
        f"{table}.{column['name']}" for (_, table), columns in tables.items() for column in columns
    }
    expected = {str(column) for table in METADATA.tables.values() for column in table.columns}
    missing = [f"column {name}" for name in sorted(expected - present)]
    if missing:
        raise SchemaTooOldError(
            f"database: the {missing[0]} is missing, and no upgrade adds it. "
            "`keepstep db check` lists all differences. "
            "Restore a backup, or start with a new database"
        )


def _read_known_revision(connection: Connection) -> str | None:
    """Return the database's revision; None if it has no tables. Raises SchemaMismatchError."""
    current = MigrationContext.configure(connection).get_current_revision()
    if current is None:
        return None
    if current not in {script.revision for script in _load_scripts().walk_revisions()}:
        raise SchemaTooNewError(
            f"database: KeepStep {_read_upgrading_version(connection)} upgraded it to "
            f"schema {current}, which this version, {version('keepstep')}, cannot read; "
            "install that version or a newer one"
        )
    return current


def find_schema_drift(engine: Engine) -> list[str]:
    """Return a sentence for each difference between the tables and METADATA.

    Ignores other programs' tables. Raises Unavailable.
    """
    our_tables = set(METADATA.tables)
    options = {
        "compare_type": True,
        "compare_server_default": True,
        "include_name": lambda name, kind, parents: kind != "table" or name in our_tables,
    }
    with read_transaction(engine) as connection:
        comparison = compare_metadata(
            MigrationContext.configure(connection, opts=options), METADATA
        )
    differences: list[Any] = []
    for item in comparison:
        # Alembic reports the changes of one column as a list.
        differences += item if isinstance(item, list) else [item]
    return [_describe_difference(difference) for difference in differences]


def _describe_difference(difference: Any) -> str:
    """Describe one of Alembic's differences, such as ("add_column", schema, table, column).

    The verb "add" means that the database lacks something.
    """
    operation, *details = difference
    verb, what = operation.split("_", 1)
    if what == "column":
        _schema, table_name, column = details
        name = f"column {table_name}.{column.name}"
    elif verb == "modify":
        _schema, table_name, column_name, _unchanged, actual, expected = details
        return f"column {table_name}.{column_name}: {what} is {actual}, expected {expected}"
    elif what == "table":
        name = f"table {details[0].name}"
    else:
        index_or_constraint = details[0]
        name = f"{what} {index_or_constraint.name} of {index_or_constraint.table.name}"
    return f"{name} is missing" if verb == "add" else f"{name} is unknown to this version"


def _load_scripts() -> ScriptDirectory:
    return ScriptDirectory.from_config(_build_alembic_config())


def _build_alembic_config(connection: Connection | None = None) -> Config:
    config = Config(attributes={"connection": connection})
    # Alembic reads its options with ConfigParser, where "%" is special.
    config.set_main_option("script_location", str(_find_migrations()).replace("%", "%%"))
    return config


def _find_migrations() -> Path:
    in_wheel = _PACKAGE / "migrations"
    return in_wheel if in_wheel.is_dir() else _PACKAGE.parent / "migrations"


def _read_upgrading_version(connection: Connection) -> str:
    return (
        connection.execute(select(META.c.value).where(META.c.key == "upgraded_by")).scalar()
        or "(unknown version)"
    )


BATCH = 1000  # rows in memory


def copy_database(source: Engine, target: Engine) -> int:
    """Copy one moment of ``source``, which may be in use, into ``target``: all or nothing.

    Return the number of rows. The copy has the schema of the source, even if that is an older one.
    Raises SchemaMismatchError, also if ``target`` has tables of KeepStep; Unavailable.
    """
    with read_transaction(source) as reader, write_transaction(target) as writer:
        # Read all tables as of one moment. A transaction of SQLite does that by default.
        if reader.dialect.name == "postgresql":
            reader.execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
            disable_timeouts(reader)
        # Run the migrations on the target, up to the source's revision.
        create_schema(writer, read_revision(reader))
        # Our table definitions do not fit an older schema, so read the definitions from one of the
        # two databases. Prefer the target if it is a SQLite file, because that holds no tables of
        # other programs.
        tables = MetaData()
        tables.reflect(
            writer if writer.dialect.name == "sqlite" else reader,
            only=lambda name, _: name != "alembic_version",
        )
        return sum(_copy_table(table, reader, writer) for table in tables.sorted_tables)


def _copy_table(table: Table, reader: Connection, writer: Connection) -> int:
    """Copy a table's rows and its id counter. Return the number of rows."""
    # The migrations that created the target's tables may have added rows, such as the lease.
    writer.execute(delete(table))
    count = 0
    result = reader.execute(select(table).execution_options(yield_per=BATCH))
    for rows in result.mappings().partitions():
        writer.execute(insert(table), [dict(row) for row in rows])
        count += len(rows)
    if table.autoincrement_column is not None:
        last_id = _read_last_id(reader, table)
        if last_id:
            _set_last_id(writer, table, last_id)
    return count


def _read_last_id(connection: Connection, table: Table) -> int | None:
    """Return the highest id that the table ever gave out, even if that row is deleted.

    Readers of a table remember the last id that they saw. They would miss a new row that reused the
    id of a deleted one.
    """
    if connection.dialect.name == "postgresql":
        query = "SELECT pg_sequence_last_value(pg_get_serial_sequence(:name, 'id')::regclass)"
    else:
        query = (
            "SELECT coalesce((SELECT seq FROM sqlite_sequence WHERE name = :name), "
            f"max(id)) FROM {table.name}"
        )
    last: int | None = connection.execute(text(query), {"name": table.name}).scalar()
    return last


def _set_last_id(connection: Connection, table: Table, last: int) -> None:
    """Make the table's id counter continue after ``last``."""
    if connection.dialect.name == "postgresql":
        statements = ["SELECT setval(pg_get_serial_sequence(:name, 'id'), :last)"]
    else:
        statements = [
            "DELETE FROM sqlite_sequence WHERE name = :name",
            "INSERT INTO sqlite_sequence VALUES (:name, :last)",
        ]
    for statement in statements:
        connection.execute(text(statement), {"name": table.name, "last": last})


@contextmanager
def backup_file(path: Path, mode: str) -> Iterator[Engine]:
    """Open a backup as one plain file, without a write-ahead log. ``mode``: "ro" or "rw"."""
    engine = create_engine(
        URL.create(
            "sqlite", database=f"file:{quote(bytes(path))}", query={"mode": mode, "uri": "true"}
        )
    )
    try:
        yield engine
    finally:
        engine.dispose()
