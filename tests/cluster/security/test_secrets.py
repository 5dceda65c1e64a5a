"""A secret reaches the ranks. It never appears in any file, response, log or command line, during or after the run."""

import json
import os
import re
import secrets
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest

from tests.api.cli.calls import keepstep
from tests.cluster.conftest import Server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

# Prints the value whole and in two pieces, proves by its hash that it is the right one, and fails once with it in the message.
SCRIPT = """
import hashlib, os, sys, time
value = os.environ["CANARY"]
print("sha256=" + hashlib.sha256(value.encode()).hexdigest(), flush=True)
print("here it is:", value, [value], flush=True)
os.write(1, value[:9].encode()); time.sleep(0.3); os.write(1, value[9:].encode() + b" in two pieces\\n")
if os.environ["KEEPSTEP_GENERATION"] == "0" and os.environ["RANK"] == "1":
    raise ValueError("the server refused " + value * 300)
while not os.path.exists("enough"):
    time.sleep(0.1)
"""


def _files_to_search(server: Server) -> Iterator[Path]:
    """Of the server with its database, storage and logs, of Ray's session with all its logs, and the command lines of all processes."""
    cluster = json.loads((server.state_dir / "cluster.json").read_text())
    for top in (server.state_dir, Path(cluster["temp_dir"])):
        for folder, _, names in os.walk(top):
            yield from (path for name in names if (path := Path(folder, name)).is_file())
    yield from Path("/proc").glob("[0-9]*/cmdline")


def _content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:  # gone since it was listed
        return b""


def _api_responses(server: Server, job_id: str, value: str) -> Iterator[tuple[str, str]]:
    """Every GET of the OpenAPI document, with the job in its path, and the plan of a job with the same secret."""
    paths = server.http.get("/openapi.json").json()["paths"]
    for path, calls in {**paths, "/openapi.json": {"get": {}}}.items():
        if "get" in calls:
            filled = path.replace("{ref}", job_id).replace("{step}", "1").replace("{node_id}", "x")
            yield filled, server.http.get(re.sub(r"\{\w+\}", "x", filled)).text
    planned = server.post("/jobs/plan", {"name": "a", "framework": "plain", "command": ["true"], "secrets": {"CANARY": value}})
    assert planned.status_code == 200
    yield "plan", planned.text


def _assert_not_leaked(server: Server, job_id: str, value: str) -> None:
    answers = dict(_api_responses(server, job_id, value))
    assert len(answers) > 10
    assert [path for path, text in answers.items() if value in text] == []
    assert [path for path in _files_to_search(server) if value.encode() in _content(path)] == []


def test_a_secret_is_seen_by_the_ranks_alone(server: Server) -> None:
    value = "canary-" + secrets.token_hex(12)
    job = server.submit(
        {"train.py": SCRIPT},
        framework="plain",
        checkpoint={},
        secrets={"CANARY": value},
        resources={"nodes": 1, "processes_per_node": 2},
        restart={"max_user_errors": 1},
    )
    wait_for("both ranks have printed it again", lambda: all("in two pieces" in job.log(rank, 1) for rank in (0, 1)))
    _assert_not_leaked(server, job.id, value)
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    _assert_not_leaked(server, job.id, value)

    for generation in (0, 1):
        log = job.log(1, generation)
        assert f"sha256={sha256(value.encode()).hexdigest()}" in log
        assert "here it is: *** ['***']\n*** in two pieces\n" in log
    (incident,) = job.items("incidents")
    assert "ValueError: the server refused ***" in incident["message"]
    assert "ValueError: the server refused ***" in incident["excerpt"]
    assert job.get()["spec"]["secrets"] == {"CANARY": None}


EXPIRES = """
import os, sys, time
print("token", os.environ["CANARY"], "before", os.environ["CANARY"].replace("new-", "old-"), flush=True)
while os.environ["CANARY"].startswith("old-"):
    if os.path.exists("enough"):
        sys.exit(1)
    time.sleep(0.1)
"""


def test_set_gives_a_running_job_a_new_secret_and_budget(server: Server) -> None:
    value = secrets.token_hex(12)
    spec = {"framework": "plain", "checkpoint": {}, "resources": {"nodes": 1, "processes_per_node": 1}}
    job = server.submit({"train.py": EXPIRES}, secrets={"CANARY": f"old-{value}"}, **spec)
    wait_for("the first start", lambda: "token" in job.log(0))
    done = keepstep("job", "set", job.id, f"secrets.CANARY=new-{value}", "restart.max_user_errors=1", "--state-dir", str(server.state_dir))
    assert "at their next start" in done.stdout + done.stderr
    wait_for("the coordinator has it", lambda: job.messages("Notice", "received the change"))
    job.let_finish()
    assert (job.wait()["state"], job.get()["attempt"]) == ("SUCCEEDED", 1)
    assert "token *** before ***" in job.log(0, 1)
    _assert_not_leaked(server, job.id, value)
