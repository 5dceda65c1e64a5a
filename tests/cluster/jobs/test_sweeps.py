"""Sweeps, chains and cost limits with real ranks."""

import os
import re
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from keepstep import Client
from tests.cluster.conftest import EXAMPLES, Server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
TRAIN = """
import os, sys, time, numpy as np, keepstep
run = keepstep.start()
target, rate = float(open("inputs/data/data").read()) if os.path.exists("inputs") else 1.0, float(sys.argv[1])
state = run.restore(state={"weights": np.zeros(4)}).state
while run.steps < int(os.environ.get("STEPS", 90)) and not run.should_stop:
    state = {"weights": state["weights"] + rate * (target + np.random.default_rng(run.steps).normal(size=4) / 100 - state["weights"])}
    time.sleep(float(os.environ.get("SLEEP", 0)))
    run.step(state=state, loss=abs(state["weights"] - target).sum())
"""
ONE_NODE = {"framework": "plain", "resources": {"nodes": 1}}


def test_a_sweep_runs_after_its_parent_although_the_server_is_killed(server: Server, tmp_path: Path) -> None:
    server.submit({}, name="prepare", command="echo 3 > data", outputs={"data": "data"}, **ONE_NODE)
    (tmp_path / "t.py").write_text(TRAIN)
    spec = {"name": "tune", "command": "python t.py $LR", "working_dir": tmp_path, "after": [{"job": "prepare"}], **ONE_NODE}
    spec["inputs"] = {"data": {"job": "prepare", "output": "data"}}
    client = Client(state_dir=server.state_dir)
    jobs = client.submit_sweep(spec | {"sweep": {"parameters": {"LR": [0.001, 0.2, 0.01]}, "max_parallel": 1}})
    wait_for("the first job starts", lambda: client.get(jobs[0]["id"])["attempt"])
    server.kill()
    server.up()
    ended = client.wait_all(["sweep=tune"], 180)
    assert [job["state"] for job in ended] == ["SUCCEEDED"] * 3
    assert [job["name"] for job, _ in client.rank(ended, "loss")] == ["tune-1", "tune-2", "tune-0"]
    assert all(earlier["ended_at"] <= later["started_at"] for later, earlier in pairwise(ended))  # type: ignore[operator]


def test_the_example_with_optuna_cancels_a_weak_job(server: Server) -> None:
    options = ["--trials", "3", "--parallel", "1", "--steps", "1500", "--first-rung", "100"]
    env = os.environ | {"KEEPSTEP_STATE_DIR": str(server.state_dir)}
    done = subprocess.run([sys.executable, EXAMPLES / "char_lm/halving.py", *options], env=env, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stderr
    client = Client(state_dir=server.state_dir)
    jobs = client.wait_all(re.findall(r"sweep=\S+", done.stdout), 60)
    assert {job["state"] for job in jobs} == {"SUCCEEDED", "CANCELLED"}
    assert f"The best job is {client.rank(jobs, 'loss')[0].job['id']}" in done.stdout


def test_a_job_stops_at_its_cost_limit_and_loses_no_step(server: Server) -> None:
    job = server.submit({"t.py": TRAIN}, command="python t.py 0.1", env={"STEPS": 10**6, "SLEEP": 0.05}, max_cost=12, **ONE_NODE)
    stopped = job.wait_state("SUSPENDED")
    assert (stopped["reason"], stopped["checkpoint_step"]) == ("CostLimitReached", stopped["best_step"])
    assert job.reasons().count("CostWarning") == 1
    assert 9 < server.get(f"/jobs/{job.id}/ledger")["cost"] < 24
    server.post(f"/jobs/{job.id}", {"set": {"max_cost": 1000}}).raise_for_status()
    job.wait_step(stopped["best_step"] + 1)
    assert (job.items("incidents"), server.get(f"/jobs/{job.id}/ledger")["buckets"]["repeated_steps"]) == ([], 0)
