"""Upgrades a changed copy of a release's database."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

from orchestrator import maintenance
from orchestrator.settings import ServerSettings


def upgrade_with(folder: Path, change: str, query: str, recorded: str = "0.3/backup.db") -> list[str]:
    """Change a recorded database, upgrade it, and return a column."""
    path = shutil.copyfile(Path(__file__).parent / recorded, folder / "keepstep.db")
    with closing(sqlite3.connect(path)) as database:
        database.executescript(change)
    maintenance.upgrade_database(ServerSettings(state_dir=folder))
    with closing(sqlite3.connect(path)) as database:
        return [value for (value,) in database.execute(query)]
