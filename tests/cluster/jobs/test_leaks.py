"""Many concurrent submits, kills and cancels at random moments leave nothing behind, in Ray or on the machine."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil
import pytest

from orchestrator.cluster.processes import cluster_record
from tests.cluster.conftest import FINAL, Job, Server, agent_of, wait_for
from tests.cluster.inspecting import ray_view
from workers.system.processes import CLUSTER_MARK, MARK

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(3000)]
AT_ONCE = 4  # jobs that are handled at a time; the cluster has room for two to four of them
SEED = int(os.environ.get("LEAKS_SEED", "5"))
VICTIMS = ("rank", "both ranks", "launcher", "agent", "coordinator")


def traces(cluster_id: str) -> list[str]:
    """Processes of groups, and the folders of groups in /dev/shm and /tmp, that this machine has of a cluster."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            environment = process.environ()
            title = " ".join(process.cmdline())
            if environment.get(CLUSTER_MARK) == cluster_id and (MARK in environment or title.startswith(("ray::Agent", "ray::Coord"))):
                found.append(f"process {process.pid}: {environment.get(MARK, '')} {title[:80]}")
    for root in (cluster_record.cluster_shm_folder(cluster_id), cluster_record.cluster_tmp_folder(cluster_id)):
        found += [str(path) for path in root.glob("*")]
    return found


def submit_and_cancel(server: Server, rng: random.Random) -> tuple[str, Job]:
    """A job of any shape that is cancelled at any moment of its start or its life."""
    nodes, per_node, deaf = rng.randint(1, 2), rng.randint(1, 2), rng.random() < 0.2
    spec: dict[str, Any] = {"resources": {"nodes": nodes, "processes_per_node": per_node}, "timeouts": {"grace_s": 1}}
    time.sleep(rng.random())
    trains = rng.random() < 0.2  # with snapshots in shared memory and checkpoints under way
    job = server.training(checkpoint={"every_steps": 5}, **spec) if trains else server.counting(env={"DEAF": "1"} if deaf else {}, **spec)
    offset = rng.choice((0.0, rng.uniform(0, 0.3), rng.uniform(0, 2), rng.uniform(0, 6), rng.uniform(0, 15) if trains else 0.0))
    time.sleep(offset)
    cancel(server, job, rng)
    return f"{nodes} x {per_node}, trains {trains}, deaf {deaf}, cancelled after {offset:.3f} s", job


def kill_and_cancel(server: Server, rng: random.Random) -> tuple[str, Job]:
    """A job that loses something while it runs and is cancelled at any moment of its recovery."""
    nodes = rng.randint(1, 2)
    job = server.counting(resources={"nodes": nodes, "processes_per_node": 2 // nodes}, timeouts={"grace_s": 1})
    try:
        wait_for("some steps", lambda: job.steps(0) and job.steps(1))
    except AssertionError as error:
        raise AssertionError(f"{job.get()} {job.items('events')} {job.items('ranks')}") from error
    victim, offset = rng.choice(VICTIMS), rng.choice((0.0, rng.uniform(0, 0.1), rng.uniform(0, 0.5), rng.uniform(0, 4)))
    for pid in pids(job, victim):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    time.sleep(offset)
    cancel(server, job, rng)
    return f"{nodes} nodes, {victim} killed, cancelled after {offset:.3f} s", job


def pids(job: Job, victim: str) -> list[int]:
    """What a victim is here; of agents and coordinators, all jobs' are victims."""
    match victim:
        case "rank":
            return [job.pid(1)]
        case "both ranks":
            return [job.pid(0), job.pid(1)]
        case "launcher":
            return [psutil.Process(job.pid(0)).ppid()]
        case "agent":
            return [agent_of(job.pid(0)).pid]
        case _:
            return job.actors("Coordinator")


def cancel(server: Server, job: Job, rng: random.Random) -> None:
    """Some are impatient and ask several times at once, or for a shorter grace."""
    for _ in range(rng.choice((1, 1, 2, 3))):
        answer = server.post(f"/jobs/{job.id}/cancel", rng.choice((None, {"grace_s": 0.2})))
        assert answer.status_code == 200, answer.text


@pytest.mark.soak
def test_submits_kills_and_cancels_at_any_moment_leave_nothing(server: Server) -> None:
    before = ray_view(server.state_dir / "cluster.json")
    assert before["free"] == before["total"], "another test has left something"
    order = ["submit"] * 200 + ["kill"] * 50
    random.Random(SEED).shuffle(order)

    def one(number: int) -> tuple[str, Job]:
        rng = random.Random(f"{SEED}.{number}")
        label, job = (submit_and_cancel if order[number] == "submit" else kill_and_cancel)(server, rng)
        return f"{job.id} ({SEED}.{number}: {label})", job

    with ThreadPoolExecutor(AT_ONCE) as pool:
        handled = list(pool.map(one, range(len(order))))
    for label, job in handled:
        ended = job.wait(60)
        assert ended["state"] == "CANCELLED", (label, ended)
        assert job.items("attempts")[-1:] == [] or job.items("attempts")[-1]["state"] == "ENDED", label
    cluster_id = json.loads((server.state_dir / "cluster.json").read_text())["id"]
    wait_for("no process and no file is left", lambda: not traces(cluster_id), 10)
    after = ray_view(server.state_dir / "cluster.json")
    assert after == before
    assert after["actors"] == after["placement_groups"] == []
    assert "keepstep_reconciler_errors_total 0.0" in server.http.get("/metrics").text
    assert all(job.get()["state"] in FINAL for _, job in handled)
