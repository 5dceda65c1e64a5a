"""Runs a script as a job on a real group, from its bundle to its end."""

import asyncio
import shutil
import sys
import zipfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from orchestrator.storage.files import JobFileReader
from tests.workers.local_agents import local_spec
from tests.workers.local_group import Group
from workers.contract.group_spec import Assignment, ResumePolicy
from workers.contract.messages import Outcome
from workers.contract.secrets import Secrets
from workers.policy.model.states import Ended
from workers.preparation.working_dir import job_home
from workers.storage.folders import open_folder

PRELUDE = """
import os, pickle, sys, time
from pathlib import Path
rank, generation = int(os.environ["KEEPSTEP_RANK"]), int(os.environ["KEEPSTEP_GENERATION"])
def kill(): os.kill(os.getpid(), 9)
"""


class Jobs:
    """Runs one group after the other. The attributes are those of the last."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder, self.patch = folder, patch

    def run(
        self, script: str, resume: ResumePolicy | None = None, shell: str = "", interrupt: Assignment | None = None, **changes: Any
    ) -> Outcome | None:
        """``shell``: a script that is the job's command. ``interrupt``: what the server asks for after the third step."""
        with zipfile.ZipFile(bundle := self.folder / "code.zip", "w") as packed:
            packed.writestr("train.py", PRELUDE + script)
            packed.writestr("train.sh", f"PATH={Path(sys.executable).parent}:$PATH\n{shell}")
        if shell:
            changes["command"] = ("bash", "train.sh")
        spec = local_spec(self.folder / "job", bundle_url=str(bundle), **changes)
        self.spec = replace(spec, restart=replace(spec.restart, resume=resume), bundle_url=None if spec.in_place else spec.bundle_url)
        asyncio.run(self._run(interrupt))
        if spec.storage_url.startswith("s3:"):
            shutil.rmtree(job_home(spec.storage_url, spec.job_id), ignore_errors=True)
        self.events = "\n".join(f"{event.reason}: {event.message}" for event in self.group.event_log.events)
        return self.group.ending.outcome

    async def _run(self, interrupt: Assignment | None) -> None:
        running = Group(self.spec, self.patch)
        try:
            if interrupt:
                await running.until(lambda: (running.coordinator.group.progress.reached_step or 0) >= 3, within=100)
                await running.coordinator.assign(interrupt, Secrets(), 1)
            await running.until(lambda: isinstance(running.coordinator.group.state, Ended), within=100)
            if running.coordinator.group.ending.outcome in (Outcome.SUCCEEDED, Outcome.FAILED):
                await running.until(lambda: open_folder(self.spec.storage_url).size("outcome.json"))
            self.group = running.coordinator.group
        finally:
            running.kill_coordinator()
            await running.lose_agents()

    def run_next_attempt(self, script: str, **changes: Any) -> Outcome | None:
        """Continue the last job, as the server does after a suspend or a preemption."""
        group = self.group
        earlier = {"job_id": self.spec.job_id, "attempt": self.spec.attempt + 1, "first_generation": group.generation.number + 1}
        progress = {"prior_best_step": group.progress.best_step, "prior_protection": group.protection}
        return self.run(script, **earlier | progress | changes)

    def list_files(self, top: str) -> list[str]:
        files = JobFileReader(self.spec.job_id, self.spec.storage_url, self.spec.outputs)
        return [file.path.removeprefix(f"{top}/") for file in files.list_files_below(top)]

    def download(self, path: str) -> bytes:
        files = JobFileReader(self.spec.job_id, self.spec.storage_url, self.spec.outputs)
        (file,) = files.find(path)
        return b"".join(files.read(file, 0, file.bytes))


@pytest.fixture
def jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Jobs:
    return Jobs(tmp_path, monkeypatch)
