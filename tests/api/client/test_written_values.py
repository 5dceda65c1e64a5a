"""A job file gives what its author means, however it reaches the server."""

import json
import subprocess
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.spec_overrides import parse_changes
from keepstep.client.submission.job_file import apply_changes, parse_job_file
from keepstep.client.submission.sweeps import expand_sweep
from keepstep.client.submission.yaml_text import format_yaml
from keepstep.launcher.command.command_line import SHELL, split_command
from orchestrator.jobs.spec.changes import with_changes
from orchestrator.jobs.spec.errors import InvalidSpecError
from orchestrator.jobs.spec.job_spec import JobSpec, dump_spec
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running

GPU_JOB = {"name": "a", "command": "a", "resources": {"gpus_per_node": 1}}
MEANINGS = [  # field, as written, what it means
    ("timeouts.run_hours", "12:00:00", 12),
    ("timeouts.run_hours", "04:30:00", 4.5),
    ("timeouts.run_hours", "2-12", 60),
    ("timeouts.run_hours", "1-00:30", 24.5),
    ("timeouts.run_hours", "90min", 1.5),
    ("timeouts.hang_s", "0:10:00", 600),
    ("checkpoint.every_seconds", "2h", 7200),
    ("checkpoint.every_steps", "0100", 100),
    ("success.steps", "1e5", 100_000),
    ("success.steps", "100_000", 100_000),
    ("resources.nodes", '"2"', 2),
    ("resources.nodes", "2.0", 2),
    ("resources.memory_gb", "64GB", 64),
    ("resources.memory_gb", "512Mi", 0.5),
    ("resources.gpu_type", "4090", ["4090"]),
    ("runtime.python", "3.10", "3.10"),
    ("runtime.python", "3.12", "3.12"),
    ("labels", "{seed: 3, version: 1.10, 7: no, day: 2026-01-31}", {"seed": "3", "version": "1.10", "7": "no", "day": "2026-01-31"}),
    ("env", "{A: true, B: True, C: 0x10, D: -0}", {"A": "true", "B": "True", "C": "0x10", "D": "-0"}),
    ("name", "007", "007"),
    ("restart.stop_on_nan", "yes", True),
    ("restart.enabled", "Off", False),
    ("preemptible", "no", False),
    ("env", "null", {}),
    ("after", "null", []),
    ("success", "null", {"steps": None, "files": []}),
]


def validate(fields: dict[str, Any]) -> dict[str, Any]:
    return dump_spec(JobSpec.model_validate_json(json.dumps(fields)))


@pytest.mark.parametrize(("field", "written", "meaning"), MEANINGS)
def test_a_value_means_the_same_in_a_file_and_with_set(field: str, written: str, meaning: Any) -> None:
    for changes in (parse_job_file(f"{field}: {written}", "job.yaml"), parse_changes([f"{field}={written}"])):
        assert reduce(getitem, field.split("."), validate(apply_changes(GPU_JOB, changes))) == meaning


@pytest.mark.parametrize(
    ("field", "written", "cause"),
    [
        ("timeouts.run_hours", "12:30", "write 12:30:00 for hours and minutes"),
        ("timeouts.run_hours", "64GB", "must be a number"),
        ("resources.nodes", "2h", "must be a whole number"),
        ("resources.nodes", "true", "must be a whole number"),
        ("max_cost", "1,5", "must be a number"),
        ("max_cost", "inf", "must be a number"),
    ],
)
def test_an_unclear_value_is_refused_with_the_cause(field: str, written: str, cause: str) -> None:
    with pytest.raises(InvalidSpecError, match=f"^{field}: .*{cause}"):
        with_changes(JobSpec.model_validate(GPU_JOB), parse_changes([f"{field}={written}"]))


def test_a_section_without_lines_sets_nothing() -> None:
    assert parse_job_file("command: a\nruntime:\n  # python: 3.12\nmax_cost: null", "job.yaml") == {"command": "a", "max_cost": None}


def test_a_merge_key_gives_the_entries_that_a_mapping_lacks() -> None:
    fields = parse_job_file("env: &a {A: 1, B: 1}\nlabels: {B: 2, <<: [*a, {A: 3, C: 3}]}", "job.yaml")
    assert fields["labels"] == {"A": 1, "B": 2, "C": 3}


def test_what_the_form_shows_reads_back_the_same() -> None:
    fields = {"name": "1e5", "env": {"A": "3", "B": "null", "C": "", "D": "é\n  - x"}, "command": ["a\n  -b"], "max_cost": 0.5}
    assert parse_job_file(format_yaml(fields), "form") == fields


def test_a_sweep_reads_its_numbers_and_keeps_its_values_as_written() -> None:
    text = "command: a\nmax_cost: 1e2\nenv: null\nsweep: {parameters: {V: [1.10, 007]}, max_parallel: '2'}"
    specs = expand_sweep(parse_job_file(text, "job.yaml"))
    assert [(spec["env"]["V"], spec["max_cost"], spec["max_parallel"]["jobs"]) for spec in specs] == [("1.10", 50, 2), ("007", 50, 2)]


@pytest.mark.slow
def test_the_cli_and_curl_read_a_file_alike(server: Running, tmp_path: Path) -> None:
    text = "\ufeffcommand: true\r\nenv:\r\nlabels: {v: 1.10}\r\ntimeouts: {run_hours: 12:00:00}\r\nruntime: {python: 3.10}\r\n"
    (file := tmp_path / "job.yaml").write_text(text)
    as_json = '{"command": true, "env": null, "labels": {"v": 1.10}, "timeouts": {"run_hours": "12:00:00"}, "runtime": {"python": 3.10}}'
    plans = [server.http.post("/api/v1/jobs/plan", content=body).json() for body in (text, as_json)]
    plans.append(json.loads(keepstep("job", "plan", "-f", str(file), "--json").stdout))
    for spec in (plan["spec"] for plan in plans):
        assert (spec["labels"], spec["timeouts"]["run_hours"], spec["runtime"]["python"]) == ({"v": "1.10"}, 12, "3.10")


@pytest.mark.parametrize(
    "written",
    [
        ">\n  train a.py\n    --lr 0.1\n    --tag 'x #y'",
        "|\n  train a.py\n  --lr 0.1\n  --tag 'x #y'",
        ">\n  train\n    a.py\n    --lr\n    0.1 --tag 'x #y'",
        "|\n  train\n    a.py\n    --lr 0.1\n\n    --tag 'x #y'",
        ">-\n  train a.py\n  --lr 0.1  # don't raise it\n  # --warmup 5\n  --tag 'x #y'",
        "> # a comment\n  # another\n  train a.py\n    --lr 0.1\n    # --warmup 5\n    --tag 'x #y'\n",
        "\"train a.py\n  --lr 0.1\n  # --warmup 5\n  --tag 'x #y'\"",
        "train a.py \\\n  --lr 0.1\\\n  --tag x\\ \\#y",
        ">\n  train a.py \\\n  --lr 0.1 \\\n  # --warmup 5 \\\n  --tag 'x #y'",
        "|\n  train a.py \\ \n    --lr 0.1 \\\n    # --warmup 5 \\\n    --tag 'x #y'",
    ],
)
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_a_command_over_several_lines_keeps_all_arguments(written: str, line_end: str) -> None:
    fields = parse_job_file(f"command: {written}\nname: a".replace("\n", line_end), "job.yaml")
    assert validate(fields)["command"] == ["train", "a.py", "--lr", "0.1", "--tag", "x #y"]


def test_indented_overrides_are_arguments_and_no_variables() -> None:
    assert split_command("train\n  lr=0.1\n  model.depth=3") == ["train", "lr=0.1", "model.depth=3"]


def test_joined_lines_do_not_swallow_the_next_command() -> None:
    command = split_command("echo a\n  --b $0\n# comment\necho c")
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "a --b bash\nc\n"


@pytest.mark.parametrize(
    "script",
    [
        "for i in 1 2; do\n  A=1\n  echo $i\ndone",
        "cat <<END\n- item\nEND",
        "echo a\n    A=1 echo b \\\n      --c",
        "\n    A=1\n    echo $A\n",
        "echo '\n  -a'\necho \"$0\n  -b\"",
    ],
)
def test_a_shell_script_stays_as_it_is(script: str) -> None:
    assert split_command(script) == [*SHELL, script]
