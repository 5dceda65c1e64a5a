"""Lightning's callbacks and its CSV log survive restarts. A fit without snapshots resumes from Lightning's own checkpoints."""

import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import read_notes
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow
exhaustive = pytest.mark.exhaustive


@dataclass
class Job:
    launcher: WarmLauncher
    shm: Path
    folder: Path
    ranks: int = 1
    name: str = "job"

    def run(self, args: str, resume_from: int = 0, in_job: bool = True) -> list[dict[str, str]]:
        """``resume_from``: the step of the snapshot to resume from."""
        restore = {"step": resume_from, "source": "memory", "staged": None} if resume_from else None
        variables = {"CWD": str(self.folder), "TORCHELASTIC_RUN_ID": self.name, "KEEPSTEP_FRAMEWORK": "pytorch"}
        variables |= {"KEEPSTEP_JOB_ID": self.name, "KEEPSTEP_CHECKPOINT_DIR": str(self.folder)}
        codes = [-9 if "kill:" in args else 0] * self.ranks
        return self.launcher.run(self.shm if in_job else None, self.ranks, f"train_lightning.py {args}", codes, restore, **variables)

    def undisturbed(self, args: str, in_job: bool = False) -> list[tuple[str, str | None]]:
        outputs = self.run(args, in_job=in_job)
        for folder in (self.folder, self.shm):
            shutil.rmtree(folder)
            folder.mkdir()
        return results(outputs)

    @property
    def log(self) -> str:
        return self.launcher.text(0)


def results(outputs: list[dict[str, str]]) -> list[tuple[str, str | None]]:
    return [(output["result="], output.get("history=")) for output in outputs]


@pytest.fixture
def job(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> Job:
    return Job(warm_trainers, shm, tmp_path)


@exhaustive
@pytest.mark.parametrize(
    ("options", "ranks", "kills"),
    [
        ("swa no_validation", 1, [4, 12, "end"]),
        ("ema new_folder", 1, [4]),
        ("gradual", 1, [4, 7]),
        ("backbone", 2, [2, 3, 4, 8]),
        ("swa no_norm", 1, [2, 3, 6, 11, "end"]),
        ("backbone swa", 2, [2, 3, 7, 12]),
        ("swa last reader", 1, [4, 7]),
        ("ema", 2, [2, 3, 7, "end"]),
        ("probe", 1, [4]),
        ("tuner", 1, [2, 6]),
    ],
)
def test_a_fit_resumes_exactly_before_at_and_after_a_callbacks_switch(job: Job, options: str, ranks: int, kills: list[int | str]) -> None:
    job.ranks = ranks
    expected = job.undisturbed(options, in_job=options == "tuner")
    steps, resume_from = 13 if "swa" in options and "no_norm" not in options else 12, 0
    for kill in kills:
        job.run(f"{options} kill:{kill}", resume_from)
        resume_from = steps if kill == "end" else int(kill)
    resumed = job.run(options, resume_from)
    assert results(resumed) == expected
    assert int(resumed[0]["batches="]) <= 15 - resume_from
    assert "Protection:" not in job.log
    assert not read_notes(job.shm, ())


@exhaustive
def test_repeated_steps_and_a_restart_that_fails_early_leave_each_row_once(job: Job) -> None:
    expected = job.undisturbed("")
    job.run("kill:6")
    job.run("kill:start", resume_from=5)
    assert results(job.run("", resume_from=5)) == expected


@exhaustive
@pytest.mark.parametrize(
    ("options", "ranks", "reason"),
    [
        ("iterator new_folder hyperparameters", 1, "cannot resume training_step(dataloader_iter)"),
        ("odd_state", 1, "OddState"),
        ("mismatch", 2, "has no fit_loop.renamed"),
        ("odd_state", 2, "OddState"),
        ("old_torch", 1, "swa_utils"),
    ],
)
def test_a_fit_without_snapshots_resumes_from_its_newest_checkpoint(job: Job, options: str, ranks: int, reason: str) -> None:
    job.ranks, args = ranks, f"steady {options}"
    expected = job.undisturbed(args)
    job.run(f"{args} kill:8")
    assert "own_checkpoints" in NodeFiles(job.shm).protection(0).read_text()
    assert reason in job.log
    resumed = job.run(args)
    assert resumed[0]["batches="] == "6"
    assert [output["result="] for output in resumed] == [result for result, _ in expected]


def test_a_torn_checkpoint_and_those_of_other_jobs_and_fits_are_passed_over(job: Job) -> None:
    job.run("iterator folds kill:20")
    (torn,) = job.folder.glob("**/fold1/checkpoints/epoch=1*")
    torn.write_bytes(torn.read_bytes()[:500])
    assert job.run("iterator folds skip_fold")[0]["batches="] == "9"
    job.name = "another"
    assert job.run("iterator")[0]["batches="] == "12"


@exhaustive
def test_a_checkpoint_that_the_script_overwrites_after_its_fit_is_passed_over(job: Job) -> None:
    job.run("iterator export")
    assert job.run("iterator")[0]["batches="] == "9"


def test_a_fit_that_saves_only_weights_says_that_it_would_start_over(job: Job) -> None:
    job.run("iterator weights_only kill:8")
    assert "Protection: none" in job.log
    assert "Add a ModelCheckpoint" in job.log
    assert job.run("iterator weights_only")[0]["batches="] == "12"


@exhaustive
def test_a_trainer_with_fewer_ranks_than_the_job_trains(job: Job) -> None:
    job.ranks = 2
    assert [output["batches="] for output in job.run("one_device new_folder")] == ["24", "24"]
    assert "has 2 ranks, but the trainer uses 1" in job.log


def test_a_script_that_makes_our_calls_in_its_hooks_is_left_alone(job: Job) -> None:
    expected = job.undisturbed("own_calls")
    outputs = job.run("own_calls")
    assert outputs[0]["own_steps="] == "4"
    assert results(outputs) == expected


@exhaustive
def test_training_goes_on_if_the_patch_for_the_log_breaks(job: Job) -> None:
    assert job.run("broken_log")[0]["batches="] == "12"
    assert "lightning.csv_history failed" in job.log
