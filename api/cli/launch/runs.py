"""Finds the run that a command means, keeps other launches out of it, and decides how it starts."""

import hashlib
import os
import shutil
import tempfile
import time
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING

from api.cli.launch.allocation import Allocation
from api.cli.launch.options import LaunchOptions, name_script
from api.cli.launch.terminal import pause, say
from keepstep.client.errors import BadInput
from keepstep.client.run_folders import HEARTBEAT, LEASE_S, JobRecord, RunFolder, list_runs
from keepstep.common.formatting import format_names
from keepstep.system.nfs import revalidate
from orchestrator.state_folder import prepare_state_dir

if TYPE_CHECKING:
    from keepstep.schemas import Job

HEARTBEAT_S = 2.0


class StillRunning(BadInput):
    """Another launch has the run."""


class Start(Enum):
    NEW = auto()
    CONTINUE = auto()
    FINISHED = auto()


def prepare_runs_folder(folder: Path) -> None:
    """Raises SettingsError."""
    if (folder / ".gitignore").exists() and list_runs(folder):
        with suppress(OSError):  # Kubernetes opens a volume to the pod's group at each mount
            folder.chmod(0o700)
    prepare_state_dir(folder)
    with suppress(FileExistsError), open(folder / ".gitignore", "x") as file:
        file.write("*\n")


def find_run(options: LaunchOptions, allocation: Allocation) -> RunFolder:
    """Return the run that this command starts or continues. Raises BadInput."""
    folder = os.path.relpath(os.getcwd(), options.state_dir)  # projects may share a --state-dir
    digest = hashlib.sha256(ascii((folder, options.command)).encode()).hexdigest()[:8]
    name = options.name or f"{name_script(options.command)}-{digest}"
    run = RunFolder(options.state_dir / "-".join(filter(None, (name, allocation.task))))
    may_be_requeue = allocation.id and allocation.restart_id
    if options.name or not may_be_requeue or run.read_records():
        return run
    return _find_requeued_run(options, allocation) or run


def _find_requeued_run(options: LaunchOptions, allocation: Allocation) -> RunFolder | None:
    """Return the run that our allocation had launched here with other arguments, such as a date.

    A batch script may launch several. Those that it has passed since its requeue are not meant.
    """
    own = [
        (record, run)
        for run in list_runs(options.state_dir)
        for record in run.read_records()[-1:]
        if (record.allocation, record.task) == (allocation.id, allocation.task)
    ]
    passed = [record.job["created_at"] for record, _ in own if not is_requeue(record, allocation)]
    differences = {
        run: len(set(record.job["spec"]["command"]) ^ set(options.command))
        for record, run in own
        if record.job["created_at"] > max(passed, default="")
        and name_script(record.job["spec"]["command"]) == name_script(options.command)
    }
    closest = [run for run, count in differences.items() if count == min(differences.values())]
    if len(closest) > 1:
        raise BadInput(
            f"this requeue could continue {format_names([run.path.name for run in closest])}, "
            "because its arguments have changed; give each launch its own --name"
        )
    if closest:
        _refuse_doubtful_end(closest[0], [record for record, _ in own])
    return closest[0] if closest else None


def _refuse_doubtful_end(guessed: RunFolder, own: list[JobRecord]) -> None:
    """Raise BadInput if this command may be a new training that follows a finished one.

    It cannot be new if the requeue has interrupted a later training of the batch script.
    """
    last = max(own, key=lambda record: record.job["created_at"])
    was_interrupted = not last.is_finished and last.job["state"] not in ("FAILED", "CANCELLED")
    if guessed.read_records()[-1].is_finished and not was_interrupted:
        raise BadInput(
            f"the run {guessed.path.name} has already finished before this requeue, but with other "
            "arguments. If this is another training, give it its own --name"
        )


def is_requeue(record: JobRecord, allocation: Allocation) -> bool:
    is_same = bool(allocation.id) and record.allocation == allocation.id
    return is_same and record.restart_id != allocation.restart_id


def begin_record(
    job: Job, earlier: JobRecord | None, allocation: Allocation, inputs: str
) -> JobRecord:
    """A launch counts as stalled until it saves, so that one that is killed counts too."""
    stalled = earlier.stalled_launches if earlier and is_requeue(earlier, allocation) else 0
    return JobRecord(
        job, False, allocation.id, allocation.restart_id, allocation.task, inputs, stalled + 1
    )


def begin_launch(run: RunFolder) -> Path:
    """Return a new state folder, with which this launch has the run. Raises StillRunning.

    Locks may outlive a dead node on NFS. So the newest folder has the run while its heartbeat goes
    on, and a launch that finds a newer folder than its own ends.
    """
    launches = run.path / "launches"
    launches.mkdir(parents=True, exist_ok=True)
    earlier = run.list_launches()
    if earlier:
        _await_end(run, earlier[-1] / HEARTBEAT)
    draft = Path(tempfile.mkdtemp(prefix=".", dir=launches))
    (draft / HEARTBEAT).write_text(os.uname().nodename)
    try:
        state_dir = draft.rename(launches / str(int(earlier[-1].name) + 1 if earlier else 1))
    except OSError:
        shutil.rmtree(draft)
        raise StillRunning(f"another launch has just started the run {run.path.name}") from None
    run.copy_database(state_dir)
    for folder in earlier[:-1]:
        shutil.rmtree(folder, ignore_errors=True)
    return state_dir


def has_lost_run(state_dir: Path) -> bool:
    """Return whether a newer launch has the run, or the run is deleted. False in an outage."""
    marker = state_dir.parents[2] / ".gitignore"  # storage that is not mounted has no files either
    was_mounted = os.path.exists(marker)
    try:
        names = os.listdir(revalidate(state_dir.parent))
    except OSError as error:
        return isinstance(error, FileNotFoundError) and was_mounted and os.path.exists(marker)
    return max(map(int, filter(str.isdecimal, names)), default=0) != int(state_dir.name)


def _await_end(run: RunFolder, heartbeat: Path) -> None:
    """Wait until an earlier launch must have ended. Raises StillRunning."""
    with suppress(FileNotFoundError):  # it has ended in order
        beat_at = revalidate(heartbeat).stat().st_mtime
        os.utime(run.path)  # to read the clock of the file server
        age_s = max(0.0, run.path.stat().st_mtime - beat_at)
        started_at = time.monotonic()
        for wait_s in (2 * HEARTBEAT_S, LEASE_S - age_s):
            if wait_s > 3 * HEARTBEAT_S:
                say(f"waiting {wait_s:.0f} s, until the last launch has certainly ended")
            while time.monotonic() - started_at < wait_s:
                pause(0.2)
                if revalidate(heartbeat).stat().st_mtime != beat_at:
                    raise StillRunning(
                        f"the run {run.path.name} is still running on {heartbeat.read_text()}; "
                        "stop it first, or start another one with --name"
                    )


def decide_start(
    record: JobRecord | None, changes: list[str], options: LaunchOptions, allocation: Allocation
) -> Start:
    """``changes``: what differs from the run's last launch. Raises BadInput."""
    if record is None:
        return Start.NEW
    was_requeued = is_requeue(record, allocation)
    if options.fresh and not was_requeued:
        return Start.NEW
    if was_requeued or not changes:
        if record.is_finished and options.rehearse and not record.job["spec"]["rehearse"]:
            raise BadInput("cannot test a run that has finished; add --fresh", field="--rehearse")
        return Start.FINISHED if record.is_finished else Start.CONTINUE
    if options.resume:
        return Start.CONTINUE
    job = record.job
    has_state = job["checkpoint_step"] or job["origin"] or job["protection"] == "own_checkpoints"
    may_have_state = job["protection"] == "snapshots" and job["state"] != "FAILED"
    if record.is_finished or not (has_state or may_have_state):
        return Start.NEW
    raise BadInput(
        f"the run {job['name']} is unfinished, and this has changed: {format_names(changes)}. "
        "Write `keepstep launch --resume ...` to continue it anyway, --fresh to start over, "
        "or --name for another run"
    )
