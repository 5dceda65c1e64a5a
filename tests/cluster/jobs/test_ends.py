"""However a job ends, it leaves no process, actor, placement group or shared memory behind, and its logs are complete."""

from __future__ import annotations

import os
import re
import time
from datetime import datetime
from itertools import pairwise
from pathlib import Path

import psutil
import pytest

from tests.cluster.conftest import Job, Server, kill, wait_for
from tests.freezer import Freezer
from workers.logs.parts import PART_BYTES

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def assert_all_free(server: Server, job: Job) -> None:
    job.assert_nothing_left()
    assert not job.actors("Agent")
    wait_for("the coordinator is gone", lambda: not job.actors("Coordinator"), 3)  # Ray ends it a moment after it is asked to
    wait_for("Ray has all its resources back", lambda: all(n["free_cpus"] == n["cpus"] for n in server.get("/nodes")["items"]), 15)


def zombies(job: Job) -> list[str]:
    """Return the unreaped processes below the job's agents and launchers."""
    found, parents = [], {*job.actors("Agent"), *job.processes()}
    for folder in Path("/proc").iterdir():
        if folder.name.isdigit():
            try:
                state, parent = (folder / "stat").read_text().rsplit(")", 1)[1].split()[:2]
            except OSError:
                continue
            if state == "Z" and int(parent) in parents:
                found.append(folder.name)
    return found


def test_cancel_is_idempotent_ends_ranks_that_ignore_sigterm_after_the_grace_and_leaves_nothing(server: Server) -> None:
    job = server.counting("0:3:orphan", env={"DEAF": "1"}, timeouts={"grace_s": 1}, resources={"nodes": 2, "processes_per_node": 1})
    wait_for("some steps", lambda: "step=8 " in job.log(0) and "step=8 " in job.log(1))
    asked = time.monotonic()
    assert {server.post(f"/jobs/{job.id}/cancel").status_code for _ in range(3)} <= {200, 202}
    ended = job.wait(30)
    assert (ended["state"], ended["reason"]) == ("CANCELLED", "Cancelled")
    assert time.monotonic() - asked >= 1.0
    assert_all_free(server, job)
    assert server.post(f"/jobs/{job.id}/cancel").json()["state"] == "CANCELLED"
    lines = [line.split() for line in server.http.get(f"/api/v1/jobs/{job.id}/logs?timestamps=true").text.splitlines() if "[rank " in line]
    times = [ended["created_at"], *(line[0] for line in lines), ended["ended_at"]]
    assert times == sorted(times)
    assert sum(before[2] != after[2] for before, after in pairwise(lines)) > 2, "the log mixes the ranks of both nodes"


def test_a_process_that_hangs_in_the_kernel_holds_no_job(server: Server, freezer: Freezer) -> None:
    job = server.counting(resources={"processes_per_node": 1})
    wait_for("some steps", lambda: "step=8 " in job.log(0))
    pid = job.pid(0)
    freezer.freeze(pid)
    server.post(f"/jobs/{job.id}/cancel", {"force": True})
    stuck = wait_for("the job reports it", lambda: (now := job.get())["reason"] == "NeedsAction" and now, 120)
    assert stuck["state"] == "CANCELLING"
    assert f"processes [{pid}] on node" in stuck["message"]
    assert "hang in the kernel after SIGKILL" in stuck["message"]
    assert job.wait(120)["state"] == "CANCELLED"
    assert psutil.pid_exists(pid)
    freezer.thaw()
    assert_all_free(server, job)


def test_daemons_and_helpers_end_with_their_rank_their_agent_and_their_job(server: Server) -> None:
    hidden = f"{os.getpid()}.{time.monotonic_ns()}"  # its environment is empty, so we find it by its argument
    job = server.counting("0:3:orphan", env={"HIDDEN": hidden})
    for end in ("rank", "launcher", "agent", "job"):
        wait_for("the hidden daemon runs", lambda: started(hidden))
        sleeps = wait_for("the daemon runs", lambda: [p for p in job.processes() if b"sleep" in Path(f"/proc/{p}/cmdline").read_bytes()])
        sleeps += started(hidden)
        match end:
            case "launcher":
                kill(psutil.Process(job.pid(0)).ppid())
            case "rank":
                kill(job.pid(0))
            case "agent":
                kill(job.actors("Agent")[0])
            case "job":
                job.let_finish()
        wait_for("the daemons are gone", lambda pids=sleeps: not any(Path(f"/proc/{p}").exists() for p in pids))
    ended = job.wait()
    assert (ended["state"], ended["generation"]) == ("SUCCEEDED", 3)
    assert_all_free(server, job)


def started(hidden: str) -> list[int]:
    return [p.pid for p in psutil.process_iter(["cmdline"]) if p.info["cmdline"] == ["sleep", hidden]]


def test_cancel_during_a_recovery(server: Server) -> None:
    job = server.counting(timeouts={"grace_s": 1})
    wait_for("some steps", lambda: "step=8 " in job.log(0))
    kill(job.pid(1))
    assert server.post(f"/jobs/{job.id}/cancel").status_code in (200, 202)
    assert job.wait(30)["state"] == "CANCELLED"
    assert_all_free(server, job)


LONELY = """
import os, pathlib, subprocess, time

print(sorted(k for k in os.environ if k in ("RANK", "WORLD_SIZE", "MASTER_PORT") or k.startswith("TORCHELASTIC")))
notes = pathlib.Path("notes.txt")
print("found", notes.read_text() if notes.exists() else "nothing")
notes.write_text("from generation " + os.environ["KEEPSTEP_GENERATION"])
if os.environ["KEEPSTEP_GENERATION"] == "0":
    for _ in range(100):
        subprocess.Popen(["true"])
        if os.fork() == 0:
            os._exit(0)
print("up", flush=True)
while not os.path.exists("enough"):
    time.sleep(0.02)
"""


def test_one_plain_process_has_no_rank_finds_its_files_again_and_leaves_no_zombies(server: Server) -> None:
    job = server.submit({"train.py": LONELY}, framework="plain", resources={"nodes": 1}, checkpoint={})
    wait_for("its children were made", lambda: "up" in job.log(0))
    kill(job.pid(0))
    wait_for("the next generation", lambda: "up" in job.log(0, 1))
    wait_for("no zombie is left", lambda: not zombies(job))
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    assert (job.log(0, 0), job.log(0, 1)) == ("[]\nfound nothing\nup\n", "[]\nfound from generation 0\nup\n")
    (incident,) = job.items("incidents")
    assert (incident["cause"], incident["signal"]) == ("signal", 9)


def test_every_generation_has_a_store_of_its_own(server: Server) -> None:
    script = """
import os, time
print("env", *(f"{k}={os.environ.get(k)}" for k in ("TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_USE_AGENT_STORE", "TORCHELASTIC_RUN_ID",
      "MASTER_PORT", "KEEPSTEP_GENERATION", "KEEPSTEP_ATTEMPT")), flush=True)
import torch, torch.distributed as dist
if os.environ["RANK"] == str(int(os.environ["KEEPSTEP_GENERATION"]) % 2):
    time.sleep(0.5)  # one rank is late each time
dist.init_process_group("gloo")
value = torch.ones(1)
dist.all_reduce(value)
print("sum", value.item(), flush=True)
if int(os.environ["KEEPSTEP_GENERATION"]) < 3:
    time.sleep(1000)
"""
    job = server.submit({"train.py": script}, checkpoint={})
    for generation in range(3):
        wait_for(f"generation {generation} meets", lambda g=generation: "sum 2.0" in job.log(0, g) and "sum 2.0" in job.log(1, g))
        kill(job.pid(generation % 2))
    assert job.wait()["state"] == "SUCCEEDED"
    ports = set()
    for generation in range(4):
        said = [next(line for line in job.log(rank, generation).splitlines() if line.startswith("env ")) for rank in (0, 1)]
        assert said[0] == said[1]
        values = dict(item.split("=") for item in said[0].split()[1:])
        assert values["TORCHELASTIC_RESTART_COUNT"] == values["KEEPSTEP_GENERATION"] == str(generation)
        assert (values["TORCHELASTIC_USE_AGENT_STORE"], values["TORCHELASTIC_RUN_ID"]) == ("True", job.id)
        ports.add(values["MASTER_PORT"])
    assert len(ports) == 4


def test_a_flood_and_binary_bytes_harm_neither_ranks_nor_disk_nor_what_follows(server: Server) -> None:
    job = server.counting("1:5:flood,0:5:binary")
    # Any later step will do: one step's line stays in the tail for less than half a second.
    wait_for("rank 1 goes on after its flood", lambda: re.search(r"step=\d{2,} ", server.log_tail(job, 1)))
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    assert job.items("incidents") == []
    newest, older = job.home / "logs/a1/g0/rank-1.log", job.home / "logs/a1/g0/rank-1.log.1"
    assert newest.stat().st_size + older.stat().st_size <= 2 * PART_BYTES + 100
    with newest.open("rb") as file:
        assert re.match(rb"\[keepstep: \d+ bytes dropped here\]\n", file.readline())
    assert "finished" in server.log_tail(job, 1)
    raw = (job.home / "logs/a1/g0/rank-0.log").read_bytes()
    assert bytes(range(256)) * 4096 + "🚀\nafter the bytes\n".encode() in raw
    assert raw.endswith(b"finished\n")
    assert "finished" in server.log_tail(job, 0)


def assert_undisturbed(job: Job) -> None:
    ended = job.wait()
    assert (ended["state"], ended["attempt"], ended["generation"], ended["restarts"]) == ("SUCCEEDED", 1, 0, 0)
    assert job.log(0).count("finished") == 1, "no double run"


def test_the_server_is_killed_while_jobs_wait_start_end_and_are_cancelled(server: Server) -> None:
    ends, cancelled = server.counting(), server.counting(env={"DEAF": "1"}, timeouts={"grace_s": 4})
    wait_for("some steps", lambda: "step=8 " in ends.log(0) and "step=8 " in cancelled.log(0))
    pids, cpus = [ends.pid(0), ends.pid(1)], server.get("/nodes/local-1")["cpus"]
    waits = server.counting(resources={"nodes": server.nodes, "processes_per_node": 1, "cpus_per_node": cpus})
    wait_for("it waits for room", lambda: waits.get()["reason"] == "WaitingForRoom")
    server.post(f"/jobs/{cancelled.id}/cancel")
    cancelled.wait_state("CANCELLING")
    starts = server.counting(preemptible=True)  # so it may use the reserved room
    wait_for("it starts", lambda: starts.get()["state"] != "PENDING")  # a poll may miss STARTING

    killed_at = time.time()
    server.kill()
    ends.let_finish()
    wait_for("the ranks have ended", lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids))
    up_at = time.time()
    server.up()

    assert_undisturbed(ends)
    assert [r["exit_code"] for r in ends.items("ranks")] == [0, 0]
    assert killed_at < datetime.fromisoformat(ends.get()["ended_at"]).timestamp() < up_at
    assert (cancelled.wait()["state"], waits.get()["state"]) == ("CANCELLED", "PENDING")
    for job in (starts, waits):
        job.wait_state("RUNNING")
        job.let_finish()
        assert_undisturbed(job)
    for job in (ends, cancelled, starts, waits):
        assert_all_free(server, job)
