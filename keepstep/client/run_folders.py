"""The files in which `keepstep launch` keeps its runs. Each run has a folder in `.keepstep/`:

    NAME/jobs/ID/              a job's checkpoints and logs; the newest job is the current one
    NAME/jobs/ID/launch.json   its ``JobRecord``
    NAME/launches/N/           the state folder of the server of the run's Nth launch

SQLite's locks and WAL do not work between machines. So no database is opened by a second process:
each server gets a copy of the last one's.
"""

from __future__ import annotations

import json
import shutil
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from keepstep.protocol.node_files import write_atomically
from keepstep.system.nfs import revalidate

if TYPE_CHECKING:
    from keepstep.schemas import Job

RUNS_FOLDER = ".keepstep"
DATABASE = "keepstep.db"
RECORD = "launch.json"
HEARTBEAT = "heartbeat"  # a launch keeps writing this file in its state folder, and ends without it
LEASE_S = 30.0  # this long after the last heartbeat, all ranks have ended


@dataclass(frozen=True)
class JobRecord:
    """What `launch` last knew about a job. Reading it needs no server."""

    job: Job
    is_finished: bool  # a job that was interrupted may have SUCCEEDED without that
    allocation: str  # the scheduler's name for the job that ran it last, or empty
    requeues: int  # how often the scheduler had restarted that by then


@dataclass(frozen=True)
class RunFolder:
    path: Path

    def read_records(self) -> list[JobRecord]:
        """Return the records of the run's jobs, oldest first."""
        records = []
        for folder in revalidate(self.path / "jobs").glob("job-*"):
            with suppress(FileNotFoundError):
                records.append(JobRecord(**json.loads(revalidate(folder / RECORD).read_bytes())))
        return sorted(records, key=lambda record: record.job["created_at"])

    def write_record(self, record: JobRecord) -> None:
        folder = self.path / "jobs" / record.job["id"]
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(folder / RECORD, json.dumps(asdict(record)).encode(), fsync=True)

    def list_launches(self) -> list[Path]:
        """Return the state folders that are left of the run's launches, oldest first."""
        folders = revalidate(self.path / "launches").glob("[0-9]*")
        return sorted(folders, key=lambda folder: int(folder.name))

    def copy_database(self, state_dir: Path) -> None:
        """Copy the newest database, if the run has one. A crash leaves no half copy."""
        for launch in reversed(self.list_launches()):
            if revalidate(launch / DATABASE).exists():
                with suppress(FileNotFoundError):
                    shutil.copy(launch / f"{DATABASE}-wal", state_dir)
                Path(shutil.copy(launch / DATABASE, state_dir / "copy")).replace(
                    state_dir / DATABASE
                )
                return


def list_runs(runs_folder: Path) -> list[RunFolder]:
    return [RunFolder(path.parent) for path in sorted(revalidate(runs_folder).glob("*/launches"))]
