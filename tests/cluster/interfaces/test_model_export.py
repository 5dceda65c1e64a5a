"""With curl alone, a user gets the present model of a job that trains on."""

import subprocess
from pathlib import Path

import pytest

from tests.cluster.conftest import Server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
GUIDE = Path(__file__).parents[3] / "docs/how-to/get-results.md"


def test_the_guides_requests_give_a_model_for_from_pretrained(server: Server, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    job = server.submit_script("sharded_llama", framework="pytorch", resources={"nodes": 2}, checkpoint={"every_seconds": 3000})
    job.wait_step(3, 180)
    asked_after = job.get()["step"]
    requests = next(block for block in GUIDE.read_text().split("```")[1::2] if "curl" in block)
    variables = {
        "PATH": "/usr/bin:/bin",
        "SERVER": str(server.http.base_url).partition("/api/")[0].rstrip("/"),
        "TOKEN": (server.state_dir / "token").read_text().strip(),
    }

    subprocess.run(["bash", "-eo", "pipefail", "-c", requests.replace("JOB", job.id)], cwd=tmp_path, env=variables, check=True)

    [checkpoint] = job.items("checkpoints")
    assert checkpoint["step"] >= asked_after
    assert (job.get()["state"], job.items("incidents")) == ("RUNNING", [])
    model, problems = AutoModelForCausalLM.from_pretrained(tmp_path / "my-model", output_loading_info=True)
    assert not any(problems.values())
    total = sum(weight.double().sum().item() for weight in model.parameters())
    wait_for("the log has that sum", lambda: f"step {checkpoint['step']} has the sum {total!r}" in job.log(0))


def test_a_job_without_snapshots_refuses_to_save(server: Server) -> None:
    job = server.submit({"wait.py": "import time; time.sleep(600)"}, command=["python", "wait.py"])
    job.wait_state("RUNNING")

    refusal = server.post(f"/jobs/{job.id}/checkpoints")

    assert (refusal.status_code, refusal.json()["code"]) == (409, "checkpoint_not_possible")
