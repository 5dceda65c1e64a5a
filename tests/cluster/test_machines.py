"""`keepstep head` and `keepstep worker` as a supervisor sees them: one process that stands for the whole machine."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.cluster.conftest import KEEPSTEP, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("KEEPSTEP_", "RAY_"))} | {
    "RAY_USE_TLS": "1",
    "RAY_AUTH_MODE": "token",
    "RAY_AUTH_TOKEN": "0" * 64,
}


@contextmanager
def machine(folder: Path, *words: str) -> Iterator[subprocess.Popen[str]]:
    """Run the command until the context ends. ``folder``: for Ray's files."""
    command = [KEEPSTEP, *words, "--address", "127.0.0.1", "--temp-dir", str(folder), "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=ENVIRONMENT) as process:
        try:
            yield process
        finally:
            process.terminate()


def descendants(process: subprocess.Popen[str]) -> list[psutil.Process]:
    return psutil.Process(process.pid).children(recursive=True)


def test_a_machine_joins_and_leaves_as_a_whole(short_folder: Path) -> None:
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
