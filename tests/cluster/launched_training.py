"""A training in a shared folder, for the tests of `keepstep launch` under a scheduler."""

import json
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path

from tests.cluster.conftest import SCRIPTS, wait_for

WAIT_S = 240


@dataclass(frozen=True)
class Step:
    step: int
    host: str
    pid: int


@dataclass(frozen=True)
class Training:
    folder: Path
    array_task: int = 0

    def install(self) -> None:
        shutil.copy(SCRIPTS / "notes_steps.py", self.folder / "train.py")

    def read_steps(self, rank: int = 0) -> list[Step]:
        """Return the steps that a rank has made, in all its starts."""
        notes = self.folder / f"steps-{self.array_task}-{rank}"
        return [Step(**json.loads(line)) for line in notes.read_text().split("\n")[:-1]] if notes.exists() else []

    def wait_for_step(self, step: int) -> None:
        wait_for(f"step {step}", lambda: any(each.step >= step for each in self.read_steps()), WAIT_S)

    def wait_for_checkpoint(self) -> None:
        wait_for("a checkpoint", lambda: list(self.folder.glob(".keepstep/*/jobs/*/checkpoints/*/manifest.json")), WAIT_S)

    def count_starts_from_scratch(self) -> int:
        return sum(each.step == 1 for each in self.read_steps())

    def wait_for_restart(self) -> None:
        wait_for("a step of new ranks", lambda: len({(each.host, each.pid) for each in self.read_steps()}) > 1, WAIT_S)

    def count_repeated_steps(self) -> int:
        return sum(before.step + 1 - after.step for before, after in pairwise(self.read_steps()))

    def hurry(self) -> None:
        (self.folder / "hurry").touch()

    def read_weights(self) -> str:
        return (self.folder / f"weights-{self.array_task}").read_text()


@cache
def train_under_torchrun() -> str:
    """Return the weights of an undisturbed training on two ranks."""
    with tempfile.TemporaryDirectory() as folder:
        training = Training(Path(folder))
        training.install()
        training.hurry()
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
        subprocess.run([*torchrun, "train.py"], cwd=folder, check=True, timeout=WAIT_S)
        return training.read_weights()
