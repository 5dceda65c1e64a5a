"""A second fault hits a recovery. The training still ends with the weights of an undisturbed one."""

import contextlib
import os
import signal
import time
from typing import Any

import psutil
import pytest

from tests.cluster.conftest import FINAL_STATES, Job, Server, wait_for, weights_hash
from tests.cluster.disturbing import signal_rank

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


STEPS = 120  # of the training that `char_lm` starts
SLOWED_TRAINING = """import runpy, time
from torch.optim.optimizer import register_optimizer_step_post_hook
register_optimizer_step_post_hook(lambda *_: time.sleep({delay_s}))
runpy.run_path("train.py", run_name="__main__")"""


def char_lm(server: Server, step_delay_s: float = 0, **spec: Any) -> Job:
    """Submit the training that must end with ``uninterrupted_weights``, despite any faults."""
    script = ["-c", SLOWED_TRAINING.format(delay_s=step_delay_s)] if step_delay_s else ["train.py"]
    command = ["python", *script, "--steps", str(STEPS), "--sample", "1"]
    checkpoint = {"every_steps": 40, "snapshot_every_steps": 1}
    return server.submit_example("char_lm", command, checkpoint=checkpoint, **spec)


@pytest.fixture(scope="module")
def uninterrupted_weights(shared_server: Server) -> str:
    """Weights of the training without faults."""
    job = char_lm(shared_server)
    assert job.wait(200)["state"] == "SUCCEEDED"
    assert job.items("incidents") == []
    return weights_hash(job)


def assert_succeeded(job: Job) -> None:
    ended = job.wait(200)
    assert (ended["state"], ended["attempt"], ended["step"]) == ("SUCCEEDED", 1, STEPS), ended


OFFSETS_S = (0.0, 0.01, 0.02, 0.03, 0.05, 0.07, 0.09, 0.12, 0.16, 0.25)


@pytest.mark.parametrize("second_fault", ["launcher's children", "coordinator", "stop"])
def test_a_second_fault_at_any_moment_of_a_recovery_changes_no_weight(
    server: Server, uninterrupted_weights: str, second_fault: str
) -> None:
    """The first ends a rank, the next comes while ranks are ended, state is looked for, ranks start and restore."""
    # On a fast machine, the job would end while the server looks for its coordinator.
    job = char_lm(server, step_delay_s=0.3, timeouts={"deadlock_s": 2}, restart={"max_infrastructure": 100})
    launchers = [psutil.Process(psutil.Process(job.pid(rank)).ppid()) for rank in (0, 1)]
    for number, offset in enumerate(OFFSETS_S, 1):
        at = number * (STEPS - 40) // len(OFFSETS_S)
        wait_for(f"step {at}", lambda at=at: (job.get()["step"] or 0) >= at, 120)
        if job.get()["state"] in FINAL_STATES:  # the control plane's view lags behind a coordinator that is away
            break
        signal_rank(job, number % 2, signal.SIGKILL)
        time.sleep(offset)
        victims = [p.pid for p in launchers[0].children()] if second_fault != "coordinator" else job.actors("Coordinator")
        for pid in victims:  # on node 0 the rendezvous stores are among them
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP if second_fault == "stop" else signal.SIGKILL)
    assert_succeeded(job)
    assert weights_hash(job) == uninterrupted_weights
    assert len(job.items("incidents")) >= len(OFFSETS_S) // 2
    assert all(incident["recovered_at"] is not None for incident in job.items("incidents"))
    job.assert_nothing_left()
