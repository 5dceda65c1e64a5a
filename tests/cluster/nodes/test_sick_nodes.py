"""A node on which every job dies is taken out, explained and taken back."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.api.cli.calls import keepstep
from tests.cluster.conftest import Server, running_server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
JOBS = 6
# Every Python of the cluster imports this. While a file has the name of a node, launchers die on that node. If the file names a variable,
# only those that have it die.
BLACK_HOLE = """
import os, pathlib, sys
if any(word.endswith("launcher/start.py") for word in sys.orig_argv):
    for flag in pathlib.Path(__file__).parent.glob("local-*"):
        import psutil
        raylet = next(process for process in psutil.Process().parents() if process.name() == "raylet")
        if f"--node-name={flag.name}" in raylet.cmdline() and (flag.read_text() or "PATH") in os.environ:
            os._exit(1)
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    state, faults = tmp_path_factory.mktemp("state"), tmp_path_factory.mktemp("faults")
    (state / "health.toml").write_text("poll_seconds = 0.5\nload_seconds = 1\nstart_delay_seconds = 0\n")
    (faults / "sitecustomize.py").write_text(BLACK_HOLE)
    with running_server(state, PYTHONPATH=str(faults)) as server:
        wait_for("the first checks", lambda: all(node["last_check"] for node in server.get("/nodes")["items"] if node["cpus"]))
        yield server


def node_command(site: Server, *words: str) -> Any:
    return keepstep("node", *words, "--state-dir", str(site.state_dir))


def wait_node(site: Server, name: str, **fields: Any) -> dict[str, Any]:
    return wait_for(f"{name} has {fields}", lambda: fields.items() <= (node := site.get(f"/nodes/{name}")).items() and node, 120)


@pytest.mark.parametrize(
    ("trigger_variable", "condition"),
    [("", "CheckFailed"), ("OF_A_JOB", "Suspect")],
    ids=["obvious", "hidden from checks"],
)
def test_a_node_that_kills_every_job_is_cordoned_until_a_check_passes(site: Server, trigger_variable: str, condition: str) -> None:
    sick_node, flag = site.get("/nodes/local-1"), Path(site.settings["PYTHONPATH"]) / "local-1"
    flag.write_text(trigger_variable)
    spec = {"framework": "plain", "command": ["true"], "checkpoint": {}, "env": {"OF_A_JOB": "1"}}
    jobs = [site.submit({"a": ""}, resources={"nodes": 1, "cpus_per_node": sick_node["cpus"]}, **spec) for _ in range(JOBS)]
    assert {job.wait(180)["state"] for job in jobs} == {"SUCCEEDED"}
    placed_on_sick_node = {job.id for job in jobs for attempt in job.items("attempts") if attempt["nodes"][0]["node_id"] == sick_node["id"]}
    assert 1 <= len(placed_on_sick_node) <= 3
    assert condition in {c["type"] for c in wait_node(site, "local-1", wish="cordoned", pending_check=None)["conditions"]}
    two_node_job = site.submit({"a": ""}, **spec)
    wait_for("the job says why it waits", lambda: "local-1 is cordoned" in two_node_job.get()["message"])
    flag.unlink()
    assert node_command(site, "check", "local-1", "-r", "reinstalled Python").returncode == 0
    assert two_node_job.wait()["state"] == "SUCCEEDED"
