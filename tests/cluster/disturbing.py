"""Disturbs a running job with faults, and with the commands of users and operators."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psutil

from tests.cluster.conftest import FINAL, Job, Server, kill, raylet_above, wait_for
from tests.cluster.inspecting import raylet_of


def order(server: Server, verb: str, name: str) -> None:
    answer = server.post(f"/nodes/{name}/{verb}", {"reason": "a test"})
    assert answer.is_success, answer.text


def kill_everything(job: Job, rank: int) -> None:
    """Kill all processes of a rank's node at once."""
    kill_nodes_of(job, rank)


def kill_nodes_of(job: Job, *ranks: int) -> None:
    _kill_trees(*(root for pid in map(job.pid, ranks) for root in (psutil.Process(raylet_of(pid)), psutil.Process(pid).parent())))


def kill_node(agent: int) -> None:
    """Kill the node of an agent that has no ranks yet."""
    _kill_trees(raylet_above(agent))


def _kill_trees(*roots: psutil.Process) -> None:
    processes = [process for root in roots for process in (root, *root.children(recursive=True))]
    for send in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                send(process)


@dataclass(frozen=True)
class Fault:
    """``what`` happens to ``rank``, or to what stands above it, once all ranks have finished ``step``."""

    step: int
    what: str
    rank: int


def send(job: Job, rank: int, number: signal.Signals) -> None:
    """A signal to a rank that lives, whatever recovery is under way."""

    def sent() -> bool:
        ranks = [r for r in job.items("ranks") if r["rank"] == rank and r["ended_at"] is None and r["pid"] is not None]
        for living in ranks:
            try:
                os.kill(living["pid"], number)
            except ProcessLookupError:  # it has just been ended; the next one is on its way
                return False
        return bool(ranks) or job.get()["state"] in FINAL

    wait_for(f"signal {number.name} to rank {rank}", sent)


def inject(job: Job, fault: Fault) -> None:
    match fault.what:
        case "kill":
            send(job, fault.rank, signal.SIGKILL)
        case "both":
            for rank in (0, 1):
                send(job, rank, signal.SIGKILL)
        case "stop":
            send(job, fault.rank, signal.SIGSTOP)
        case "agent":
            drill = {"fault": "agent", "rank": fault.rank}
            path = f"/jobs/{job.id}/drills"
            wait_for("the agent is ended", lambda: job.server.post(path, drill).is_success or job.get()["state"] in FINAL)
        case "coordinator":
            for pid in job.actors("Coordinator"):
                kill(pid)


def verb(server: Server, job_id: str, name: str, status: int = 200, body: Any = None) -> dict[str, Any]:
    answer = server.post(f"/jobs/{job_id}/{name}", body)
    assert answer.status_code == status, answer.text
    return dict(answer.json())
