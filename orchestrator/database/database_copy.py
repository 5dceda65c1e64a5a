"""Copies a whole database, between SQLite and PostgreSQL in any direction.

A backup is such a copy in a SQLite file.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

from sqlalchemy import (
    URL,
    Connection,
    Engine,
    MetaData,
    Table,
    create_engine,
    delete,
    insert,
    select,
    text,
)

from orchestrator.database import schema
from orchestrator.database.engine import disable_timeouts, read_transaction, write_transaction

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
        schema.create_schema(writer, schema.read_revision(reader))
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
