"""`keepstep head` and `keepstep worker` as a supervisor sees them: one process that stands for the whole machine."""

import json
import os
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest

from tests.cluster.conftest import KEEPSTEP, running_server, wait_for
from workers.system.processes import clean_up_groups

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("KEEPSTEP_", "RAY_"))} | {
    "RAY_USE_TLS": "1",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # or a driver would replace 127.0.0.1 by the address of a network card
    "RAY_AUTH_MODE": "token",
    "RAY_AUTH_TOKEN": "0" * 64,
}


@contextmanager
def machine(folder: Path, *words: str) -> Iterator[subprocess.Popen[str]]:
    """Run the command until the context ends. ``folder``: for Ray's files."""
    command = [KEEPSTEP, *words, "--address", "127.0.0.1", "--temp-dir", str(folder), "--json"]
    env = ENVIRONMENT | {"KEEPSTEP_NODE_CACHE": str(folder / "cache")}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=env, process_group=0) as process:
        try:
            yield process
        finally:
            process.terminate()


def descendants(process: subprocess.Popen[str]) -> list[psutil.Process]:
    return psutil.Process(process.pid).children(recursive=True)


def test_a_worker_restarts_its_raylet_and_no_process_outlives_worker_or_head(short_folder: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with machine(short_folder / "h", "head", "--port", str(port)) as head:
        assert head.stdout is not None
        cluster = json.loads(head.stdout.readline())["cluster"]
        assert cluster == f"127.0.0.1:{port}"
        with machine(short_folder / "w", "worker", cluster) as worker:
            assert worker.stdout is not None
            assert worker.stderr is not None
            joined = json.loads(worker.stdout.readline())
            assert joined["cluster"] == cluster
            (raylet,) = [each for each in descendants(worker) if each.name() == "raylet"]
            raylet.kill()
            assert "ray: raylet ended with exit code -9; its log is in " in json.loads(worker.stderr.readline())["detail"]
            assert json.loads(worker.stdout.readline()) == joined
            node = descendants(worker)
            worker.kill()
            wait_for("the node has ended with it", lambda: not any(each.is_running() for each in node), 30)
        below = descendants(head)
        assert below
        head.send_signal(signal.SIGTERM)
        assert head.wait(30) == 0
        wait_for("all its processes have ended", lambda: not any(each.is_running() for each in below), 10)


class Machines:
    """The head "h", the workers "a" and "b", a server, and a job that trains on both workers and writes no checkpoint by itself."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]
        self._folder, self._cluster = folder, f"127.0.0.1:{self._port}"
        self._stack = stack.enter_context(ExitStack())  # nodes end after the server
        self.nodes: dict[str, subprocess.Popen[str]] = {}
        self.start("h")
        self.start("a", "b")
        ray = {name: value for name, value in ENVIRONMENT.items() if name.startswith("RAY_")}
        self.server = stack.enter_context(running_server(folder / "state", KEEPSTEP_RAY_ADDRESS=self._cluster, **ray))
        resources = {"nodes": 2, "processes_per_node": 1}
        checkpoint = {"every_steps": 100_000, "snapshot_every_steps": 1}
        self.job = self.server.submit_script("keeps_pace", framework="plain", resources=resources, checkpoint=checkpoint)
        stack.callback(self.clear_shared_memory)
        self.job.wait_step(3)

    def start(self, *names: str) -> None:
        for name in names:
            words = ("head", "--port", str(self._port)) if name == "h" else ("worker", self._cluster, "--cpus", "1")
            self.nodes[name] = self._stack.enter_context(machine(self._folder / name, *words, "--name", name))
            self._stack.callback(self.nodes[name].kill)
        for name in names:
            assert self.nodes[name].stdout.readline(), self.nodes[name].communicate()

    def clear_shared_memory(self) -> None:
        clean_up_groups([f"{self.job.id}.{attempt}" for attempt in (1, 2, 3)])

    def assert_drained(self, name: str) -> None:
        said = self.nodes[name].communicate(timeout=120)[1]
        assert (self.nodes[name].returncode, "may repeat" in said) == (0, False), said

    def wait_for_new_steps(self) -> None:
        self.job.wait_step(self.job.recorded_steps(0)[-1] + 3, 150)


@pytest.fixture
def machines(short_folder: Path) -> Iterator[Machines]:
    with ExitStack() as stack:
        started = Machines(stack, short_folder)
        yield started
        started.server.post(f"/jobs/{started.job.id}/cancel", {"force": True})
        started.job.wait()


def test_stopping_a_worker_and_then_everything_loses_no_step(machines: Machines) -> None:
    job, server = machines.job, machines.server
    os.killpg(machines.nodes["a"].pid, signal.SIGINT)  # as a terminal does
    machines.assert_drained("a")
    assert job.wait_state("PENDING")["checkpoint_step"] == job.recorded_steps(0)[-1]
    wait_for("it is shut down", lambda: [one["type"] for one in server.get("/nodes/a")["conditions"]] == ["ShutDown"])
    machines.start("a")
    machines.wait_for_new_steps()

    server.kill()
    for node in machines.nodes.values():
        node.terminate()
    for name in machines.nodes:
        machines.assert_drained(name)
    machines.clear_shared_memory()
    machines.start("h")
    machines.start("a", "b")
    server.up()
    machines.wait_for_new_steps()

    assert (job.get()["attempt"], job.items("incidents")) == (3, [])
    assert len(job.messages("Preempted", "its last step")) == 2
    for steps in map(job.recorded_steps, (0, 1)):
        assert steps == list(range(1, len(steps) + 1))


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["worker"], "Give the address of `keepstep head`, or set KEEPSTEP_RAY_ADDRESS=host:port"),
        (["worker", "127.0.0.1:1", "--label", "fast"], "--label: 'fast' must have the form NAME=VALUE"),
        (["worker", "somewhere"], "ray: cannot connect to somewhere"),
    ],
)
def test_wrong_options_are_explained(short_folder: Path, words: list[str], error: str) -> None:
    with machine(short_folder, *words) as process:
        assert process.stderr is not None
        assert error in json.loads(process.stderr.read())["detail"]
        assert process.wait(10) == 2


def test_a_worker_waits_for_its_head(short_folder: Path) -> None:
    with machine(short_folder, "worker", "127.0.0.1:1") as process:
        assert process.stderr is not None
        assert "waiting for the cluster (ray: cannot connect to 127.0.0.1:1" in json.loads(process.stderr.readline())["detail"]
    assert process.returncode == 0


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """Ray's sockets need short paths."""
    with tempfile.TemporaryDirectory(prefix="ks-", dir="/tmp", ignore_cleanup_errors=True) as folder:
        yield Path(folder)
