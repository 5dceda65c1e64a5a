"""`keepstep retry` with changed settings: how the client parses values, and how the server applies them."""

import json
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.spec_overrides import parse_changes
from keepstep.client import BadInput
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("env.LR=1e-4", "1e-4"),
        ("env.DEBUG=true", "true"),
        ("env.EMPTY=", ""),
        ("env.ARGS=--a=1 # b", "--a=1 # b"),
        ("env.JSON={\"a\": 1}", '{"a": 1}'),
        ("env.OLD=null", None),
        ('env.WORD="null"', "null"),
        ("env.QUOTE='", "'"),
        ("env.TIME=12:30", "12:30"),
        ("labels.team.sub=007", "007"),
        ("resources.node_labels.rack=07", "07"),
        ("sweep.parameters.LR=[0.10, 1e-4]", ["0.10", "1e-4"]),
        ("sweep.count=2", 2),
        ("name=2026", "2026"),
        ("working_dir=.", "."),
        ("checkpoint.storage=null", None),
        ("checkpoint.every_steps=50", 50),
        ("checkpoint.every_steps=1e3", "1e3"),
        ("checkpoint.every_seconds=auto", "auto"),
        ("timeouts.grace_s=2.5", 2.5),
        ("restart.stop_on_nan=true", True),
        ("command=[python, train.py, --epochs, 3]", ["python", "train.py", "--epochs", 3]),
        ("env={A: 1, B: null}", {"A": 1, "B": None}),
        ("resources={nodes: 2}", {"nodes": 2}),
    ],
)  # fmt: skip
def test_a_value_loses_nothing_of_how_it_was_written(setting: str, value: Any) -> None:
    assert list(parse_changes([setting]).values()) == [value]


def test_a_name_alone_takes_its_value_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MY_TOKEN", "a=b")
    assert parse_changes(["secrets.MY_TOKEN", "env.MY_TOKEN"]) == {"secrets.MY_TOKEN": "a=b", "env.MY_TOKEN": "a=b"}


def test_each_bad_setting_has_its_line() -> None:
    with pytest.raises(BadInput) as caught:
        parse_changes(["env.NOT_SET", "priority", "=5", "resources=[1", "priority=1", "priority=2"])
    lines = caught.value.lines
    assert [line.partition(":")[0] for line in lines] == ["env.NOT_SET", "priority", "--set", "resources", "priority"]
    assert "export NOT_SET" in lines[0]
    assert "FIELD=VALUE" in lines[1]
    assert "not valid YAML" in lines[3]


@pytest.fixture
def cancelled_job(server: Running) -> str:
    """Id of a job that was cancelled."""
    job_id: str = server.submit(env={"LR": "1e-3", "OLD": "x"}, labels={"a.b": "1"})["id"]
    server.http.post(f"/api/v1/jobs/{job_id}/cancel")
    server.control.reconciler.once()
    return job_id


def test_the_server_merges_changes_into_the_spec_and_checks_them_like_a_new_job(server: Running, cancelled_job: str) -> None:
    path = f"/api/v1/jobs/{cancelled_job}/retry"
    asked = {"set": {"env": {"LR": "1e-4", "OLD": None}, "labels.a.b": "2"}, "command": ["false"]}
    made = server.http.post(path, json=asked)
    spec = made.json()["spec"]
    assert (made.status_code, spec["env"], spec["labels"], spec["command"]) == (201, {"LR": "1e-4"}, {"a.b": "2"}, ["false"])
    assert server.http.post(path, json=asked).status_code == 200
    listed = server.http.get("/api/v1/jobs", params={"label": "a.b=2"}).json()["items"]
    assert [job["id"] for job in listed] == [made.json()["id"]]
    bad = server.http.post(path, json={"set": {"resources.nodes": 0, "priority": 101, "colour": "red"}})
    assert (bad.status_code, bad.json()["code"]) == (422, "invalid_input")
    assert sorted(error["field"] for error in bad.json()["errors"]) == ["colour", "priority", "resources.nodes"]
    as_new = server.http.post("/api/v1/jobs", json=server.spec(priority=101)).json()["errors"]
    assert as_new[0] in bad.json()["errors"], "the same words as for a new job"
    twice = server.http.post(path, json={"set": {"command": ["a"]}, "command": ["b"]}).json()
    assert twice["errors"][0]["field"] == "command"


def test_retry_takes_new_settings_new_code_and_a_new_command(server: Running, cancelled_job: str, tmp_path: Path) -> None:
    code = tmp_path / "code"
    code.mkdir()
    (code / "fixed.py").write_text("print('now it works')")
    given = ["--set", "env.LR=1e-4", "--set", "checkpoint.every_steps=50", "--working-dir", str(code)]
    done = keepstep("retry", cancelled_job, "-d", "--json", *given, "--", "python", "fixed.py", "--set", "x")
    assert done.returncode == 0, done.stderr
    spec = json.loads(done.stdout)["spec"]
    assert (spec["env"]["LR"], spec["checkpoint"]["every_steps"]) == ("1e-4", 50)
    assert spec["command"] == ["python", "fixed.py", "--set", "x"]
    assert (server.state_dir / "storage" / "bundles" / f"{spec['bundle']}.zip").exists()
    refused = keepstep("retry", cancelled_job, "-d", "--set", "checkpoint.every_step=5", "--set", "priority=high")
    assert refused.returncode == 2
    assert "error: checkpoint.every_step: unknown field; did you mean `every_steps`?" in refused.stderr
    assert "error: priority: must be a whole number" in refused.stderr
