"""Looks at a cluster from outside: Ray's view, open ports, processes, and the steps that ranks have noted."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from tests.cluster.conftest import SCRIPTS, Job, Server, agent_of, raylet_above

LOOPBACK = ("127.0.0.1", "::ffff:127.0.0.1", "::1")


def ray_view(record: Path) -> dict[str, Any]:
    """Return Ray's view of the cluster that a cluster.json describes, using a separate client."""
    command = [sys.executable, str(SCRIPTS / "ray_view.py"), str(record)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    view: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return view


def listening_ports(server: Server) -> Iterator[tuple[str, int, psutil.Process]]:
    """(address, port, process) of the server's own processes and those of its cluster."""
    assert server.process is not None
    cluster = f"KEEPSTEP_CLUSTER={server.cluster_id()}"
    own = {server.process.pid, *(child.pid for child in psutil.Process(server.process.pid).children(recursive=True))}
    for connection in psutil.net_connections("inet"):
        if connection.status == psutil.CONN_LISTEN and connection.pid is not None:
            with contextlib.suppress(psutil.NoSuchProcess):  # its port has closed with it
                process = psutil.Process(connection.pid)
                if connection.pid in own or cluster in (f"{name}={value}" for name, value in process.environ().items()):
                    yield connection.laddr.ip, connection.laddr.port, process


def raylet_of(pid: int) -> int:
    """The raylet of a rank's node."""
    return raylet_above(agent_of(pid).pid).pid


def assert_no_gap(job: Job, last: int) -> None:
    """Every rank made every step; one may be there twice where it was done again."""
    for rank in (0, 1):
        steps = job.recorded_steps(rank)
        assert set(steps) == set(range(1, last + 1))
        assert all(b - a == 1 or b <= a for a, b in pairwise(steps))
