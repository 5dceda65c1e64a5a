"""A node on which every job dies is taken out, explained and taken back."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.api.cli.calls import keepstep
from tests.cluster.conftest import Server, running, wait_for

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
    with running(state, PYTHONPATH=str(faults)) as server:
        wait_for("the first checks", lambda: all(node["last_check"] for node in server.get("/nodes")["items"] if node["cpus"]))
        yield server


def node_command(site: Server, *words: str) -> Any:
    return keepstep("node", *words, "--state-dir", str(site.state_dir))


def wait_node(site: Server, name: str, **fields: Any) -> dict[str, Any]:
    return wait_for(f"{name} has {fields}", lambda: fields.items() <= (node := site.get(f"/nodes/{name}")).items() and node, 120)


@pytest.mark.parametrize(
    ("only_with", "condition"),
    [("", "CheckFailed"), ("OF_A_JOB", "Suspect")],
    ids=["obvious", "hidden from checks"],
)
def test_a_black_hole_gets_no_fourth_job_and_returns_through_a_check(site: Server, only_with: str, condition: str) -> None:
    hole, flag = site.get("/nodes/local-1"), Path(site.settings["PYTHONPATH"]) / "local-1"
    flag.write_text(only_with)
    spec = {"framework": "plain", "command": ["true"], "checkpoint": {}, "env": {"OF_A_JOB": "1"}}
    jobs = [site.submit({"a": ""}, resources={"nodes": 1, "cpus_per_node": hole["cpus"]}, **spec) for _ in range(JOBS)]
    assert {job.wait(180)["state"] for job in jobs} == {"SUCCEEDED"}
    eaten = {job.id for job in jobs for attempt in job.items("attempts") if attempt["nodes"][0]["node_id"] == hole["id"]}
    assert 1 <= len(eaten) <= 3
    assert condition in {c["type"] for c in wait_node(site, "local-1", wish="cordoned", pending_check=None)["conditions"]}
    both = site.submit({"a": ""}, **spec)
    wait_for("the job says why it waits", lambda: "local-1 is cordoned" in both.get()["message"])
    flag.unlink()
    assert node_command(site, "check", "local-1", "-r", "reinstalled Python").returncode == 0
    assert both.wait()["state"] == "SUCCEEDED"
