"""Disturbs a running job with faults, and with the commands of users and operators."""

import os
import signal
from contextlib import suppress
from typing import Any

import psutil

from tests.cluster.conftest import FINAL_STATES, Job, Server, kill, wait_for
from tests.cluster.inspecting import raylet_of


def post_node_action(server: Server, verb: str, name: str) -> None:
    answer = server.post(f"/nodes/{name}/{verb}", {"reason": "a test"})
    assert answer.is_success, answer.text


def kill_nodes_of(job: Job, *ranks: int) -> None:
    """Kill all processes of these ranks' nodes at once."""
    roots = [root for pid in map(job.pid, ranks) for root in (psutil.Process(raylet_of(pid)), psutil.Process(pid).parent())]
    processes = [process for root in roots for process in (root, *root.children(recursive=True))]
    for send in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                send(process)


def signal_rank(job: Job, rank: int, number: signal.Signals) -> None:
    """A signal to a rank that lives, whatever recovery is under way."""

    def sent() -> bool:
        ranks = [r for r in job.items("ranks") if r["rank"] == rank and r["ended_at"] is None and r["pid"] is not None]
        for living in ranks:
            try:
                os.kill(living["pid"], number)
            except ProcessLookupError:  # it has just been ended; the next one is on its way
                return False
        return bool(ranks) or job.get()["state"] in FINAL_STATES

    wait_for(f"signal {number.name} to rank {rank}", sent)


def inject_fault(job: Job, fault: str, rank: int) -> None:
    match fault:
        case "kill":
            signal_rank(job, rank, signal.SIGKILL)
        case "both":
            for each in (0, 1):
                signal_rank(job, each, signal.SIGKILL)
        case "stop":
            signal_rank(job, rank, signal.SIGSTOP)
        case "coordinator":
            for pid in job.actors("Coordinator"):
                kill(pid)


def post_job_action(server: Server, job_id: str, name: str, status: int = 200, body: Any = None) -> dict[str, Any]:
    """Post an action such as suspend or cancel, and assert the response's status."""
    answer = server.post(f"/jobs/{job_id}/{name}", body)
    assert answer.status_code == status, answer.text
    return dict(answer.json())
