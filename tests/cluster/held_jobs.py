"""Jobs that wait for their kill at a given step, so that the machine's speed does not decide where it hits."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

from tests.accelerators.devices import PROGRAMS
from tests.cluster.conftest import Job, Server, kill, wait_for, weights
from tests.cluster.disturbing import kill_everything
from tests.keepstep.warm import Warm

JOBS = PROGRAMS / "jobs"
RANK_DIES_AT = 4  # in the first epoch
NODE_DIES_AT = 8  # in the second


def submit(server: Server, script: str, nodes: int, **env: str) -> Job:
    """Submit a job of two ranks. It writes no checkpoint before its end, so its state can only come from memory."""
    files = {"train.py": (JOBS / script).read_text(), "held.py": (JOBS / "held.py").read_text()}
    resources = {"nodes": nodes, "processes_per_node": 2 // nodes}
    return server.submit(files, env=env, resources=resources, checkpoint={"snapshot_every_steps": 1, "every_steps": 1000})


def wait_held(job: Job, step: int) -> None:
    def held() -> bool:
        assert job.get()["state"] != "FAILED", job.log(0) + job.log(1)
        return len(list((job.home / "work").glob(f"held-{step}-*"))) == 2

    wait_for(f"both ranks are in step {step}", held, 180)


def assert_undisturbed(job: Job, script: str, home: Path, **env: str) -> None:
    """Compare the job with a run that has no server, no snapshots and no kills."""
    assert job.wait(180)["state"] == "SUCCEEDED", job.log(0) + job.log(1)
    assert not {"StateNotSaved", "StateChanged", "ResumeDiffers"} & set(job.reasons())
    with closing(Warm(home, str(JOBS / script), **env)) as plain:
        plain.run(None, 2, "", [0, 0])
        assert [weights(job)] == re.findall(r"^weights=(\w+)$", plain.text(0), re.M)
    job.assert_nothing_left()


def recoveries(job: Job) -> list[tuple[str, str]]:
    """Return the cause and the source of each incident."""
    incidents = job.items("incidents")
    return [(each["cause"], each["restored_from"]) for each in incidents]


def assert_survives_a_lost_rank_and_node(server: Server, script: str, home: Path, **env: str) -> None:
    job = submit(server, script, 2, HOLDS=f"{RANK_DIES_AT} {NODE_DIES_AT}", **env)
    wait_held(job, RANK_DIES_AT)
    kill(job.pid(1))
    wait_held(job, NODE_DIES_AT)
    job.recovered(1)
    kill_everything(job, 0)
    assert_undisturbed(job, script, home, **env)
    assert recoveries(job) == [("signal", "memory"), ("node_lost", "peer")]
