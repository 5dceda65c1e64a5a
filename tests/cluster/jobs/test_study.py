"""``keepstep study`` with real jobs."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from pathlib import Path

import pytest

from tests.cluster.conftest import KEEPSTEP, Job, Server

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
# The gradients are too small for float16, so this learns nothing without a scaler.
SCRIPT = """
import sys, torch, keepstep
run = keepstep.start()
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=1e7)
run.restore(model=model, optimizer=optimizer)
while True:
    optimizer.zero_grad()
    with torch.autocast("cpu", getattr(torch, sys.argv[1])):
        loss = (model(x := torch.randn(32, 4)) - x).square().mean()
    (loss * 1e-8).backward()
    optimizer.step()
    run.step(loss=loss)
"""
FALLING = """
import sys, time, keepstep
run = keepstep.start()
run.restore(state={"unused": 0})
while True:
    time.sleep(0.01)
    run.step(loss=(1 - float(sys.argv[1])) ** (run.steps + 1))
"""


def command(server: Server, folder: Path, dtype: str, *options: str) -> list[str]:
    spec = {"name": "small", "framework": "pytorch", "command": ["python", "-c", SCRIPT, dtype], "success": {"steps": 9000}}
    (folder / "job.json").write_text(json.dumps(spec))
    return [KEEPSTEP, "study", "precision", "-f", str(folder / "job.json"), "--state-dir", str(server.state_dir), *options]


@pytest.mark.parametrize(
    ("dtype", "option", "code", "words"),
    [
        ("bfloat16", "--seed=3", 0, "agree within 2 % up to step 40"),
        ("float16", "--json", 1, '"parts_at": 1,'),
        ("bfloat16", "--metric=los", 3, "one that it has: loss"),
        ("float32", "--steps=1", 3, "found no autocast"),
        ("mistyped", "--seed=3", 3, "small-precision-fp32 ended as FAILED"),
    ],
)
def test_verdict(server: Server, tmp_path: Path, dtype: str, option: str, code: int, words: str) -> None:
    done = subprocess.run(command(server, tmp_path, dtype, "--steps=40", option), capture_output=True, text=True, check=False)
    assert (done.returncode, words in done.stdout) == (code, True), done.stdout + done.stderr


def test_a_script_without_steps_is_cancelled(server: Server, tmp_path: Path) -> None:
    call = command(server, tmp_path, "")
    spec = {"name": "silent", "framework": "plain", "command": ["sleep", "900"], "timeouts": {"start_s": 10}}
    (tmp_path / "job.json").write_text(json.dumps(spec))
    assert "no step within timeouts.start_s" in subprocess.run(call, capture_output=True, text=True, check=False).stdout
    assert [job["state"] for job in server.get("/jobs", member_of="silent-precision")["items"]] == ["CANCELLED"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_only_a_closed_terminal_leaves_a_study_running(server: Server, tmp_path: Path, number: int) -> None:
    with subprocess.Popen(
        command(server, tmp_path, "bfloat16", "--steps=100000"),
        stderr=subprocess.PIPE,
        preexec_fn=lambda: signal.signal(number, signal.SIG_DFL),  # a shell's background jobs ignore it
    ) as process:
        while b"trials: 1 " not in process.stderr.readline():
            assert process.poll() is None
        process.send_signal(number)
        time.sleep(0.01)
        process.send_signal(number)
        process.communicate()
    study = Job(server, server.get("/jobs", limit=1)["items"][0]["id"])
    if number == signal.SIGHUP:
        study.wait_state("RUNNING")
    else:
        assert study.wait()["members"]["states"] == {"CANCELLED": 1}


# Steps take a millisecond, and the script ends before the trial does. If asked to, it has other data after a restart.
RESUMABLE = """
import sys, time, torch, keepstep
run = keepstep.start()
if run.steps and "reseeds" in sys.argv:
    torch.manual_seed(1)
inputs = torch.randn(64, 4)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.Adam(model.parameters())
run.restore(model=model, optimizer=optimizer)
assert not (run.steps and "fails" in sys.argv)
while run.steps < 30 and not (run.should_stop and "stops" in sys.argv):
    began = time.perf_counter()
    optimizer.zero_grad()
    loss = (model(x := inputs[torch.randint(64, (8,))]) - x).square().mean()
    loss.backward()
    optimizer.step()
    run.step(loss=loss, pace=8 / (time.perf_counter() - began))
"""


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ("stops", 0, "identical up to step 30, with a kill after step 11 and a suspend after step 19"),
        ("reseeds", 1, "At step 12, after the restart from step 11, metrics/loss is"),
        ("fails", 1, "fails after a restart"),
    ],
)
def test_resume(server: Server, tmp_path: Path, arguments: str, code: int, words: str) -> None:
    spec = {"name": "small", "framework": "pytorch", "command": ["python", "-c", RESUMABLE, *arguments.split()]}
    spec |= {"resources": {"processes_per_node": 2}, "checkpoint": {"storage": str(tmp_path / "real")}}
    (tmp_path / "job.json").write_text(json.dumps(spec))
    call = [KEEPSTEP, "study", "resume", "--json", "-f", str(tmp_path / "job.json"), "--state-dir", str(server.state_dir)]
    done = subprocess.run(call, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    answer = json.loads(done.stdout.splitlines()[-1])
    assert (answer["verdict"], words in answer["message"]) == (("exact", "differs")[code], True), answer
    assert Job(server, answer["disturbed_job"]).items("incidents")[0]["signal"] == signal.SIGKILL
    assert not list(tmp_path.glob("real/*"))


def test_preflight_measures_every_line(server: Server) -> None:
    study = {"kind": "preflight", "steps": 30, "total_steps": 2000, "repeats": 2}
    job = server.example("char_lm", ["python", "train.py", "--layers", "1"], study=study)
    assert job.wait(300)["state"] == "SUCCEEDED"
    verdicts = {check["name"]: check["verdict"] for check in server.get(f"/jobs/{job.id}/report")["data"]["checks"]}
    assert (len(verdicts.keys() - {"waiting for ranks"}), verdicts["resume"], "unknown" in verdicts.values()) == (9, "ok", False), verdicts


def test_compare_stops_at_the_target_and_kills_each_job_once(server: Server) -> None:
    def job(rate: float) -> dict[str, object]:
        return {"name": f"rate-{rate}", "framework": "plain", "command": ["python", "-c", FALLING, str(rate)], "resources": {"nodes": 1}}

    study = server.submit({}, **job(0.02), study={"kind": "compare", "others": [job(0.1)], "until": 0.5, "steps": 10**5, "repeats": 1})
    assert study.wait(300)["state"] == "SUCCEEDED"
    jobs = server.get(f"/jobs/{study.id}/report")["data"]["jobs"]
    assert [(each["steps_to_target"], each["recovery_seconds"] > 0) for each in jobs] == [(39, True), (12, True)]
    assert {trial["state"] for trial in server.get("/jobs", member_of="rate-0.02-compare")["items"]} == {"SUCCEEDED"}
