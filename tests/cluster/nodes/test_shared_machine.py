"""Two workers of one machine, in a real cluster."""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest

from tests.cluster.conftest import AS_MODULE, MONITORS_ON_DEMAND, ROUND_STEPS, Server, wait_for
from tests.cluster.moving import finish_and_check_samples, start_movable_job

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
RAY = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "0" * 64, "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # the last one: stay on loopback


@contextmanager
def running_node(*words: str) -> Iterator[psutil.Process]:
    """Run a head or a worker on the machine gpu-1, and yield its raylet."""
    env = {name: value for name, value in os.environ.items() if not name.startswith(("KEEPSTEP_", "RAY_"))} | RAY
    command = [*AS_MODULE, *words, "--name", "gpu-1", "--address", "127.0.0.1", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=env | {"KEEPSTEP_DRAIN_SECONDS": "5"}) as process:
        try:
            assert process.stdout.readline()
            yield next(child for child in psutil.Process(process.pid).children(recursive=True) if child.name() == "raylet")
        finally:
            process.terminate()


def test_a_job_spans_two_workers_and_a_new_one_is_cordoned_like_its_machine(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    worker = ("worker", f"127.0.0.1:{port}", "--cpus", "2")
    (tmp_path / "health.toml").write_text(MONITORS_ON_DEMAND)
    server = Server(tmp_path, KEEPSTEP_RAY_ADDRESS=f"127.0.0.1:{port}", **RAY)

    def desired_states() -> list[tuple[str, str]]:
        return [(node["name"], node["wish"]) for node in server.get("/nodes")["items"]]

    def has_lost_one() -> bool:
        return any(event["reason"] == "NodeLost" for event in server.get("/nodes/gpu-1")["history"])

    with ExitStack() as stack:
        stack.enter_context(running_node("head", "--port", str(port)))
        raylets = [stack.enter_context(running_node(*worker)) for _ in range(2)]
        stack.callback(server.down, force=True)
        server.up(with_size=False)
        job = start_movable_job(server, {"nodes": 2})
        assert desired_states() == [("gpu-1", "schedulable")] * 2
        assert wait_for("the cost of a failure", lambda: job.get()["node_loss"])["shares_machine"]
        server.start_monitor("gpu-1")
        assert all(any("NodeMonitor" in " ".join(child.cmdline()) for child in raylet.children(recursive=True)) for raylet in raylets)

        server.post("/nodes/gpu-1/cordon", {"reason": "a new fan"}).raise_for_status()
        raylets[1].kill()  # its worker starts another
        wait_for("the loss is in the history", has_lost_one)
        wait_for("both are listed", lambda: desired_states() == [("gpu-1", "cordoned")] * 2)
        server.post("/nodes/gpu-1/uncordon", {"reason": "done"}).raise_for_status()
        incident = job.wait_recovered(1, 120)
        assert (incident["cause"], incident["restored_from"]) == ("node_lost", "peer")
        assert incident["lost_steps"] <= ROUND_STEPS
        finish_and_check_samples(job)
