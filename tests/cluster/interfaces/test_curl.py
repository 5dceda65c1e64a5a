"""Runs every command of the REST guide with real curl, and the examples of /docs that need real ranks."""

import hashlib
import json
import os
import shutil
import subprocess
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from api.rest.openapi import BODIES
from tests.api.curl_guide import GUIDE, OTHER_CALLS, SETUP, THREE_CALLS
from tests.cluster.conftest import EXAMPLES, ROUND_STEPS, Job, Server, wait_for

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.skipif(not (shutil.which("curl") and shutil.which("zip")), reason="needs curl and zip"),
]
STEPS = 30
FAULT_STEP = 15
NEXT_BATCH = "        rows = next(batches)\n"
AWAIT_FAULT = f"""\
        if run.steps == {FAULT_STEP} and os.environ["KEEPSTEP_GENERATION"] == "0":
            __import__("time").sleep(600)
"""


def copy_example(folder: Path) -> None:
    """The copy makes fewer steps, learns the guide's text, and cannot finish before the fault."""
    shutil.copytree(EXAMPLES / "char_lm", folder)
    (folder / "my.txt").write_text(GUIDE)
    spec = yaml.safe_load((folder / "job.yaml").read_text())
    spec["command"] += ["--text", "my.txt", "--steps", STEPS, "--sample", 1]
    spec["success"]["steps"] = STEPS
    spec["checkpoint"]["every_steps"] = 10
    (folder / "job.yaml").write_text(yaml.safe_dump(spec))
    before, after = (folder / "train.py").read_text().split(NEXT_BATCH)
    (folder / "train.py").write_text(before + AWAIT_FAULT + NEXT_BATCH + after)


def hash_weights(file: Path) -> str:
    import torch

    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in torch.load(file).values())).hexdigest()


@pytest.mark.exhaustive
def test_the_example_survives_a_gpu_fault_and_curl_downloads_its_model(server: Server, tmp_path: Path) -> None:
    folder = tmp_path / "examples/char_lm"
    copy_example(folder)
    (tmp_path / ".local/state").mkdir(parents=True)
    (tmp_path / ".local/state/keepstep").symlink_to(server.state_dir)
    *variables, pack = SETUP.replace(":8765", f":{server.http.base_url.port}").splitlines()
    submit, follow, download = THREE_CALLS.splitlines()
    get_job, fail_gpu, list_incidents, download_checkpoint, cancel = OTHER_CALLS

    def shell(*lines: str, cwd: Path = folder) -> str:
        env = {"HOME": str(tmp_path), "PATH": os.environ["PATH"]}
        done = subprocess.run(["sh", "-ec", "\n".join([*variables, *lines])], cwd=cwd, env=env, capture_output=True, text=True, timeout=280)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    shell(pack, cwd=tmp_path)
    job = Job(server, json.loads(shell(submit))["id"])
    with ThreadPoolExecutor() as terminal:
        following = terminal.submit(shell, follow, download)
        job.wait_step(FAULT_STEP, 200)
        job.wait_state("RUNNING")
        assert "message" in json.loads(shell(fail_gpu))
        log = following.result()

    shell("tar xf model.tar")
    assert f"weights={hash_weights(folder / 'model/weights.pt')}" in log
    assert "Traceback" not in log
    assert log.splitlines()[-1].startswith("[keepstep]")
    told = [event["message"] for event in job.items("events") if event["reason"] in ("Failure", "Recovered")]
    assert [log.count(message) for message in told] == [1, 1]
    assert json.loads((folder / "model/config.json").read_text())["alphabet"] == sorted(set(GUIDE.encode()))
    assert json.loads(shell(get_job))["state"] == "SUCCEEDED"
    (incident,) = json.loads(shell(list_incidents))["items"]
    assert (incident["drill"], incident["cause"]) == ("gpu", "hardware")
    assert incident["lost_steps"] <= ROUND_STEPS
    shell(download_checkpoint)
    assert tarfile.is_tarfile(folder / f"{job.id}-step-{job.get()['checkpoint_step']}.tar")

    second = Job(server, json.loads(shell(submit))["id"])
    shell(cancel)
    assert second.wait()["state"] == "CANCELLED"


def test_the_openapi_examples_for_submit_and_exec_work(server: Server) -> None:
    hello = Job(server, server.post("/jobs", BODIES["JobSpec"]).json()["id"])
    script = "import keepstep, time\nrun = keepstep.start()\nrun.restore()\nwhile True:\n    time.sleep(0.1)\n    run.step()"
    job = server.submit({"train.py": script}, resources={"nodes": 1})
    job.wait_step(1, 200)
    job.wait_state("RUNNING")
    opened = server.post(f"/jobs/{job.id}/execs", BODIES["ExecRequest"]).raise_for_status().json()
    send_input = f"/jobs/{job.id}/execs/{opened['id']}"
    wait_for("the input is accepted", lambda: server.post(send_input, BODIES["InputRequest"]).json()["accepted"])
    assert (hello.wait()["state"], hello.log(0)) == ("SUCCEEDED", "hello\n")
