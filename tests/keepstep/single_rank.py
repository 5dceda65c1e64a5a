"""Stands in for the cluster around one rank of ``tests/promises/scripts``, so that a kill and a resume take a second."""

import os
import signal
from dataclasses import dataclass
from pathlib import Path

from keepstep.protocol.notes import read_notes
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.verification import Verification, read_verdict
from tests.keepstep.frameworks.exact_resume import newest_complete_step
from tests.keepstep.warm import WarmLauncher
from tests.promises.bare import SCRIPTS, find_weights

JOB_ID = f"job-{os.getpid()}"


@dataclass(frozen=True)
class TrainingResult:
    weights: str  # a digest
    steps: list[int]  # all that the script has run, with repetitions
    warnings: set[str]  # the reasons that a job would show


@dataclass(frozen=True)
class SingleRank:
    launcher: WarmLauncher
    shm: Path
    folder: Path

    def train_bare(self, command: str) -> str:
        """Run a command outside of a job, and return the digest of its weights."""
        (self.folder / "bare").mkdir()
        self.launcher.alone(f"{SCRIPTS}/{command}", self.folder / "bare", KEEPSTEP_CALLBACKS="0")
        return find_weights(self.launcher.text(0))

    def train(self, command: str, kill_at: int | None = None) -> TrainingResult:
        """Run a command to its end. After the kill, repeat the last finished step, as a job's first recovery does."""
        notes = self.folder / JOB_ID
        notes.mkdir()
        (notes / "hurry").touch()
        env = {"CWD": str(self.folder), "NOTES": str(self.folder), "KEEPSTEP_JOB_ID": JOB_ID}
        restore = None
        if kill_at:
            (notes / f"die-{kill_at}").touch()
            self.launcher.run(self.shm, 1, f"{SCRIPTS}/{command}", [-signal.SIGKILL], **env)
            for semaphore in Path("/dev/shm").glob(f"sem.{JOB_ID}-*"):  # as a node does after a job
                semaphore.unlink()
            restore = {"step": newest_complete_step(self.shm, 1) - 1, "source": "memory"}
        self.launcher.run(self.shm, 1, f"{SCRIPTS}/{command}", [0], restore, **env)
        steps = list(map(int, (notes / "steps-0").read_text().split()))
        return TrainingResult(find_weights(self.launcher.text(0)), steps, self._read_warnings())

    def _read_warnings(self) -> set[str]:
        reasons = {reason for _, reason, _ in read_notes(self.shm, ()).values()} - {EventReason.STAGE_STARTED}
        verdict = read_verdict(self.shm, 0, self.launcher.generation)
        if verdict and verdict.verification is Verification.DIFFERS:
            reasons.add(EventReason.RESUME_DIFFERS)
        return set(map(str, reasons))
