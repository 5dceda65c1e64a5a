"""A run of a tracker is recognized after a restart. tests/stacks has the tests with the clients."""

import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

from keepstep.common.arguments import RESUME_VARIABLE, mask_recent_times, stable_words
from keepstep.protocol.status_page import StatusPage

TRAIN = """
import os
from keepstep.integrations.trackers import next_run_key

os.write(1, f"{next_run_key(os.environ.get('NAME'))}\\n".encode())
if os.path.exists(os.environ["KEEPSTEP_SHM"] + "/kill"):
    os.kill(os.getpid(), 9)
"""


class ShellJob:
    """A job whose shell script calls ``train``, which opens one run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.generation = -1
        (folder / "train.py").write_text(TRAIN)

    def start(self, script: str, killed: bool = False, **variables: str) -> list[str]:
        """Return the keys of the runs that this start opens. ``killed``: no training ends by itself."""
        self.generation += 1
        StatusPage.create(self.folder / "board-0", self.generation, 0)
        (self.folder / "kill").unlink(missing_ok=True)
        if killed:
            (self.folder / "kill").touch()
        env = os.environ | {"KEEPSTEP_JOB_ID": "job-a", "KEEPSTEP_SHM": str(self.folder), "KEEPSTEP_GENERATION": str(self.generation)}
        script = f'train() {{ {shlex.quote(sys.executable)} train.py "$@"; }}; {script}; true'
        return subprocess.check_output(
            ["bash", "-c", script], env=env | variables, cwd=self.folder, text=True, start_new_session=True
        ).split()


@pytest.fixture
def job(tmp_path: Path) -> ShellJob:
    return ShellJob(tmp_path)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("SEED=1 train", "SEED=2 train"),
        ("train --rank 8", "train --rank 16"),
        ("train --date 2024-01-01", "train --date 2024-01-02"),
        ("train 20240101", "train 20240102"),
        ("KEEPSTEP_STAGE=a train", "KEEPSTEP_STAGE=b train"),
    ],
)
def test_a_training_does_not_take_the_run_of_one_that_the_restart_skips(job: ShellJob, first: str, second: str) -> None:
    assert job.start(first, killed=True) != job.start(second)


def test_each_training_finds_its_run_in_any_order(job: ShellJob) -> None:
    first, second = job.start("train 100000001; train 100000002")
    assert first != second
    assert job.start("train 100000002; train 100000001") == [second, first]


@pytest.mark.parametrize("script", ["train; train", "train & train; wait"])
def test_equal_commands_get_a_run_each(job: ShellJob, script: str) -> None:
    keys = set(job.start(script))
    assert len(keys) == 2
    assert set(job.start(script)) == keys


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("NAME=run-$(date +%F_%T.%N) train $(date +%s)",) * 2,
        ("train $(mktemp -u) $(hostname)",) * 2,
        ("KEEPSTEP_STAGE=a train x", "KEEPSTEP_STAGE=a train y"),
    ],
)
def test_a_finished_training_keeps_its_run_despite_what_each_start_changes(job: ShellJob, before: str, after: str) -> None:
    assert job.start(before) == job.start(after)


@pytest.mark.parametrize(("killed", "same"), [(True, True), (False, False)])
def test_only_an_interrupted_run_is_continued_with_another_id_or_checkpoint(job: ShellJob, killed: bool, same: bool) -> None:
    assert (job.start("train 9f3ac01b", killed) == job.start("train 77aa01bc --resume ckpt-40")) is same


def test_a_run_is_not_guessed_among_several(job: ShellJob) -> None:
    assert job.start("train 0c0c0c0c")[0] not in job.start("train 9f3ac01b; train 77aa01bc", killed=True)
    assert len({*job.start("train 9f3ac01b; train 77aa01bc", killed=True), *job.start("train 1d1d1d1d")}) == 3


def test_without_records_no_run_is_shared(job: ShellJob) -> None:
    assert len(set(job.start("train; train", KEEPSTEP_RECORDS_DIR=str(job.folder / "train.py")))) == 2


def test_a_run_is_continued_although_a_move_has_lost_the_records(job: ShellJob) -> None:
    assert job.start("train", KEEPSTEP_RECORDS_DIR=str(job.folder / "a")) == job.start("train", KEEPSTEP_RECORDS_DIR=str(job.folder / "b"))


def test_the_arguments_of_a_resume_open_no_new_run(job: ShellJob) -> None:
    resumed = {RESUME_VARIABLE: '["--load", "a.pt"]'}
    assert job.start("train lr=1") == job.start("train --load a.pt lr=1", **resumed) != job.start("train --load a.pt lr=1")


@pytest.mark.parametrize("form", ["%Y-%m-%d_%H-%M-%S", "%Y%m%d_%H%M", "%Y-%m-%dT%H:%M:%S.25", "%s"])
@pytest.mark.parametrize(("age_s", "is_masked"), [(600, True), (7200, False), (-600, False)])
def test_only_a_time_of_the_job_is_masked(form: str, age_s: int, is_masked: bool) -> None:
    name = time.strftime(f"gpt-{form}", time.localtime(time.time() - age_s))
    assert mask_recent_times(name, since=time.time() - 3600) == ("gpt-#" if is_masked else name)


@pytest.mark.parametrize(
    ("before", "after", "same"),
    [
        ("gpt-2026-01-31_23-59-59", "gpt-2026-02-01_00-00-07", True),
        ("gpt_20260131_235959", "gpt_20260201_000007", True),
        ("run1767225599.25", "run1767225607.125", True),
        ("Jan31_23-59-59", "Feb01_00-00-07", True),
        ("gpt-12345678", "gpt-9f3ac01b", True),
        ("resnet50_42", "resnet18_43", False),
        ("lr0.000001", "lr0.000005", False),
        ("ckpt-100000", "ckpt-200000", False),
        ("fold-1", "fold-2", False),
        ("lr=0.001", "lr=0.003", False),
    ],
)
def test_names_count_without_times_and_ids(before: str, after: str, same: bool) -> None:
    assert (stable_words([before]) == stable_words([after])) == same


@pytest.mark.parametrize(
    ("before", "after", "same"),
    [
        ("t.py --master_port 29500 --node-rank=0 --lr 1", "t.py --master_port 4711 --node-rank=1 --lr 1", True),
        ("t.py --fp16", "t.py --resume_from_checkpoint out/500 --resume --fp16", True),
        ("t.py exp-2026-01-02_10:11:12 /tmp/tmp.aB3", "t.py exp-2026-01-03_09:00:00 /tmp/tmp.x9Y", True),
        ("MASTER_ADDR=a WANDB_RUN_ID=1 t.py", "MASTER_ADDR=b WANDB_RUN_ID=2 t.py", True),
        ("t.py --fold_id 1", "t.py --fold_id 2", False),
        ("t.py --out a", "t.py --out b", False),
        ("FOLD=1 t.py", "FOLD=2 t.py", False),
        ("t.py --seed 100001", "t.py --seed 100002", False),
        ("t.py --lr 0.000001", "t.py --lr 0.000002", False),
        ("t.py --lora_rank 8", "t.py --lora_rank 16", False),
        ("t.py pretrain", "t.py finetune", False),
    ],
)
def test_a_command_stays_the_same_despite_new_addresses_times_and_resume_options(before: str, after: str, same: bool) -> None:
    assert (stable_words(before.split()) == stable_words(after.split())) is same
