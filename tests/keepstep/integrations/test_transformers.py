"""A Hugging Face Trainer without our callback resumes exactly, or steps down to its own checkpoints and says so."""

import json
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import read_notes
from keepstep.protocol.status_page import StatusPage
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow
exhaustive = pytest.mark.exhaustive


@dataclass
class Job:
    launcher: WarmLauncher
    shm: Path
    home: Path
    ranks: int = 1

    @property
    def out(self) -> Path:
        return self.home / "out"

    @property
    def log(self) -> str:
        return self.launcher.text(0)

    def run(self, args: str, resume_from: int = 0, code: int = 0, in_job: bool = True, **variables: str) -> dict[str, str]:
        """Run from the snapshot of step ``resume_from``, if that is not 0. Each run counts as a restart."""
        restore = {"step": resume_from, "source": "memory", "staged": None} if resume_from else None
        usual = {"OUT": str(self.out), "KEEPSTEP_CHECKPOINT_DIR": str(self.home), "KEEPSTEP_JOB_ID": "job", "KEEPSTEP_ATTEMPT": "2"}
        usual |= {"KEEPSTEP_FRAMEWORK": "pytorch", "TORCHELASTIC_RUN_ID": "test"}
        codes = [-9 if "kill" in args else code] * self.ranks
        shm = self.shm if in_job else None
        return self.launcher.run(shm, self.ranks, f"train_transformers.py {args}", codes, restore, **usual | variables)[0]

    def warnings(self) -> list[str]:
        return [text for _, reason, text in read_notes(self.shm, ()).values() if reason != "Misconfigured"]


@pytest.fixture
def job(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> Job:
    return Job(warm_trainers, shm, tmp_path)


def first_step(lines: dict[str, str]) -> int:
    return min(int(key.removeprefix("step=")) for key in lines if key.startswith("step="))


def result(lines: dict[str, str]) -> tuple[str, str]:
    return lines["weights="], lines["history="]


@pytest.mark.parametrize("options", ["Wrapping", *(pytest.param(each, marks=exhaustive) for each in ("", "even", "stream"))])
def test_weights_logs_and_events_equal_those_of_the_script_alone(job: Job, options: str) -> None:
    alone = job.run(options, in_job=False)
    job.run(f"{options} kill:1")
    job.run(f"{options} kill:6", resume_from=1)
    job.run(f"{options} kill:8", resume_from=6)
    resumed = job.run(options, resume_from=8)
    assert (first_step(resumed), result(resumed)) == (9, result(alone))
    assert "single sample" not in job.log
    assert not job.warnings()
    assert StatusPage.open(NodeFiles(job.shm).status_page(0)).read().has_left_trainer


@exhaustive
def test_a_checkpoint_from_elsewhere_may_be_ahead_of_the_snapshot(job: Job) -> None:
    job.run("", in_job=False)
    earlier = job.out.rename(job.home / "earlier")
    straight = job.run("", START=str(earlier / "checkpoint-4"))
    shutil.rmtree(job.shm)
    job.shm.mkdir()
    job.run("kill:5", START=str(earlier / "checkpoint-4"))
    assert result(job.run("", resume_from=1, START=str(earlier / "checkpoint-8"))) == result(straight)


@exhaustive
@pytest.mark.parametrize(
    ("option", "ranks", "torn", "reason"),
    [
        ("finder guard", 2, "rng_state_1.pth", "auto_find_batch_size"),
        ("no_import", 1, "model.safetensors", "cannot load its callback"),
        ("other_version", 1, "trainer_state.json", "has no module.TrainerState.best_global_step"),
    ],
)
def test_it_falls_back_to_the_newest_whole_checkpoint_of_this_job(job: Job, option: str, ranks: int, torn: str, reason: str) -> None:
    job.ranks = ranks
    job.run(f"{option} kill:7")
    assert "Protection: own_checkpoints" in job.log
    assert reason in job.log
    shutil.copytree(job.out / "checkpoint-2", job.out / "checkpoint-50", ignore=shutil.ignore_patterns(".*"))
    file = job.out / "checkpoint-6" / torn
    os.truncate(file, file.stat().st_size - 30)
    assert first_step(job.run(option)) == 5


@exhaustive
def test_the_fallback_follows_a_new_output_dir_at_each_start(job: Job) -> None:
    def start(args: str, folder: str, generation: int) -> int:
        return first_step(job.run(f"finder {args}", OUT=str(job.home / folder), KEEPSTEP_GENERATION=str(generation)))

    start("kill:5", "version-0", 1)
    assert start("", "version-1", 2) == 5
    assert start("kill:1", "version-2", 2) == 1  # the same command again


@exhaustive
def test_it_starts_over_without_a_whole_checkpoint_of_this_job(job: Job) -> None:
    job.run("finder kill:3", KEEPSTEP_JOB_ID="another")
    assert first_step(job.run("finder kill:3")) == 1
    (job.out / "checkpoint-2/trainer_state.json").unlink()
    assert first_step(job.run("finder guard")) == 1


@exhaustive
@pytest.mark.parametrize(
    ("option", "level", "words"),
    [
        ("OwnLoop", "own_checkpoints", "has its own training loop"),
        ("OwnTrain", "none", "Call super().train()"),
        ("finder only_model", "none", "Set save_only_model=False"),
        ("thread", "none", "runs in a thread"),
        ("projector", "own_checkpoints", "projector"),
        ("other_torch", "own_checkpoints", "has no torch._foreach_copy_"),
        ("other_deepspeed", "own_checkpoints", "has no Parameter.ds_tensor"),
    ],
)
def test_a_trainer_without_snapshots_trains_on_and_reports_the_obstacle(job: Job, option: str, level: str, words: str) -> None:
    job.run(option)
    report = json.loads(NodeFiles(job.shm).protection(0).read_text())
    assert report["level"] == level
    assert words in f"{report['reason']} {report['remedy']}"


def test_a_late_failure_to_save_warns_and_leaves_the_last_snapshot(job: Job) -> None:
    job.run("projector late kill:7")
    assert "cannot save the trainer's state" in job.warnings()[-1]
    assert first_step(job.run("projector late", resume_from=2)) == 3


def test_a_state_that_can_never_be_saved_resumes_from_the_trainers_checkpoint(job: Job) -> None:
    job.run("projector kill:7")
    assert first_step(job.run("projector")) == 7


@exhaustive
def test_a_script_keeps_its_own_calls_around_a_trainer(job: Job) -> None:
    assert job.run("rounds")["rounds="] == "2"
    assert job.run("rounds", resume_from=1)["rounds="] == "2"
    assert "Protection" not in job.log
    assert not StatusPage.open(NodeFiles(job.shm).status_page(0)).read().has_left_trainer


@exhaustive
def test_a_restart_passes_the_scripts_check_only_for_a_folder_that_was_empty(job: Job) -> None:
    job.run("guard kill:1")
    assert first_step(job.run("guard kill:2", resume_from=1)) == 2
    (other := job.home / "other").mkdir()
    (other / "results.txt").touch()
    job.run("guard", resume_from=2, code=1, OUT=str(other))
    assert "The output folder has files" in job.log
