"""Lightning, the Hugging Face Trainer and accelerate on a real cluster."""

from typing import Any

import pytest
import yaml

from tests.cluster.conftest import EXAMPLES, Job, Server

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
# Runs the example. A file in the working directory makes rank 1 sleep once, or compute NaN from then on.
FAULTY = """
import os, threading, time, torch, example
def fault(module, inputs, output):
    if os.environ["RANK"] == "1" and module.training and isinstance(module, torch.nn.Linear):
        if os.path.exists("sleep"):
            os.remove("sleep")
            time.sleep(3600)
        return output * torch.nan if os.path.exists("nan") else output
torch.nn.modules.module.register_module_forward_hook(fault)
threading.Thread(target=lambda: [time.sleep(0.2) for _ in range(10_000)], daemon=True).start()  # a heartbeat
example.main()
"""


def example(server: Server, library: str, wrapper: str = "", **changes: Any) -> Job:
    folder = EXAMPLES / "digits" / f"with_{library}"
    spec = yaml.safe_load((folder / "job.yaml").read_text())
    spec["command"] += ["--steps", "1000000"]
    script = (folder / "train.py").read_text()
    return server.submit({"train.py": wrapper, "example.py": script} if wrapper else {"train.py": script}, **spec | changes)


def wait_for_new_steps(job: Job) -> None:
    job.wait_step((job.get()["best_step"] or 0) + 5, 180)


@pytest.mark.parametrize("library", ["lightning", "transformers"])
def test_suspend_and_cancel_stop_cleanly(server: Server, library: str) -> None:
    job = example(server, library)
    for verb, state in (("suspend", "SUSPENDED"), ("cancel", "CANCELLED")):
        wait_for_new_steps(job)
        server.post(f"/jobs/{job.id}/{verb}").raise_for_status()
        ended = job.wait_state(state, 120)
        job.assert_nothing_left()
        if verb == "suspend":
            assert ended["checkpoint_step"] == ended["best_step"]
            server.post(f"/jobs/{job.id}/resume").raise_for_status()
    assert job.items("incidents") == []
    assert "Traceback" not in job.log(0) + job.log(1)


@pytest.mark.parametrize("library", ["lightning", "transformers"])
def test_a_hang_and_a_nan_are_blamed_on_their_rank(server: Server, library: str) -> None:
    rules = {"timeouts": {"hang_s": 8}, "restart": {"stop_on_nan": True, "max_user_errors": 1}}
    job = example(server, library, FAULTY, checkpoint={"snapshot_every_steps": 1, "every_steps": 20}, **rules)
    job.wait_step(60, 180)
    (job.home / "work" / "sleep").touch()
    hang = job.wait_recovered(1, 180)
    assert (hang["cause"], hang["blamed_rank"], hang["restored_from"], set(hang["stacks"])) == ("hang", 1, "memory", {"0", "1"})
    assert "fault (train.py:" in hang["stacks"]["1"]

    job.assert_nan_rolls_back_once()
    assert any("on rank 1 became NaN" in event["message"] for event in job.items("events"))  # rank 0 follows a step later
    step, _, loss, *_ = server.get(f"/jobs/{job.id}/metrics", names="loss")["items"][0]["points"][-1]
    first_nan = job.items("incidents")[-2]["resumed_step"] + 1  # its NaN weights may stop the job at once
    assert loss is None or step == first_nan


def test_a_script_of_accelerate_runs_unchanged_on_two_ranks(server: Server) -> None:
    command = ["accelerate", "launch", "--num_processes=2", "-m", "accelerate.test_utils.scripts.test_script"]
    job = server.submit({"empty": ""}, command=command, resources={"nodes": 1, "processes_per_node": 2}, checkpoint={})
    assert (job.wait(240)["state"], job.items("incidents")) == ("SUCCEEDED", []), job.log(0)
    assert "Num processes: 2" in job.log(0)
