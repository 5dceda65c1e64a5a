"""A run of a tracker is recognized after a restart. tests/stacks has the tests with the clients."""

import os
import subprocess
import sys

import pytest

from keepstep.common.arguments import RESUME_VARIABLE, stable_words
from keepstep.integrations.trackers import stable_name


@pytest.mark.parametrize(
    ("before", "after", "same"),
    [
        ("gpt-2026-01-31_23-59-59", "gpt-2026-02-01_00-00-07", True),
        ("gpt_20260131_235959", "gpt_20260201_000007", True),
        ("run1767225599.25", "run1767225607.125", True),
        ("Jan31_23-59-59_gpu-1", "Feb01_00-00-07_gpu-2", True),
        ("gpt-12345678", "gpt-9f3ac01b", True),
        ("resnet50_42", "resnet18_43", False),
        ("lr0.000001", "lr0.000005", False),
        ("ckpt-100000", "ckpt-200000", False),
        ("fold-1", "fold-2", False),
        ("lr=0.001", "lr=0.003", False),
    ],
)
def test_names_count_without_times_and_hosts(before: str, after: str, same: bool) -> None:
    assert (stable_name(before, "gpu-1") == stable_name(after, "gpu-2")) == same


def test_the_arguments_of_a_resume_open_no_new_run() -> None:
    def find_key(*arguments: str, added: str = "[]") -> bytes:
        program = "from keepstep.integrations.trackers import next_run_key; print(next_run_key())"
        env = os.environ | {"KEEPSTEP_JOB_ID": "job-a", RESUME_VARIABLE: added}
        return subprocess.check_output([sys.executable, "-c", program, *arguments], env=env)

    assert find_key("lr=1") == find_key("--load", "a.pt", "lr=1", added='["--load", "a.pt"]') != find_key("--load", "a.pt", "lr=1")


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
