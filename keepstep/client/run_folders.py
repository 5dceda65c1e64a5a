"""The files in which `keepstep launch` keeps its runs. Each run has a folder in `.keepstep/`:

    NAME/jobs/ID/              a job's checkpoints and logs; the newest job is the current one
    NAME/jobs/ID/launch.json   its ``JobRecord``
    NAME/inputs/N.jsonl        the code and configuration that the run's Nth launch has used
    NAME/launches/N/           the state folder of the server of the run's Nth launch

SQLite's locks and WAL do not work between machines. So no database is opened by a second process:
each server gets a copy of the last one's.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from keepstep.client.errors import BadInput
from keepstep.protocol.node_files import write_atomically
from keepstep.system.nfs import revalidate

if TYPE_CHECKING:
    from keepstep.schemas import Job

RUNS_FOLDER = ".keepstep"
OWN_FOLDERS = ("jobs", "inputs", "installations", "launches")  # of a run
DATABASE = "keepstep.db"
RECORD = "launch.json"
HEARTBEAT = "heartbeat"  # a launch keeps writing this file in its state folder, and ends without it
LEASE_S = 30.0  # this long after the last heartbeat, all ranks have ended
FRESH_S = 10.0  # a run is live while its heartbeat is younger
# A ``Job``, with ``is_interrupted`` and ``checkpoint_bytes``.
ListedJob = dict[str, Any]
INTERRUPTED = {
    "state": "SUSPENDED",
    "reason": "Suspended",
    "message": "it was interrupted; to continue it, run the same `keepstep launch` again",
}
REPLACED = {
    "state": "CANCELLED",
    "reason": "Cancelled",
    "message": "it was interrupted, and a later launch has replaced it",
}
NOT_TRAINING: ListedJob = {"nodes": [], "steps_per_second": None, "estimated_end_at": None}


@dataclass(frozen=True)
class JobRecord:
    """What `launch` last knew about a job. Reading it needs no server."""

    job: Job
    is_finished: bool  # a job that was interrupted may have SUCCEEDED without that
    allocation: str  # the scheduler's name for the job that ran it last, or empty
    restart_id: int  # differs after each requeue of that
    task: str = ""  # its place in an array or among pods that train separately
    inputs: str = ""  # the file in `inputs/` of the launch that ran it last
    stalled_launches: int = 0  # of that allocation in a row, up to this one, that saved nothing new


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

    def read_heartbeat(self) -> float:
        """Return the Unix time of the newest launch's last heartbeat; 0 if it has left none."""
        try:
            return revalidate(self.list_launches()[-1] / HEARTBEAT).stat().st_mtime
        except (IndexError, FileNotFoundError):
            return 0.0

    def is_live(self) -> bool:
        return time.time() - self.read_heartbeat() < FRESH_S

    def has_job(self, name_or_id: str) -> bool:
        return name_or_id in (self.path.name, *(job.name for job in self._list_job_folders()))

    def _list_job_folders(self) -> list[Path]:
        return [*revalidate(self.path / "jobs").glob("job-*")]

    def count_checkpoint_bytes(self, job_id: str = "*") -> int:
        """Return the size of one job's checkpoints in the run's folder, or of all jobs'."""
        total = 0
        for path in self.path.glob(f"jobs/{job_id}/checkpoints/*/*"):
            with suppress(FileNotFoundError):  # a live job removes its old ones
                total += path.lstat().st_size
        return total

    def list_jobs(self) -> list[ListedJob]:
        """Return the run's jobs as they are now, oldest first."""
        records = self.read_records()
        jobs = []
        for record in records:
            job = cast("ListedJob", record.job)
            is_current = record is records[-1]
            has_ended = record.is_finished or job["state"] in ("FAILED", "CANCELLED")
            job["is_interrupted"] = not has_ended and not (is_current and self.is_live())
            job["checkpoint_bytes"] = self.count_checkpoint_bytes(job["id"])
            if job["is_interrupted"]:
                job |= (INTERRUPTED if is_current else REPLACED) | NOT_TRAINING
            jobs.append(job)
        return jobs

    def delete_job(self, job_id: str) -> None:
        """Remove a job of a run that is not live, and the run with its last job.

        Raises BadInput.
        """
        records = {record.job["id"]: record for record in self.read_records()}
        folder = self.path / "jobs" / job_id
        if folder not in self._list_job_folders():
            raise BadInput(
                f"{job_id!r} is not a job id of this run; deletion is final, so it needs the id; "
                "run `keepstep ls` to see it"
            )
        os.utime(self.path)  # to read the clock of the file server, because ours may differ
        if self.path.stat().st_mtime - self.read_heartbeat() < LEASE_S:
            raise BadInput(f"the job's ranks may still run; try again in {LEASE_S:g} s")
        for pin in folder.glob("checkpoints/*/pinned"):
            raise BadInput(f"a checkpoint of {job_id} is pinned; to unpin it, remove {pin}")
        for other_id, other in records.items():
            origin = other.job["origin"]
            needs_origin = other.job["checkpoint_step"] is None and not other.is_finished
            if needs_origin and origin and origin["job_id"] == job_id:
                raise BadInput(f"{other_id} starts from a checkpoint of {job_id}; delete it first")
        # These go first, so that `ls` still shows what an interrupted deletion has left.
        shutil.rmtree(folder / "checkpoints", ignore_errors=True)
        shutil.rmtree(folder)
        if not self._list_job_folders():
            for name in OWN_FOLDERS:
                shutil.rmtree(self.path / name, ignore_errors=True)
            with suppress(OSError):  # the script may have saved its results there too
                self.path.rmdir()


def list_runs(runs_folder: Path) -> list[RunFolder]:
    return [RunFolder(path.parent) for path in sorted(revalidate(runs_folder).glob("*/launches"))]
