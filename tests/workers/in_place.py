"""Runs a script in place on a real group, with this process as its `keepstep launch`."""

import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from orchestrator.jobs.service.submission import new_job_id
from tests.workers.local_jobs import PRELUDE, Jobs
from workers.contract.group_spec import InPlace
from workers.contract.messages import Outcome
from workers.system.caller import CALLER_SOCKET, Caller, serve_caller


class InPlaceJobs(Jobs):
    """``work`` is the user's folder. ``caller`` counts from the next run on."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch, sockets: Path) -> None:
        super().__init__(folder, patch)
        self.work, self._sockets = folder / "project", sockets
        self.work.mkdir()
        self.stdin, self.stdout, self.stderr = (folder / name for name in ("stdin", "stdout", "stderr"))
        streams = tuple(os.open(path, os.O_RDWR | os.O_CREAT) for path in (self.stdin, self.stdout, self.stderr))
        self.caller = Caller(str(self.work), sys.executable, {"PATH": os.defpath}, streams=streams)

    def run(self, script: str, *args: Any, restarts: int = 0, **changes: Any) -> Outcome | None:  # type: ignore[override]
        (self.work / "train.py").write_text(PRELUDE + script)
        path = self._sockets / str(len(os.listdir(self._sockets)))
        serve_caller(path, self.caller)
        self.patch.setenv(CALLER_SOCKET, str(path))
        job_id = changes.get("job_id") or new_job_id()
        home = self.work / ".keepstep/run/jobs" / job_id
        fields: dict[str, Any] = {"command": (self.caller.python, "train.py"), "job_id": job_id, "storage_url": str(home)}
        fields["in_place"] = InPlace(restarts)
        return super().run(script, *args, **fields | changes)

    def retry(self, script: str) -> Outcome | None:
        return self.run(script, prior_protection=self.group.protection.for_retry(in_place=True))

    @property
    def message(self) -> str:
        return self.group.ending.message


@pytest.fixture
def launched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[InPlaceJobs]:
    with tempfile.TemporaryDirectory(prefix="keepstep-test-") as sockets:  # a short path
        jobs = InPlaceJobs(tmp_path, monkeypatch, Path(sockets))
        streams = jobs.caller.streams
        yield jobs
        for stream in streams:
            os.close(stream)
