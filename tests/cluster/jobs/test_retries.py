"""From the command line to real ranks: uploads that exclude files, and jobs that continue another job with new settings."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import KEEPSTEP, SCRIPTS, Job, Server

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def keepstep(server: Server, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([KEEPSTEP, *arguments, "--state-dir", str(server.state_dir)], capture_output=True, text=True, timeout=60)


def create_job(server: Server, *arguments: str) -> Job:
    done = keepstep(server, *arguments)
    assert done.returncode == 0, done.stderr
    return Job(server, done.stdout.strip())


def job_file(folder: Path, **fields: Any) -> str:
    path = folder / "job.yaml"
    resources = {"cpus_per_node": 0.5, "memory_gb": 0.5}
    path.write_text(json.dumps({"framework": "plain", "working_dir": "code", "resources": resources, **fields}))
    return str(path)


def test_a_job_continues_from_another_with_other_settings(server: Server, tmp_path: Path) -> None:
    (tmp_path / "code" / "runs").mkdir(parents=True)
    shutil.copy(SCRIPTS / "adds.py", tmp_path / "code" / "train.py")
    common: dict[str, Any] = {"command": ["python", "train.py"], "checkpoint": {"every_steps": 10}}
    first = create_job(server, "submit", "-d", "-f", job_file(tmp_path, name="first", env={"RATE": "1", "STEPS": "20"}, **common))
    assert first.wait()["state"] == "SUCCEEDED", first.get()["message"]
    again = create_job(server, "retry", first.id, "-d", "--set", "env.RATE=5e-1", "--set", "env.STEPS=24")
    assert again.wait()["state"] == "SUCCEEDED"
    assert again.log(0) == "starts at 20 with 20\nends at 24 with 22\n"
    forked = create_job(
        server, "submit", "-d", "-f",
        job_file(tmp_path, name="forked", env={"RATE": "2", "STEPS": "26"}, start_from={"job": "first"}, **common),
    )  # fmt: skip
    assert forked.wait()["state"] == "SUCCEEDED"
    assert forked.log(0) == "starts at 24 with 22\nends at 26 with 26\n", "from the newest job of that name"
    assert (
        keepstep(server, "job", "checkpoints", "download", first.id, "20", "-o", str(tmp_path / "code" / "runs" / "a.tar")).returncode == 0
    )
    moved = job_file(tmp_path, name="moved", env={"RATE": "3", "STEPS": "22"}, start_from={"path": "runs/a.tar"}, **common)
    carried = create_job(server, "submit", "-d", "-f", moved)
    assert carried.wait()["state"] == "SUCCEEDED", carried.get()["message"]
    assert carried.log(0).endswith("starts at 20 with 20\nends at 22 with 26\n")


TYPO = """
import os, numpy as np, keepstep
run = keepstep.start()
total = run.restore(total=np.zeros(1)).total
print("starts at", run.steps)
while run.steps < 40:
    total = total + {"rate": 0.5}[os.environ["KEY"] if run.steps == 23 else "rate"] * run.steps
    run.step(total=total)
print("ends with", total[0])
"""


def test_a_retry_after_a_typo_loses_no_step(server: Server) -> None:
    checkpoint, resources = {"every_steps": 1000, "snapshot_every_steps": 1}, {"nodes": 1, "processes_per_node": 1}
    job = server.submit({"train.py": TYPO}, framework="plain", env={"KEY": "rtae"}, checkpoint=checkpoint, resources=resources)
    failed = job.wait()
    assert (failed["reason"], failed["checkpoint_step"]) == ("UserError", 23)
    fixed = Job(server, server.post(f"/jobs/{job.id}/retry", {"set": {"env.KEY": "rate"}}).raise_for_status().json()["id"])
    assert fixed.wait()["state"] == "SUCCEEDED"
    assert fixed.log(0).endswith(f"starts at 23\nends with {0.5 * sum(range(40))}\n")
