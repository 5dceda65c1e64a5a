"""A script without KeepStep in it goes on from its own checkpoints, whatever has stopped it."""

import pytest

from tests.cluster.conftest import Job, Server, kill, wait_for
from tests.cluster.disturbing import kill_nodes_of, post_job_action

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
SCRIPT = """import os, sys, time, torch
epoch = 1 + (torch.load(sys.argv[2] + "/optimizer.bin") if sys.argv[1:] else 0)
for number, names in (epoch, ["model.bin", "optimizer.bin"]), (epoch + 1, ["model.bin"]):
    os.makedirs(f"out/epoch_{number}", exist_ok=True)
    for name in names:
        torch.save(number, f"out/epoch_{number}/{name}")
print(f"finished epoch {epoch}, and half of the next save")
time.sleep(600)
"""


def test_a_script_resumes_after_a_kill_a_suspension_a_lost_node_and_a_retry(server: Server) -> None:
    resume = {"when": "out/epoch_*", "args": ["--resume", "{newest}"]}
    resources = {"nodes": 1, "processes_per_node": 1}
    job = server.submit({"t.py": SCRIPT}, framework="pytorch", command="torchrun t.py", resources=resources, restart={"resume": resume})

    def await_epoch(epoch: int) -> None:
        wait_for(f"epoch {epoch}", lambda: f"finished epoch {epoch}" in server.log_tail(job, 0), 180)
        job.wait_state("RUNNING")

    await_epoch(1)
    kill(job.pid(0))
    await_epoch(2)
    post_job_action(server, job.id, "suspend")
    job.wait_state("SUSPENDED")
    post_job_action(server, job.id, "resume")
    await_epoch(3)
    kill_nodes_of(job, 0)
    await_epoch(4)
    post_job_action(server, job.id, "cancel")
    job.wait()
    assert len(job.messages("Notice", "because the script failed on")) == 3
    job = Job(server, post_job_action(server, job.id, "retry", 201)["id"])
    await_epoch(5)
