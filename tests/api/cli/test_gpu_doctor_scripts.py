"""The script of each case of `keepstep doctor --gpu` trains on a CPU, so that no GPU time goes into a typo."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from api.cli.gpu_doctor.cases import MIN_LAYER_BYTES, list_cases
from api.cli.gpu_doctor.jobs import SCRIPTS, parse_reports
from tests.keepstep.conftest import shm, warm_trainers  # noqa: F401

pytestmark = pytest.mark.slow

COMMANDS = sorted({case.command for case in list_cases(is_full=True, state_bytes=MIN_LAYER_BYTES)})
NEED_PEFT = ["llama.py --lora", "llama.py --lora --quantize"]
NEEDS_GPU = "gpt.py --fp8"
PYTHON_WITH_PEFT = Path(f"{sys.prefix}-newest/bin/python")


def plan_two_steps(previous_fault):
    plan = {"steps": 2, "faults": [[previous_fault, 1]]}
    return {"DOCTOR_PLAN": json.dumps(plan), "KEEPSTEP_GENERATION": "1", "TORCHDYNAMO_DISABLE": "1"}


def list_steps(log):
    return [report["step"] for report in parse_reports(log) if "step" in report]


@pytest.mark.parametrize(
    ("command", "previous_fault"),
    [
        *((command, "forget data") for command in COMMANDS if command not in (*NEED_PEFT, NEEDS_GPU)),
        ("gpt.py", "forget optimizer"),
        ("resnet.py", "forget optimizer"),
    ],
)
def test_a_script_reports_its_steps(warm_trainers, shm, command, previous_fault):  # noqa: F811
    in_a_job = {"KEEPSTEP_JOB_ID": "job-doctorscript", "KEEPSTEP_BACKGROUND_MB": "0"}
    warm_trainers.run(shm, 1, f"{SCRIPTS}/{command}", [0], **in_a_job, **plan_two_steps(previous_fault))
    assert list_steps(warm_trainers.text(0)) == [1, 2]


@pytest.mark.skipif(not PYTHON_WITH_PEFT.exists(), reason="`make .venv-newest/.stacks` installs peft")
@pytest.mark.parametrize("command", [pytest.param(NEED_PEFT[0], marks=pytest.mark.exhaustive), *NEED_PEFT[1:]])
def test_the_script_with_lora_reports_its_steps(tmp_path, command):
    script, *options = command.split()
    env = os.environ | plan_two_steps("kill") | {"HF_HUB_OFFLINE": "1"}
    log = subprocess.check_output([PYTHON_WITH_PEFT, SCRIPTS / script, *options], env=env, cwd=tmp_path, text=True)
    assert list_steps(log) == [1, 2]
