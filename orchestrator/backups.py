"""Backs up and restores the database.

A backup is one SQLite file, whichever database it comes from. Both work on a temporary file, so an
interruption leaves nothing half-made in place.

SQLite's format needs no ``pg_dump`` of the right version. A backup keeps the schema of its source,
so the old release can restore it after a failed upgrade.
"""

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from alembic.util import CommandError
from sqlalchemy import URL, Engine, text
from sqlalchemy.exc import DatabaseError, SQLAlchemyError

from keepstep.client.errors import SettingsError
from orchestrator import maintenance
from orchestrator.database import schema
from orchestrator.database.engine import sqlite_path
from orchestrator.database.leases import lock_database, read_cluster, take_lease
from orchestrator.database.schema import backup_file, copy_database
from orchestrator.errors import Unavailable
from orchestrator.jobs.service.inventory import BackupReconciliation, update_from_storage
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.settings import ServerSettings
from orchestrator.storage.checks import require_files
from workers.storage.folders import sync_folder


def back_up_database(settings: ServerSettings, file: Path) -> int:
    """Write the database to a new ``file`` that only you can read.

    Return the number of rows. Raises SettingsError, Unavailable.
    """
    already_exists = SettingsError(
        f"{file} already exists; choose a new name, so that the older backup stays", field="FILE"
    )
    if os.path.lexists(file):
        raise already_exists
    if not maintenance.database_exists(settings):
        raise SettingsError(
            f"no database found at {settings.database_url}; "
            "check --state-dir and KEEPSTEP_DATABASE_URL"
        )
    with (
        maintenance.open_database(settings.database_url) as source,
        _temporary_file(file) as partial,
    ):
        try:
            with backup_file(partial, "rw") as target:
                rows = copy_database(source, target)
        except DatabaseError as error:
            raise SettingsError(
                f"it is damaged ({error.orig}); restore an earlier backup", field="database"
            ) from error
        except Unavailable as error:
            raise Unavailable(f"{file} was not written: {_describe_cause(error)}") from error
        if os.path.lexists(file):  # it may have appeared during the copy
            raise already_exists
        partial.rename(file)
        sync_folder(file.parent)
    return rows


def restore_database(
    settings: ServerSettings, file: Path, force: bool
) -> tuple[BackupReconciliation, str | None]:
    """Make the backup in ``file`` the database, and upgrade it. Raises SettingsError, Unavailable.

    PostgreSQL must be empty. ``force``: replace a SQLite database. The second result is the folder
    that then holds the old one.

    The backup is first loaded into a temporary SQLite file, and updated there with what storage
    knows about the time since. Only then does it become the database, so a failure changes nothing.
    The first result lists what that update found.
    """
    sqlite_file = sqlite_path(settings.database_url)
    with (
        lock_database(settings.database_url),
        _temporary_file(sqlite_file or settings.state_dir / "restored.db") as staged_file,
    ):
        if sqlite_file is not None and sqlite_file.exists() and not force:
            raise SettingsError(
                f"{sqlite_file} already exists; add --force to replace it with the backup. "
                "KeepStep keeps the old file"
            )
        with maintenance.open_database(URL.create("sqlite", database=str(staged_file))) as staged:
            fence = _load_backup(file, staged)
            # Without the jobs' files, the update would take all jobs for deleted.
            require_files(SqlStore(staged), settings.storage)
            try:
                reconciliation = update_from_storage(SqlStore(staged), settings.storage, fence)
                if sqlite_file is None:  # PostgreSQL
                    with maintenance.open_database(settings.database_url) as target:
                        copy_database(staged, target)
            except SettingsError:
                raise
            except Exception as error:  # storage drivers raise anything
                raise Unavailable(f"nothing was restored: {_describe_cause(error)}") from error
        if sqlite_file is None:
            return reconciliation, None
        return reconciliation, _replace_database(sqlite_file, staged_file)


def _load_backup(file: Path, staged: Engine) -> int:
    """Copy the backup into ``staged``, upgrade it, take its lease, and return the fence."""
    if not file.is_file():
        raise SettingsError(
            f"{file} is not a file; name one that `keepstep db backup` wrote", field="FILE"
        )
    try:
        with backup_file(file.absolute(), "ro") as source, source.connect() as connection:
            integrity = connection.execute(text("PRAGMA integrity_check(1)")).scalar()
            if integrity != "ok":
                raise SettingsError(
                    f"{file} is damaged ({integrity}); use another backup", field="FILE"
                )
            copy_database(source, staged)
        schema.upgrade_schema(staged)
        return take_lease(staged, read_cluster(staged)).fence
    except (SQLAlchemyError, CommandError, Unavailable, schema.SchemaTooOldError) as error:
        raise SettingsError(
            f"cannot load {file} as a backup ({_describe_cause(error)}); "
            "use one that `keepstep db backup` wrote",
            field="FILE",
        ) from error


def _describe_cause(error: Exception) -> str:
    """Return what went wrong, in the words of the database driver if it has any."""
    # SQLAlchemy keeps the driver's own error in ``orig``.
    original = getattr(error, "orig", None) or getattr(error.__cause__, "orig", None) or error
    return str(original).strip()


def _replace_database(path: Path, new: Path) -> str | None:
    """Put ``new`` in place of the SQLite database ``path``.

    Return the folder that now holds the old one, which may be damaged; None if there was none.
    """
    candidates = (Path(f"{path}{suffix}") for suffix in ("", "-wal", "-shm"))
    old_files = [file for file in candidates if file.exists()]
    old_folder = None
    if old_files:
        old_folder = tempfile.mkdtemp(prefix=time.strftime("replaced-%Y-%m-%d-"), dir=path.parent)
    for file in old_files:  # link instead of move, so that there is a whole database at each moment
        os.link(file, f"{old_folder}/{file.name}")
    for file in set(old_files) - {path}:  # SQLite would apply the old log to the new file
        file.unlink()
    new.rename(path)
    sync_folder(path.parent)
    return old_folder


@contextmanager
def _temporary_file(beside: Path) -> Iterator[Path]:
    """Yield an empty, private file that can be renamed to ``beside``. Raises SettingsError."""
    try:
        with tempfile.TemporaryDirectory(prefix=f".{beside.name}.", dir=beside.parent) as folder:
            file = Path(folder, "partial.db").absolute()
            file.touch(mode=0o600)
            yield file
    except OSError as error:
        raise SettingsError(f"cannot write {beside}: {error.strerror}") from error
