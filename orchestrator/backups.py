"""Backs up and restores the database. A backup is one SQLite file, whichever database it comes from.

Both work on a temporary file, so an interruption leaves nothing half-made in place.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from sqlalchemy import URL, Engine, text
from sqlalchemy.exc import DatabaseError

from keepstep.client.errors import SettingsError
from orchestrator import maintenance
from orchestrator.adapters.db import schema
from orchestrator.adapters.db.copying import backup_file, copy_database
from orchestrator.adapters.db.engine import sqlite_path
from orchestrator.adapters.db.leases import OtherServer, SqlLeases, only_server
from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.storage.home import require_home
from orchestrator.core.group_spec import roots, storage_url
from orchestrator.core.model import Job
from orchestrator.core.restored import catch_up
from orchestrator.core.states import Desired
from orchestrator.errors import Unavailable
from orchestrator.settings import Settings
from workers.checkpoint.owner import read_owner
from workers.checkpoint.storage import open_folder


@dataclass(frozen=True)
class Restored:
    """``continuing``: ids of the jobs that the next server runs. ``unknown``: ids of jobs that have a folder in storage, but are not in the
    backup. ``previous``: the folder with the replaced SQLite database."""

    continuing: list[str]
    unknown: list[str]
    previous: str | None


def back_up(settings: Settings, file: Path) -> int:
    """Write the database to a new ``file`` that only you can read. Return the number of rows. Raises SettingsError, Unavailable."""
    if os.path.lexists(file):
        raise SettingsError(f"FILE: {file} already exists; choose a new name, so that the older backup stays")
    if not maintenance.database_exists(settings):
        raise SettingsError(f"there is no database at {settings.database_url}; check --state-dir and KEEPSTEP_DATABASE_URL")
    with maintenance.database(settings.database_url) as source, _temporary(file) as partial:
        with backup_file(partial, "rw") as target:
            rows = copy_database(source, target)
        partial.rename(file)
    return rows


def restore(settings: Settings, file: Path, force: bool) -> Restored:
    """Make the backup in ``file`` the database, and upgrade it. Raises SettingsError, Unavailable.

    PostgreSQL must be empty. ``force``: move an existing SQLite database aside."""
    path = sqlite_path(settings.database_url)
    with _no_server(settings), _temporary(path or settings.state_dir / "restored.db") as partial:
        if path is not None and path.exists() and not force:
            raise SettingsError(f"{path} already exists; add --force to replace it with the backup. KeepStep keeps the old file")
        with maintenance.database(URL.create("sqlite", database=str(partial))) as staged:
            _load(file, staged)
            continuing, unknown = _catch_up(staged, settings.storage)
            if path is None:
                with maintenance.database(settings.database_url) as target:
                    copy_database(staged, target)
        return Restored(continuing, unknown, None if path is None else _replace(path, partial))


def _load(file: Path, staged: Engine) -> None:
    if not file.is_file():
        raise SettingsError(f"FILE: {file} is not a file; name one that `keepstep db backup` wrote")
    try:
        with backup_file(file.absolute(), "ro") as source, source.connect() as connection:
            if (found := connection.execute(text("PRAGMA integrity_check(1)")).scalar()) != "ok":
                raise SettingsError(f"FILE: {file} is damaged ({found}); use another backup")
            copy_database(source, staged)
    except (DatabaseError, schema.SchemaTooOld) as error:
        why = error.orig if isinstance(error, DatabaseError) else "it has no tables of KeepStep"
        raise SettingsError(f"FILE: cannot read {file} as a backup ({why}); name a file that `keepstep db backup` wrote") from error
    schema.upgrade(staged)


def _catch_up(staged: Engine, storage: str) -> tuple[list[str], list[str]]:
    """Account for what happened since the backup. Return the first two fields of ``Restored``."""
    store, now = SqlStore(staged), time.time()
    require_home(store, storage)
    # Coordinators refuse a fence below the newest that they saw. That one is lost, but fences grow more slowly than milliseconds.
    fence = SqlLeases(staged).reset(at_least=int(now * 1000))
    jobs, attempts = store.open_jobs()
    try:
        folders = open_folder(roots(storage).jobs).folders()
        owners = {job.id: read_owner(storage_url(job.id, job.spec, roots(storage))) for job in jobs if not job.state.final}
    except Exception as error:  # storage drivers raise anything
        raise Unavailable(f"storage: cannot read what the jobs did since the backup, so nothing was restored: {error}") from error
    for job in jobs:
        attempt, owner = attempts.get(job.id), owners.get(job.id)
        while owner and owner.job_id == job.id and (step := catch_up(job, attempt, owner.attempt, owner.generation, now)):
            job, attempt = store.save_step(step, fence), step.attempt
    return [job.id for job in jobs if _continues(job)], sorted(name for name in folders if store.job(name) is None)


def _continues(job: Job) -> bool:
    return not job.state.final and job.desired is Desired.RUN


def _replace(path: Path, new: Path) -> str | None:
    """Put ``new`` in place of the SQLite database ``path``. Return the folder that now holds the old one, which may be damaged."""
    old = [file for suffix in ("", "-wal", "-shm") if (file := Path(f"{path}{suffix}")).exists()]  # an old log would corrupt the new file
    aside = tempfile.mkdtemp(prefix=time.strftime("replaced-%Y-%m-%d-"), dir=path.parent) if old else None
    for file in old:
        file.rename(f"{aside}/{file.name}")
    new.rename(path)
    return aside


@contextmanager
def _no_server(settings: Settings) -> Iterator[None]:
    try:
        with only_server(settings.database_url):
            yield
    except OtherServer:
        raise SettingsError("a server uses this database; stop it with `keepstep down`, then restore") from None


@contextmanager
def _temporary(beside: Path) -> Iterator[Path]:
    """Yield an empty, private file that can be renamed to ``beside``. Raises SettingsError."""
    try:
        with tempfile.TemporaryDirectory(prefix=f".{beside.name}.", dir=beside.parent) as folder:
            (file := Path(folder, "partial.db").absolute()).touch(mode=0o600)
            yield file
    except OSError as error:
        raise SettingsError(f"cannot write {beside}: {error.strerror}") from error
