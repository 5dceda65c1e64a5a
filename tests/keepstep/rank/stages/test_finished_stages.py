"""The state of a finished training never goes to a different one."""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from keepstep.frameworks.plain import PlainAdapter
from keepstep.protocol.rank_config import TORCHRUN_VARIABLE, read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.rank.stages import caller
from keepstep.rank.stages.sequence import AmbiguousStage
from keepstep.run import Run
from keepstep.state.rank_local import RankLocalState
from keepstep.state.saved_stages import HYPERPARAMETERS, STAGES, unpack_stages
from keepstep.state.stage_keys import StageKey, may_take_finished, may_take_newest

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
        self.patch.setattr(caller, "_describe_shell", lambda: (shell, []))
        restore = json.dumps({"step": self.step, "source": "memory", "is_retry": is_retry} if self.step else None)
        config = read_environment({"KEEPSTEP_SHM": str(self.shm), "KEEPSTEP_SNAPSHOT_EVERY": "1", "KEEPSTEP_RESTORE": restore})
        restored = []
        for command in commands:
            self.patch.setattr(sys, "orig_argv", ["python", "train.py", *command.split()])
            run = Run(config, PlainAdapter())
            restored.append(run.restore(total=0).step)
            while run.steps < STEPS:
                run.step()
            self.step = run.job_steps
            if not dies:
                run._session.finish()
        for mark in self.shm.glob("finished-*"):  # the next start is on another node
            mark.unlink()
        return restored


@pytest.fixture
def rank(shm: Path, monkeypatch: pytest.MonkeyPatch, alone: None) -> Rank:
    monkeypatch.setattr(caller, "find_calls", lambda **_: [])  # all starts come from one place
    monkeypatch.setenv(TORCHRUN_VARIABLE, '{"MASTER_PORT": "1"}')
    return Rank(shm, monkeypatch)


@pytest.mark.parametrize(
    ("before", "after", "dies", "steps"),
    [
        ("2026-03-01", "2026-03-02", False, 0),
        ("--rank 8", "--rank 16", False, 0),
        ("2026-03-01", "2026-03-01", False, STEPS),
        ("HOST=a --dist-url tcp://a:1", "HOST=b --dist-url tcp://b:2", False, STEPS),
        ("MASTER_PORT=1", "MASTER_PORT=2", False, STEPS),
        ("2026-03-01", "2026-03-02", True, STEPS),
    ],
)
def test_only_an_unfinished_stage_may_change_its_command(
    rank: Rank, tmp_path: Path, before: str, after: str, dies: bool, steps: int
) -> None:
    rank.patch.setenv("KEEPSTEP_CACHE_DIR", str(tmp_path / "cache"))
    rank.start(before, dies=dies)
    assert rank.start(after) == [steps]


@pytest.mark.parametrize("saved", [["pretrain 40", "finetune 20"], ["pretrain 40"]])
@pytest.mark.parametrize("shell", ["", "other.sh"])
def test_a_retry_of_only_a_later_stage_is_refused(rank: Rank, saved: list[str], shell: str) -> None:
    rank.start(*saved)
    with pytest.raises(AmbiguousStage):
        rank.start("finetune 30", shell=shell, **RETRY)


def test_a_retry_may_change_its_folder_and_the_options_of_its_newest_stage(rank: Rank) -> None:
    rank.start("pretrain --out /job-1", "finetune --lr 1")
    assert rank.start("pretrain --out /job-2", "finetune --lr 2", **RETRY) == [STEPS, STEPS]


def test_a_retry_may_change_the_options_of_a_script_that_runs_directly(rank: Rank) -> None:
    rank.start("--lr 1", "--lr 1", shell="")
    assert rank.start("--lr 2", "--lr 2", shell="", **RETRY) == [STEPS, STEPS]


def test_start_from_gives_the_only_state_to_any_command(rank: Rank) -> None:
    rank.start("pretrain")
    assert rank.start("finetune", job="job-2", shell="") == [STEPS]


@pytest.mark.parametrize(("sources", "is_taken"), [("train:1", False), ("train:2", True)])
def test_only_an_edit_may_move_the_newest_stage(sources: str, is_taken: bool) -> None:
    saved = StageKey("job-1", place="a", sources="train:1")
    assert may_take_newest(replace(saved, job="job-2", place="b", sources=sources), saved) is is_taken


def test_a_finished_stage_of_release_0_3_keeps_its_state() -> None:
    fields = ["job-1", "command", "place", "", "details", "program", "shell", ""]
    own = RankLocalState(attached={HYPERPARAMETERS: "rate:1"}).tree() | {STAGES: [(fields, 2, [], True, None)]}
    (stage,), _ = unpack_stages(2, {}, own)
    assert stage.key.hyperparameters == "rate:1"
    assert may_take_finished(replace(stage.key, exact_command="exact"), stage.key)
