"""Hangs on a real cluster: found in time, blamed by evidence, and the job goes on."""

import time

import pytest

from tests.cluster.conftest import Server, wait_for
from tests.machine_speed import stretch_by_load

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]

RANK_1_HANGS = """
import os, threading, time
import torch, keepstep

run = keepstep.start()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.restore(model=model, optimizer=optimizer)
threading.Thread(target=lambda: [time.sleep(0.2) for _ in range(10_000)], daemon=True).start()  # alive, whatever the main thread does

def read_sample():
    if run.rank == 1 and run.steps == 7 and os.environ["KEEPSTEP_GENERATION"] == "0":
        print("stuck", flush=True)
        time.sleep(3600)

while run.steps < 30:
    read_sample()
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    run.step()
    time.sleep(0.02)
"""


def test_a_rank_that_sleeps_outside_of_the_collective_is_named_with_its_stack(server: Server) -> None:
    job = server.submit({"train.py": RANK_1_HANGS}, timeouts={"hang_s": 3}, resources={"nodes": 2}, checkpoint={})
    wait_for("it is stuck", lambda: "stuck" in job.log(1))
    stuck_at = time.time()
    ended = job.wait()
    (incident,) = job.items("incidents")
    assert ended["state"] == "SUCCEEDED"
    assert (incident["cause"], incident["class"], incident["blamed_rank"]) == ("hang", "unknown", 1)
    assert "it is not in the collective but in read_sample (train.py:" in incident["message"]
    assert "read_sample (train.py:" in incident["excerpt"]
    assert set(incident["stacks"]) == {"0", "1"}
    assert "torch/" in incident["stacks"]["0"]
    assert incident["restored_from"] == "memory"
    recovered_after = incident["recovery_seconds"]
    assert 3.0 <= recovered_after < time.time() - stuck_at + 1
    assert 3 <= incident["phases_ms"]["detect"] / 1000 < stretch_by_load(10)


SILENT_SCRIPT = "import os, time\nprint('up', flush=True)\ntime.sleep(1000 if os.environ['KEEPSTEP_GENERATION'] < '9' else 0)\n"


def test_a_silent_script_without_steps_frees_its_nodes_between_tries(server: Server) -> None:
    job = server.submit({"train.py": SILENT_SCRIPT}, framework="plain", resources={"nodes": 1}, checkpoint={}, timeouts={"silence_s": 1})
    wait_for("the job waits without nodes", lambda: job.get()["state"] == "PENDING" and job.get()["reason"] == "Recovering", 120)
    incidents = job.items("incidents")
    server.post(f"/jobs/{job.id}/cancel")
    job.wait()
    assert [(i["cause"], i["action"]) for i in incidents[:3]] == [("hang", "restart_in_place")] * 2 + [("hang", "relaunch")]
    assert "no log output and no CPU time for " in incidents[0]["evidence"]
    assert "limit is 1 s, set by timeouts.silence_s" in incidents[0]["message"]
    assert "<module> (train.py:3)" in incidents[0]["excerpt"]


DEADLOCKS_WITHOUT_KEEPSTEP = """
import os, threading, time, torch

model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
if resumes := os.path.exists("step-10.pt"):
    optimizer.load_state_dict(torch.load("step-10.pt"))
for step in range(11 if resumes else 1, 31):
    time.sleep(0.02)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    if step == 10:
        torch.save(optimizer.state_dict(), "step-10.pt")
    if step == 17 and not resumes:
        threading.Event().wait()
"""


def test_a_script_that_never_calls_keepstep_is_restarted_after_a_deadlock(server: Server) -> None:
    job = server.submit({"train.py": DEADLOCKS_WITHOUT_KEEPSTEP}, timeouts={"deadlock_s": 1}, resources={"nodes": 1}, checkpoint={})
    ended = job.wait()
    assert (ended["state"], ended["step"], ended["best_step"]) == ("SUCCEEDED", 30, None)
    (incident,) = job.items("incidents")
    assert (incident["cause"], incident["lost_steps"]) == ("hang", None)
    assert not {"Notice", "CheckpointFailed"} & set(job.reasons())
