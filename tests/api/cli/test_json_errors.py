"""With --json, every error is one JSON object on stderr, in the format of the REST API."""

import json
from pathlib import Path

import pytest

from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running

CALLS = {  # a call -> status, code, and the field or a part of the sentence
    ("get", "nobody"): (404, "job_not_found", "no job has the id or name 'nobody'"),
    ("get", ""): (404, "job_not_found", "no job has the id"),
    ("ls", "--state", "odd"): (422, "invalid_input", "state"),
    ("ls", "--limit", "many"): (422, "invalid_input", "--limit"),
    ("ls", "--colour"): (422, "invalid_input", "--colour"),
    ("lst",): (422, "invalid_input", "lst"),
    ("get",): (422, "invalid_input", "JOB"),
    ("ls", "--limit", "x"): (422, "invalid_input", "--limit"),
    ("submit", "-f", "nowhere.yaml"): (422, "invalid_input", "nowhere.yaml"),
    ("submit", "-f", "BAD"): (422, "invalid_input", "priority"),
    ("job", "checkpoints", "verify", "a", "x"): (422, "invalid_input", "STEP must be a whole number"),
    ("retry", "nobody", "-d", "--set", "priority"): (422, "invalid_input", "priority"),
    ("node", "list"): (503, "unavailable", "ray: no response"),
    ("demo",): (422, "invalid_input", "--json"),
}


@pytest.mark.parametrize("call", CALLS, ids=" ".join)
def test_an_error_is_one_object(server: Running, tmp_path: Path, call: tuple[str, ...]) -> None:
    bad = str(job_file(tmp_path, priority=101, env={"MY_TOKEN": "x"}))
    done = keepstep(*(bad if word == "BAD" else word for word in call), "--json")
    problem = json.loads(done.stderr)
    status, code, says = CALLS[call]
    assert (done.returncode, done.stdout, problem["status"], problem["code"]) == (2, "", status, code)
    assert problem.keys() == {"type", "title", "status", "code", "detail", "errors"}
    fields = [error["field"] for error in problem["errors"]]
    assert says in (fields if says in ("--limit", "priority") else problem["detail"])


def test_without_a_server_the_error_says_how_to_start_one(tmp_path: Path) -> None:
    for command in (["ls"], ["logs", "-f", "a"], ["wait", "a"]):
        done = keepstep(*command, "--json", "--state-dir", str(tmp_path))
        assert (done.returncode, json.loads(done.stderr)["status"]) == (2, 503)
        stderr = keepstep(*command, "--state-dir", str(tmp_path)).stderr
        how = "start one with `keepstep up`, or use another with `keepstep user login URL`, or with KEEPSTEP_SERVER and KEEPSTEP_TOKEN"
        assert stderr == f"error: no server runs on the state folder {tmp_path}; {how}\n"


def test_a_node_is_not_told_to_start_a_second_server(tmp_path: Path) -> None:
    (tmp_path / "membership.json").touch()
    stderr = keepstep("ls", "--state-dir", str(tmp_path)).stderr
    assert "on the first machine" in stderr
    assert "keepstep up" not in stderr


def test_a_wait_that_takes_too_long_has_its_own_code(server: Running) -> None:
    done = keepstep("wait", server.submit()["id"], "--timeout", "0", "--json")
    assert (done.returncode, json.loads(done.stderr)["code"]) == (4, "timed_out")


def test_job_arguments_are_not_parsed_as_options(server: Running) -> None:
    assert keepstep("retry", "nobody", "-d", "--", "python", "a.py", "--json").stderr.startswith("error: no job")
