"""Upgrades a changed copy of the database of 0.3."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

from orchestrator import maintenance
from orchestrator.settings import ServerSettings


def upgrade_with(folder: Path, change: str, query: str, recorded: str = "backup.db") -> list[str]:
    """Change the database of 0.3, upgrade it, and return a column."""
    path = shutil.copyfile(Path(__file__).parent / "0.3" / recorded, folder / "keepstep.db")
    with closing(sqlite3.connect(path)) as database:
        database.executescript(change)
    maintenance.upgrade_database(ServerSettings(state_dir=folder))
    with closing(sqlite3.connect(path)) as database:
        return [value for (value,) in database.execute(query)]
