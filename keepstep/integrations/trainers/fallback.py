"""Lets a trainer without snapshots resume from its own newest checkpoint.

A folder may hold the checkpoints of other runs, and many scripts choose a new one at each start. So
each training records what it writes. Importing this module loads no framework.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import uuid
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.common.records import CONCURRENT, find_record, has_record
from keepstep.integrations.trainers.resizing import SizeObstacle, keep_size
from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.run.claim import is_worker
from keepstep.run.stages.caller import StageCaller
from keepstep.run.stages.sequence import AmbiguousStage, describe_guess, is_only_later
from keepstep.run.step_down import leave_warning
from keepstep.state.saved_stages import StageKey, StageSummary, find_saved_stage
from keepstep.system.nfs import revalidate


class OwnCheckpoint(NamedTuple):
    """A file or folder that a trainer has written. ``details`` are plain values for its resume."""

    path: str
    written_at: int | None  # see ``_read_write_time``
    details: Any


@dataclass
class _Record:
    """What one training has written."""

    file_name: str
    key: dict[str, Any]
    start: list[str | None]  # the attempt and the generation in which it last began
    is_finished: bool = False
    checkpoints: list[Any] = field(default_factory=list)  # each an OwnCheckpoint, oldest first


class CheckpointFallback:
    """The own checkpoints of the training that ``caller`` begins in a job.

    A restart finds them by the same rule as a saved state. Only the trainer's first process
    ``is_writer``. The others find and record nothing.
    """

    def __init__(self, caller: StageCaller, is_writer: bool) -> None:
        self._config = read_environment()
        self._folder = find_record(self._config, f"checkpoints-{self._config.position.rank}")
        self._is_recording = False
        self._has_run_before = False
        self._record = self._begin_record(caller) if is_writer and not is_worker() else None
        self._write_record()

    def _begin_record(self, caller: StageCaller) -> _Record:
        start = [os.environ.get(f"KEEPSTEP_{name}") for name in ("ATTEMPT", "GENERATION")]
        records = []
        for file in revalidate(self._folder).glob("*.json"):
            with contextlib.suppress(OSError, ValueError, TypeError):
                records.append(_Record(**json.loads(file.read_text())))
        begun = [StageKey(**record.key) for record in records if record.start == start]
        key = caller.key.after(begun)
        saved = [StageSummary(StageKey(**each.key), 0, each.is_finished) for each in records]
        index = find_saved_stage(key, saved, is_first=not begun, is_retry=False)
        if index is None:
            return _Record(f"{uuid.uuid4().hex}.json", asdict(key), start)
        self._has_run_before = True
        caller = replace(caller, key=key)
        guess = describe_guess(caller, saved, index)
        if guess and records[index].checkpoints and not is_only_later(caller, saved, index):
            raise AmbiguousStage(guess)  # no step is repeated from a trainer's own checkpoint
        return replace(records[index], key=asdict(key), start=start)

    def _is_possible(self) -> bool:
        """Whether a restart can tell this training from the others of its job."""
        return not is_worker() and not has_record(self._config, CONCURRENT)

    def list_checkpoints(self) -> list[OwnCheckpoint]:
        """Return the recorded checkpoints that nothing has overwritten since, newest first."""
        if self._record is None or not self._is_possible():
            return []
        recorded = map(OwnCheckpoint._make, reversed(self._record.checkpoints))
        return [each for each in recorded if _read_write_time(each.path) == each.written_at]

    def take_over(self, obstacle: ProtectionReport, missing_setting: str = "") -> ProtectionReport:
        """Record checkpoints from now on, and return the protection that they give.

        ``obstacle`` says why there are no snapshots. ``missing_setting`` is the change that would
        make the trainer write checkpoints from which it can resume, unless it does.
        """
        keep_size(SizeObstacle(obstacle.reason, obstacle.remedy))
        self._is_recording = True
        if missing_setting:
            reason = f"{obstacle.reason}, and the trainer saves no checkpoint to resume from"
            remedy = f"{missing_setting}. For snapshots: {obstacle.remedy}"
            return ProtectionReport(ProtectionLevel.NONE, reason, remedy)
        if self._has_run_before and not self.list_checkpoints():
            leave_warning(
                EventReason.STARTED_OVER, "A training had no checkpoint yet, and started over"
            )
        level = ProtectionLevel.OWN_CHECKPOINTS if self._is_possible() else ProtectionLevel.NONE
        return replace(obstacle, level=level)

    def add(self, path: str | Path, details: Any = None) -> None:
        """Record a complete checkpoint, if the fallback has taken over."""
        if self._record is None or not self._is_recording:
            return
        path = str(path) if "://" in str(path) else os.path.abspath(path)
        written_at = _read_write_time(path)
        if written_at is not None:  # a subclass may have saved elsewhere
            older = [each for each in reversed(self.list_checkpoints()) if each.path != path]
            self._record.checkpoints = [*older, OwnCheckpoint(path, written_at, details)]
            self._write_record()
            self._tell_agent()

    def _tell_agent(self) -> None:
        """Show that the job has something to resume from, which a rehearsal waits for."""
        assert self._config.shm is not None
        with contextlib.suppress(OSError):
            NodeFiles(self._config.shm).trainer_checkpoint(self._config.position.generation).touch()

    def finish(self) -> None:
        """Record that the training has ended, so that no other one takes its checkpoints."""
        if self._record:
            self._record.is_finished = True
            self._write_record()

    def _write_record(self) -> None:
        if self._record is None:
            return
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            text = json.dumps(asdict(self._record))
            write_atomically(self._folder / self._record.file_name, text.encode())
        except OSError as error:
            if self._is_recording:
                print(f"keepstep: A restart will miss this checkpoint: {error}", file=sys.stderr)


def _read_write_time(path: str) -> int | None:
    """Return when a checkpoint's first file was written, in nanoseconds. None if it is gone.

    Other ranks may still add files, but whoever overwrites a checkpoint begins with the first.
    """
    try:
        if "://" in path:
            from fsspec.core import url_to_fs

            file_system, name = url_to_fs(path)
            return 0 if file_system.exists(name) else None
        files = filter(Path.is_file, [revalidate(Path(path)), *Path(path).rglob("*")])
        return min((file.stat().st_mtime_ns for file in files), default=None)
    except OSError:
        return None
