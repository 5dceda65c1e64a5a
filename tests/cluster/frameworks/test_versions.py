"""The version matrix: with the oldest, a middle and the newest release of each library, a killed job ends like an undisturbed one."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.cluster.conftest import Job, Server, weights_hash
from tests.versions.environments import AGES, build_environment
from tests.versions.table import PROGRAMS, record_result

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.exhaustive,
    pytest.mark.timeout(1800),  # the newest torch is a download of several GB
    pytest.mark.skipif(not shutil.which("micromamba"), reason="needs micromamba on PATH"),
]
SOURCES = Path(__file__).parents[2] / "versions/programs"
STEPS, KILL_AT = 24, 14
SPECS = {
    "torch": {"framework": "pytorch", "resources": {"nodes": 1, "processes_per_node": 2}},
    "tensorflow": {"framework": "tensorflow", "resources": {"nodes": 1, "devices_per_node": 2}},
    "jax": {"framework": "jax", "resources": {"nodes": 1, "processes_per_node": 2}},
}


def run_job(server: Server, program: str, environment: Path, **variables: str) -> Job:
    _, family = PROGRAMS[program]
    job = server.submit(
        {file.name: file.read_text() for file in SOURCES.glob("*.py")},
        command=["python", f"{program}.py"],
        runtime={"venv": str(environment)},
        env={"OMP_NUM_THREADS": "1", **variables},
        checkpoint={"snapshot_every_steps": 1},
        **SPECS[family],
    )
    job.wait(300)
    return job


def can_shard_on_cpus(environment: Path) -> bool:
    torchrun = [environment / "bin/python", "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    done = subprocess.run([*torchrun, SOURCES / "fully_shard_alone.py"], capture_output=True, text=True, check=False)
    return done.returncode == 0 or "torch/distributed/fsdp" not in done.stderr


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("age", AGES)
def test_a_killed_job_resumes_exactly(server: Server, program: str, age: str) -> None:
    _, family = PROGRAMS[program]
    environment = build_environment(f"{family}-{age}")
    undisturbed = run_job(server, program, environment)
    versions = "".join(re.findall(r"^versions=(.*)", undisturbed.log(0, 0), re.M))
    record_result(program, age, versions, "**fails**")
    if undisturbed.get()["state"] == "FAILED" and program == "fully_shard" and not can_shard_on_cpus(environment):
        record_result(program, age, versions, "untested: this torch cannot run it on CPUs")
        pytest.skip("it fails without KeepStep too")
    assert undisturbed.get()["state"] == "SUCCEEDED", undisturbed.log(0) or undisturbed.get()["message"]
    assert undisturbed.steps(0) == list(range(1, STEPS + 1))

    killed = run_job(server, program, environment, KILL_AT=str(KILL_AT))
    assert (killed.get()["state"], killed.get()["protection"]) == ("SUCCEEDED", "snapshots"), killed.log(0)
    (incident,) = killed.items("incidents")
    assert killed.steps(0) == [*range(1, KILL_AT + 1), *range(incident["resumed_step"] + 1, STEPS + 1)]
    assert weights_hash(killed) == weights_hash(undisturbed)
    assert killed.messages("StateNotSaved") + killed.messages("Misconfigured") == []
    record_result(program, age, versions, "exact")
