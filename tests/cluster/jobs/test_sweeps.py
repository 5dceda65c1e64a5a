"""Chains, halving and cost limits with real ranks."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep import Client
from tests.cluster.conftest import Server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
# It ignores run.should_stop, and its steps take microseconds. So only a pause inside run.step can stop it at an exact step.
TRAIN = """
import os, sys, time, numpy as np, keepstep
run = keepstep.start()
target, rate = float(open("inputs/data/data").read()) if os.path.exists("inputs") else 1.0, float(sys.argv[1])
state = run.restore(state={"weights": np.zeros(4)}).state
while run.steps < int(os.environ.get("STEPS", 90)):
    state = {"weights": state["weights"] + rate * (target + np.random.default_rng(run.steps).normal(size=4) / 100 - state["weights"])}
    time.sleep(float(os.environ.get("SLEEP", 0)))
    run.step(state=state, loss=abs(state["weights"] - target).sum())
open("model", "w").write(state["weights"].tobytes().hex())
"""
ONE = {"framework": "plain", "resources": {"nodes": 1}}


def test_prepare_sweep_and_evaluate_with_the_server_killed(server: Server, tmp_path: Path) -> None:
    prepare = server.submit({}, name="prepare", command="echo 3 > data", outputs={"data": "data"}, **ONE)
    train = {"inputs": {"data": {"job": "prepare", "output": "data"}}, "after": [{"job": "prepare"}], "outputs": {"model": "model"}, **ONE}
    halving = {"parameters": {"LR": [0.001, 0.2, 0.01]}, "metric": {"name": "loss"}, "halving": {"min_steps": 10}}
    sweep = server.submit({"t.py": TRAIN}, name="tune", command="python t.py $LR", success={"steps": 90}, sweep=halving, **train)
    alone = server.submit({"t.py": TRAIN}, command="python t.py 0.2", **train)
    reads = {"inputs": {"model": {"job": "tune", "output": "model"}}, "after": [{"job": "tune"}], "outputs": {"copy": "copy"}}
    evaluate = server.submit({}, command="cp inputs/model/model copy", **reads, **ONE)
    wait_for("members start", lambda: sweep.get()["members"]["started"])
    server.kill()
    server.up()
    assert [job.wait(180)["state"] for job in (prepare, sweep, alone, evaluate)] == ["SUCCEEDED"] * 4
    members = sorted(server.get("/jobs", member_of=sweep.id)["items"], key=lambda member: member["name"])
    assert [(member["best_step"], member["checkpoint_step"], member["attempt"]) for member in members] == [
        (10, 10, 1),
        (90, 90, 2),
        (10, 10, 1),
    ]
    assert [member["step"] for member in server.get(f"/jobs/{sweep.id}/report")["data"]["members"]] == [90, 10, 10]
    client = Client(state_dir=server.state_dir)
    [[first], [second], [third]] = [client.download(job.id, None, tmp_path / job.id) for job in (sweep, alone, evaluate)]
    assert first.read_text() == second.read_text() == third.read_text()


def test_a_job_stops_at_its_cost_limit_and_loses_no_step(server: Server) -> None:
    job = server.submit({"t.py": TRAIN}, command="python t.py 0.1", env={"STEPS": 10**6, "SLEEP": 0.05}, max_cost=12, **ONE)
    stopped = job.wait_state("SUSPENDED")
    assert (stopped["reason"], stopped["checkpoint_step"]) == ("CostLimitReached", stopped["best_step"])
    assert (job.reasons().count("CostWarning"), (job.home / "work/model").exists()) == (1, False)
    assert 9 < server.get(f"/jobs/{job.id}/ledger")["cost"] < 24
    server.post(f"/jobs/{job.id}", {"max_cost": 1000}).raise_for_status()
    job.wait_step(stopped["best_step"] + 1)
    assert (job.items("incidents"), server.get(f"/jobs/{job.id}/ledger")["buckets"]["repeated_steps"]) == ([], 0)
