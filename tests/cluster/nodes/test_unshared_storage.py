"""A real node that lacks the storage, gets it, and loses it again. The node has its own mounts."""

import json
import os
import socket
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import KEEPSTEP, Server, wait_for
from tests.cluster.own_ray import RAY, machine

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.skipif(os.geteuid() != 0, reason="mounts file systems")]


def run_doctor(server: Server) -> dict[tuple[str, bool], list[str]]:
    """Return the nodes by check and outcome."""
    command = [KEEPSTEP, "doctor", "--json", "--state-dir", str(server.state_dir)]
    done = subprocess.run(command, env=os.environ | server.settings, stdout=subprocess.PIPE, text=True, check=False)
    return {(item["name"], item["ok"]): item.get("nodes") for item in json.loads(done.stdout)["items"]}


def test_a_node_gets_jobs_only_while_it_shares_the_storage(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = Server(tmp_path, KEEPSTEP_RAY_ADDRESS=f"127.0.0.1:{port}", **RAY)
    server.storage.mkdir(mode=0o700)
    (tmp_path / "health.toml").write_text("start_delay_seconds = 0\npoll_seconds = 1\n")

    def on_node(script: str) -> None:
        subprocess.run(["nsenter", "--mount", "--target", str(worker), "sh", "-ec", script, server.storage], check=True)

    def node() -> Any:
        return server.get("/nodes/far")

    with ExitStack() as stack:
        short_folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="ks-", dir="/tmp", ignore_cleanup_errors=True)))
        stack.enter_context(machine(short_folder / "h", "head", "--address", "127.0.0.1", "--port", str(port)))
        worker = stack.enter_context(machine(short_folder / "w", "worker", f"127.0.0.1:{port}", "--address", "127.0.0.3", "--name", "far"))
        on_node("mount -t tmpfs none $0")
        stack.callback(server.down, force=True)
        server.up(with_size=False)
        job = server.submit({"train.py": ""}, framework="plain", checkpoint={}, resources={"nodes": 1})
        wait_for("the job says why it waits", lambda: "the storage is not shared" in job.get()["message"])
        found = run_doctor(server)

        on_node("umount --lazy $0")
        assert (job.wait(120)["state"], job.items("incidents")) == ("SUCCEEDED", [])
        wait_for("the routine check is over", lambda: node()["last_check"] and not node()["pending_check"])
        on_node("mount --bind -o ro $0 $0")
        wait_for("the node is out again", lambda: "is not shared with this machine (Read-only" in (node()["why"] or ""))
        assert node()["cordons"] == []
    assert found["warning nodes", False] == ["far"]
