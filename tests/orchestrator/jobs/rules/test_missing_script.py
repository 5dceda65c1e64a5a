"""Which commands are checked against the job's code, and what the user hears."""

from typing import Any

import pytest

from orchestrator.jobs.rules.submission import MissingScript, explain_missing, find_script
from orchestrator.jobs.spec.job_spec import JobSpec

FILES = ["train.py", "run.sh", "old/train.py", "my code/", "my code/evaluate.py", "app/__main__.py", "tools.zip"]


def find_missing_script(command: str | list[str], **fields: Any) -> MissingScript | None:
    spec = JobSpec.model_validate({"name": "a", "framework": "pytorch", "command": command, "bundle": "a" * 64} | fields)
    script = find_script(spec)
    return None if script is None else explain_missing(spec, script, FILES if spec.bundle else [])


@pytest.mark.parametrize(
    ("command", "fields"),
    [
        ("python ./train.py --config other.py", {}),
        ("python -W ignore train.py", {}),
        ("python app", {}),
        ("python .", {}),
        ("python tools.zip/inner", {}),
        ("python -m absent", {}),
        ("torchrun -m absent", {}),
        ("python /opt/absent.py", {}),
        ("python ../absent.py", {}),
        ("make absent.py && python absent.py", {}),
        ("absent.py", {}),
        ("python absent.py", {"runtime": {"image": "python:3.12"}}),
        ("python absent.py", {"runtime": {"setup": "make"}}),
        ("python inputs/code/absent.py", {"inputs": {"code": "/shared/code"}}),
    ],
)
def test_what_may_run_is_accepted(command: str | list[str], fields: dict[str, Any]) -> None:
    assert find_missing_script(command, **fields) is None


@pytest.mark.parametrize(
    ("command", "fields", "refuses", "message_part"),
    [
        ("python trian.py", {}, True, "trian.py is not in the job's code"),
        ("python3 -u old/trian.py", {}, True, "old/trian.py is not"),
        (".venv/bin/python3.12 trian.py", {}, True, "trian.py is not"),
        ("torchrun --standalone train", {}, True, "train is not"),
        ("./rnu.sh", {}, True, "rnu.sh is not"),
        ("python trian.py", {"inputs": {"data": "/data"}}, True, "trian.py is not"),
        ("python train.py", {"bundle": None}, False, "-F code=@code.zip"),
    ],
)
def test_a_missing_script_is_named(command: str, fields: dict[str, Any], refuses: bool, message_part: str) -> None:
    missing = find_missing_script(command, **fields)
    assert missing is not None
    assert missing.refuses == refuses
    assert message_part in missing.message
