"""``keepstep study`` with real jobs."""

import json
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import EXAMPLES, KEEPSTEP, Job, Server

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
# The gradients are too small for float16, so this learns nothing without a scaler.
TINY_GRADIENTS = """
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
FALLING_LOSS = """
import sys, time, keepstep
run = keepstep.start()
run.restore(state={"unused": 0})
while True:
    time.sleep(0.01)
    run.step(loss=(1 - float(sys.argv[1])) ** (run.steps + 1))
"""


def precision_command(server: Server, folder: Path, dtype: str, *options: str) -> list[str]:
    spec = {"name": "small", "framework": "pytorch", "command": ["python", "-c", TINY_GRADIENTS, dtype], "success": {"steps": 9000}}
    (folder / "job.json").write_text(json.dumps(spec))
    return [KEEPSTEP, "study", "precision", "-f", str(folder / "job.json"), "--state-dir", str(server.state_dir), *options]


@pytest.mark.parametrize(
    ("dtype", "option", "code", "words"),
    [
        ("bfloat16", "--seed=3", 0, "agree within 2 % up to step 40"),
        ("float16", "--json", 1, '"parts_at": 1,'),
        ("mistyped", "--seed=3", 3, "small-precision-fp32 ended as FAILED"),
    ],
)
def test_a_precision_study_gives_its_verdict_and_exit_code(
    server: Server, tmp_path: Path, dtype: str, option: str, code: int, words: str
) -> None:
    done = subprocess.run(precision_command(server, tmp_path, dtype, "--steps=40", option), capture_output=True, text=True, check=False)
    assert (done.returncode, words in done.stdout) == (code, True), done.stdout + done.stderr


def test_a_script_without_steps_is_cancelled(server: Server, tmp_path: Path) -> None:
    call = precision_command(server, tmp_path, "")
    spec = {"name": "silent", "framework": "plain", "command": ["sleep", "900"], "timeouts": {"start_s": 10}}
    (tmp_path / "job.json").write_text(json.dumps(spec))
    assert "no step within timeouts.start_s" in subprocess.run(call, capture_output=True, text=True, check=False).stdout
    assert [job["state"] for job in server.get("/jobs", label="study=silent-precision")["items"]] == ["CANCELLED"]


def study_command(server: Server, folder: Path, kind: str, specs: list[dict[str, Any]], *options: str) -> list[str]:
    files = [folder / f"{number}.json" for number in range(len(specs))]
    for file, spec in zip(files, specs, strict=True):
        file.write_text(json.dumps(spec))
    return [KEEPSTEP, "study", kind, *map(str, files), "--json", "--state-dir", str(server.state_dir), *options]


def run_study(call: list[str]) -> dict[str, Any]:
    done = subprocess.run(call, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    print(json.loads(done.stdout)["message"])
    return json.loads(done.stdout)


def falling_loss_spec(rate: float) -> dict[str, Any]:
    return {"name": f"rate-{rate}", "framework": "plain", "command": ["python", "-c", FALLING_LOSS, str(rate)]}


def test_ctrl_c_cancels_a_trial_and_the_next_call_continues_the_study(server: Server, tmp_path: Path) -> None:
    name = "interrupted"
    call = study_command(
        server, tmp_path, "scaling", [falling_loss_spec(0.01)], "--nodes=1,2", "--repeats=1", "--steps=200", f"--name={name}"
    )
    # A shell's background jobs ignore SIGINT.
    with subprocess.Popen(call, stderr=subprocess.PIPE, preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL)) as process:
        while b"-2nodes1 " not in process.stderr.readline():
            assert process.poll() is None
        process.send_signal(signal.SIGINT)
        process.communicate()
    assert [size["nodes"] for size in run_study(call)["sizes"]] == [1, 2]
    assert [job["state"] for job in server.get("/jobs", label=f"study={name}")["items"]] == ["SUCCEEDED", "CANCELLED", "SUCCEEDED"]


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
while run.steps < 30 and not (run.should_stop and "stops" in sys.argv):
    began = time.perf_counter()
    optimizer.zero_grad()
    loss = (model(x := inputs[torch.randint(64, (8,))]) - x).square().mean()
    loss.backward()
    optimizer.step()
    run.step(loss=loss, pace=8 / (time.perf_counter() - began))
"""


@pytest.mark.parametrize(("argument", "verdict"), [("stops", "exact"), ("reseeds", "differs")])
def test_a_resume_study_kills_its_trial_and_compares(server: Server, tmp_path: Path, argument: str, verdict: str) -> None:
    spec = {"name": "small", "framework": "pytorch", "command": ["python", "-c", RESUMABLE, argument]}
    spec |= {"resources": {"processes_per_node": 2}, "checkpoint": {"storage": str(tmp_path / "real")}}
    answer = run_study(study_command(server, tmp_path, "resume", [spec], "--steps=40"))
    assert answer["verdict"] == verdict, answer["message"]
    assert Job(server, answer["killed_job"]).items("incidents")[0]["signal"] == signal.SIGKILL
    assert not list(tmp_path.glob("real/*"))


def test_preflight_measures_every_line(server: Server, tmp_path: Path) -> None:
    spec = {"framework": "pytorch", "command": "python train.py --layers 1", "working_dir": str(EXAMPLES / "char_lm")}
    spec |= {"resources": {"nodes": 2}, "env": {"OMP_NUM_THREADS": "1"}}
    answer = run_study(study_command(server, tmp_path, "preflight", [spec], "--steps=30", "--total-steps=2000", "--repeats=2"))
    verdicts = {check["name"]: check["verdict"] for check in answer["checks"]}
    assert len(verdicts.keys() - {"waiting for ranks"}) == 9
    assert verdicts["resume"] == "ok", answer["checks"]
    assert "unknown" not in verdicts.values(), answer["checks"]


def test_compare_stops_at_the_target_and_kills_each_job_once(server: Server, tmp_path: Path) -> None:
    options = "--until=loss=0.5", "--steps=100000", "--repeats=1"
    jobs = run_study(study_command(server, tmp_path, "compare", [falling_loss_spec(0.02), falling_loss_spec(0.1)], *options))["jobs"]
    assert [job["steps_to_target"] for job in jobs] == [39, 12]
    assert all(job["recovery_seconds"] > 0 for job in jobs)
