"""On a heavily overloaded machine, everything still ends correctly, only later."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.conftest import Job, Server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.soak, pytest.mark.timeout(1800)]

BURNERS = 40
LIMIT_S = 900  # after which they end, whatever becomes of the test
BURN = f"""
import os, sys, time
end = time.monotonic() + {LIMIT_S}
while time.monotonic() < end and os.getppid() == int(sys.argv[1]):
    sum(range(100_000))
"""


@pytest.fixture
def busy() -> Iterator[None]:
    """Each burner has a session of its own, since Linux shares processors among sessions."""
    command = [sys.executable, "-S", "-c", BURN, str(os.getpid())]
    burners = [subprocess.Popen(command, start_new_session=True) for _ in range(BURNERS)]
    yield
    for burner in burners:
        burner.kill()
        burner.wait()


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[Server]]:
    """None of them is up yet."""
    servers = [Server(tmp_path / str(number), start_s=LIMIT_S) for number in range(3)]
    with ExitStack() as stack:
        for server in servers:
            server.state_dir.mkdir()
            stack.callback(server.down)
        yield servers


def test_three_servers_start_at_once(servers: list[Server], busy: None) -> None:
    with ThreadPoolExecutor(len(servers)) as pool:
        list(pool.map(Server.up, servers))
    assert all(len(server.get("/nodes")["items"]) == 2 for server in servers)


def test_jobs_that_are_cancelled_all_at_once_end_soon(own_server: Server, busy: None) -> None:
    resources = {"nodes": 1, "processes_per_node": 1, "cpus_per_node": 0.2, "memory_gb": 0.1}
    jobs = [own_server.counting(resources=resources) for _ in range(20)]
    time.sleep(10)  # their coordinators and agents are being started
    began = time.monotonic()
    for job in jobs:
        assert own_server.post(f"/jobs/{job.id}/cancel").is_success
    wait_for("all are cancelled", lambda: all(state(job) == "CANCELLED" for job in jobs), 300)
    print(f"20 jobs were cancelled within {time.monotonic() - began:.0f} s")
    for job in jobs:
        job.assert_nothing_left()


def state(job: Job) -> str:
    return str(job.get()["state"])
