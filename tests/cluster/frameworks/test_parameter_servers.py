"""The example with parameter servers, under real faults. Ranks: chief and a worker on one node, a worker and the ps on another."""

import re
from typing import Any

import pytest
import yaml

from tests.cluster.conftest import EXAMPLES, ROUND_STEPS, Job, Server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]

EXAMPLE = EXAMPLES / "digits" / "with_parameter_servers"
BATCHES_PER_STEP = 8
STEP_LINE = "        run.step(loss=loss)\n"
STOP_ON_FILE_LINE = "        if tf.io.gfile.exists('enough'): args.steps = run.steps\n"
FIT: dict[str, Any] = {
    "framework": "tensorflow",
    "strategy": "parameter_server",
    "roles": {"chief": 1, "worker": 1, "ps": 1},
    "resources": {"nodes": 1, "processes_per_node": 3},
    "checkpoint": {"every_steps": 5, "snapshot_every_steps": 1},
}


def submit(server: Server, **changes: Any) -> Job:
    spec = yaml.safe_load((EXAMPLE / "job.yaml").read_text())
    spec |= {"working_dir": None, "command": ["python", "train.py", "--steps", "1000000"], "resources": {"nodes": 2}}
    spec |= {"checkpoint": {"every_steps": 20, "snapshot_every_steps": 1}, "timeouts": {"deadlock_s": 2}}
    return server.submit(
        {"train.py": (EXAMPLE / "train.py").read_text().replace(STEP_LINE, STEP_LINE + STOP_ON_FILE_LINE)}, **spec | changes
    )


def drill_and_recover(job: Job, fault: str, rank: int) -> tuple[str, str, int | None, str]:
    count = len(job.items("incidents"))
    job.server.post(f"/jobs/{job.id}/drills", {"fault": fault, "rank": rank}).raise_for_status()
    incident = job.wait_recovered(count + 1, 180)
    assert incident["lost_steps"] <= ROUND_STEPS
    return incident["cause"], incident["action"], incident["blamed_rank"], incident["restored_from"]


def assert_learned(job: Job, repeated: int) -> None:
    """Every batch has updated the model. A worker that dies may have applied its last batch, which is then ``repeated``."""
    ended = job.wait(180)
    assert (ended["state"], ended["checkpoint_step"]) == ("SUCCEEDED", ended["step"])
    [(accuracy, updates)] = re.findall(r"accuracy=(\S+) updates=(\d+)", job.log(0))
    assert float(accuracy) > 0.8
    assert 0 <= int(updates) - BATCHES_PER_STEP * ended["step"] <= repeated
    job.assert_nothing_left()


def test_a_job_survives_its_chief_a_worker_a_frozen_ps_and_a_suspension(server: Server) -> None:
    job = submit(server, checkpoint={"every_steps": None, "every_seconds": 2, "snapshot_every_steps": 1})
    job.wait_step(30, 180)
    wait_for("a checkpoint by time", lambda: job.get()["checkpoint_step"])
    assert drill_and_recover(job, "kill", 0) == ("signal", "restart_in_place", 0, "memory")
    assert drill_and_recover(job, "kill", 1) == ("signal", "restart_in_place", 1, "memory")
    assert drill_and_recover(job, "stop", 3) == ("hang", "restart_in_place", 3, "memory")

    server.post(f"/jobs/{job.id}/suspend").raise_for_status()
    assert job.wait_state("SUSPENDED")["checkpoint_step"] == job.steps(0)[-1]
    assert not job.messages("Stopping", "sent SIGKILL")
    job.let_finish()
    server.post(f"/jobs/{job.id}/resume").raise_for_status()
    assert_learned(job, repeated=1)
    assert len(job.items("incidents")) == 3


def test_fit_resumes_at_its_epoch_and_a_retry_with_other_roles_starts_before_the_nan(server: Server) -> None:
    spec = FIT | {"restart": {"stop_on_nan": True, "max_user_errors": 0}}
    job = server.submit_script("fits_with_servers", command=["python", "train.py", "tf_keras"], **spec)
    job.wait_step(12, 180)
    assert drill_and_recover(job, "kill", 0) == ("signal", "restart_in_place", 0, "memory")
    assert job.steps(0) == sorted(job.steps(0))
    wait_for("a checkpoint", lambda: (job.get()["checkpoint_step"] or 0) > 5)
    (job.home / "work" / "nan").touch()
    assert (job.wait(240)["state"], job.items("incidents")[-1]["cause"]) == ("FAILED", "non_finite")

    changes = {"set": {"roles": {"chief": 1, "worker": 2, "ps": 2}}}
    retry = Job(server, server.post(f"/jobs/{job.id}/retry", changes).raise_for_status().json()["id"])
    wait_for("an epoch", lambda: retry.steps(0) or retry.get()["state"] == "FAILED", 180)
    assert (len(retry.items("ranks")), retry.steps(0)[:1] > [5], "loss=nan" in retry.log(0)) == (5, True, False), retry.get()
    epochs = re.findall(r"step=(\d+) updates=(\d+) ", job.log(0) + retry.log(0))
    assert {int(updates) / int(epoch) for epoch, updates in epochs} == {4}
    server.post(f"/jobs/{retry.id}/cancel").raise_for_status()
    assert retry.wait()["state"] == "CANCELLED"

    refused = server.submit_script("fits_with_servers", command=["python", "train.py", "keras"], **spec).wait(180)
    assert (refused["state"], "import tf_keras as keras" in refused["message"]) == ("FAILED", True)
