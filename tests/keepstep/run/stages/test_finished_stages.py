"""The state of a finished training never goes to a different one."""

import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from keepstep.frameworks.base import PlainAdapter
from keepstep.protocol.rank_config import TORCHRUN_VARIABLE, read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run
from keepstep.run.stages import caller
from keepstep.run.stages.sequence import AmbiguousStage

STEPS = 2
RETRY = {"job": "job-2", "is_retry": True}


@dataclass
class Rank:
    shm: Path
    patch: pytest.MonkeyPatch
    step: int = 0

    def start(self, *commands: str, job: str = "job-1", shell: str = "run.sh", is_retry: bool = False, dies: bool = False) -> list[int]:
        """Run a training for each command, and return the steps that each got back."""
        StatusPage.create(self.shm / "board-0", 0, 0)
        self.patch.setenv("KEEPSTEP_JOB_ID", job)
        self.patch.setattr(os, "getsid", lambda _: os.getppid() if shell else os.getpid())
        self.patch.setattr(caller, "_list_added_variables", lambda _: [])
        restore = json.dumps({"step": self.step, "source": "memory", "is_retry": is_retry} if self.step else None)
        config = read_environment({"KEEPSTEP_SHM": str(self.shm), "KEEPSTEP_SNAPSHOT_EVERY": "1", "KEEPSTEP_RESTORE": restore})
        restored = []
        for command in commands:
            self.patch.setenv("KEEPSTEP_STAGE", command if command.startswith("saved-") else "")
            self.patch.setattr(sys, "orig_argv", ["python", "train.py", *command.split()])
            run = Run(config, PlainAdapter())
            restored.append(run.restore(total=0).step)
            while run.steps < STEPS:
                run.step()
            self.step = run.job_steps
            if not dies:
                run.close()
        return restored


@pytest.fixture
def rank(shm: Path, monkeypatch: pytest.MonkeyPatch, clean_environment: None) -> Rank:
    monkeypatch.setattr(caller, "find_calls", lambda **_: [])  # all starts come from one place
    monkeypatch.setenv(TORCHRUN_VARIABLE, '{"MASTER_PORT": "29500"}')
    return Rank(shm, monkeypatch)


@pytest.mark.parametrize(
    ("before", "after", "dies", "steps"),
    [
        ("2026-03-01", "2026-03-02", False, 0),
        ("--rank 8", "--rank 16", False, 0),
        ("2026-03-01", "2026-03-01", False, STEPS),
        ("MASTER_PORT=1", "MASTER_PORT=2", False, STEPS),
        ("2026-03-01", "2026-03-02", True, STEPS),
    ],
)
def test_only_an_unfinished_stage_may_change_its_command(rank: Rank, before: str, after: str, dies: bool, steps: int) -> None:
    rank.start(before, dies=dies)
    assert rank.start(after) == [steps]


@pytest.mark.parametrize("saved", [["pretrain 40", "finetune 20"], ["pretrain 40"]])
@pytest.mark.parametrize("shell", ["", "other.sh"])
def test_a_retry_of_only_a_later_stage_is_refused(rank: Rank, saved: list[str], shell: str) -> None:
    rank.start(*saved)
    with pytest.raises(AmbiguousStage):
        rank.start("finetune 30", shell=shell, **RETRY)


def test_a_stage_keeps_its_state_on_another_node(rank: Rank) -> None:
    rank.patch.setenv(TORCHRUN_VARIABLE, '{"MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "29500"}')
    rank.start("--dist-url tcp://10.0.0.1:29500")
    rank.patch.setenv(TORCHRUN_VARIABLE, '{"MASTER_ADDR": "10.0.0.2", "MASTER_PORT": "29777"}')
    assert rank.start("--dist-url tcp://10.0.0.2:29777") == [STEPS]


def test_a_retry_may_change_its_folder_and_add_a_stage(rank: Rank) -> None:
    rank.start("pretrain --out /job-1")
    assert rank.start("pretrain --out /job-2", "finetune", **RETRY) == [STEPS, 0]


def test_a_retry_can_choose_a_stage_by_its_number(rank: Rank) -> None:
    rank.start("pretrain", "finetune --lr 1")
    assert rank.start("pretrain", "saved-2", **RETRY) == [STEPS, STEPS]


def test_a_finished_stage_keeps_the_state_that_start_from_has_given_it(rank: Rank) -> None:
    rank.start("pretrain")
    rank.start("other", "finetune", job="job-2")
    assert rank.start("other", "finetune", job="job-2") == [STEPS, STEPS]
