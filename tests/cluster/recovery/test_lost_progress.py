"""A script that cannot resume says so beforehand, and warns after each restart."""

import os
import signal

import pytest

from tests.cluster.conftest import Server

pytestmark = pytest.mark.exhaustive

NEVER_LOADS = """
import os, time, torch
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.AdamW(model.parameters())
generation = int(os.environ["KEEPSTEP_GENERATION"])
for step in range(20 + 10 * generation):
    model(torch.randn(4)).sum().backward()
    optimizer.step()
    time.sleep(0.05)
time.sleep(600 if generation < 2 else 0)
"""


def test_a_script_that_starts_over_gets_a_warning_after_a_kill_and_a_suspension(server: Server) -> None:
    job = server.submit({"train.py": NEVER_LOADS}, resources={"nodes": 1}, checkpoint={})
    job.wait_step(20, 180)
    assert job.get()["protection"] == "none"
    os.kill(job.pid(0), signal.SIGKILL)
    job.wait_step(30, 180)
    server.post(f"/jobs/{job.id}/suspend", {}).raise_for_status()
    job.wait_state("SUSPENDED")
    server.post(f"/jobs/{job.id}/resume", {}).raise_for_status()
    ended = job.wait(180)
    assert (ended["state"], ended["protection"]) == ("SUCCEEDED", "none")
    assert [warning["reason"] for warning in ended["warnings"]] == ["StartedOver"]
    assert job.reasons().count("StartedOver") == 2
    assert [incident["lost_steps"] for incident in job.items("incidents")] == [None]
    ledger = server.get(f"/jobs/{job.id}/ledger")
    assert (ledger["steps"], ledger["buckets"]["repeated_steps"], ledger["buckets"]["unmeasured"] > 0) == (40, 0, True)
