"""Jobs with their own Pythons and packages, side by side on real nodes."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.conftest import Job, Server, kill, wait_for
from tests.workers.preparation.index import wheel

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SCRIPT = """
import os, sys, time, keepstep, mine
run = keepstep.start()
total = run.restore(total=0).total
print("with", sys.version_info.minor, mine.VERSION, "from step", run.steps > 0)
while not os.path.exists("enough"):
    total += run.steps
    time.sleep(0.02)
    run.step(total=total)
assert total == sum(range(run.steps))
"""


def another_python() -> tuple[int, Path]:
    for search_path in (os.defpath, None):  # other Unix users may be unable to read a Python in a home folder
        for minor, found in ((minor, shutil.which(f"python3.{minor}", path=search_path)) for minor in (11, 12, 13, 15)):
            if found and subprocess.run([found, "-V"], capture_output=True, check=False).returncode == 0:
                return minor, Path(found)
    pytest.skip("needs a second version of Python")


def submit(server: Server, version: str, script: str = SCRIPT, env: dict[str, str] | None = None, nodes: int = 1, **runtime: object) -> Job:
    name, data = wheel("mine", version)
    bundle = server.bundle({"train.py": script.encode(), name: data})
    spec = {"framework": "plain", "checkpoint": {"snapshot_every_steps": 1}, "resources": {"nodes": nodes}, "env": env or {}}
    return server.submit({}, bundle=bundle, runtime={"packages": [f"./{name}"], **runtime}, **spec)


def preparation_log(job: Job) -> str:
    return job.server.http.get(f"/api/v1/jobs/{job.id}/logs?preparation=true").raise_for_status().text


def test_two_pythons_and_two_versions_of_a_package_survive_a_kill(server: Server) -> None:
    minor, python = another_python()
    other = submit(server, "2.0", env={"UV_PYTHON_SEARCH_PATH": str(python.parent)}, python=f"3.{minor}")
    jobs = {f"{sys.version_info.minor} 1.0": submit(server, "1.0", inherit=True), f"{minor} 2.0": other}
    for job in jobs.values():
        job.wait_step(5, 180)
    for expected, job in jobs.items():
        kill(job.pid(0))
        assert job.wait_recovered(1)["lost_steps"] <= 1  # 1 if it died between the end of a step and its snapshot
        job.let_finish()
        assert job.wait()["state"] == "SUCCEEDED"
        assert job.log(0).splitlines() == [f"with {expected} from step False", f"with {expected} from step True"]
        assert f"mine=={expected[-3:]}" in preparation_log(job)
        job.assert_nothing_left()


@pytest.mark.exhaustive
def test_a_build_survives_the_death_of_its_agent_and_has_its_own_state_and_row(server: Server, tmp_path: Path) -> None:
    pid, go = tmp_path / "pid", tmp_path / "go"
    setup = f"test ! -e half; touch half; echo $$ $PPID >> {pid}; while test ! -e {go}; do sleep 0.05; done"
    job = submit(server, "3.0", nodes=2, inherit=True, setup=setup)
    wait_for("it builds", lambda: pid.exists() and pid.read_text() and job.get()["reason"] == "Preparing", 120)
    assert job.get()["message"].startswith("node local-")
    builder, agent = map(int, pid.read_text().split())
    kill(agent)
    wait_for("it builds again", lambda: len(pid.read_text().splitlines()) == 2)
    wait_for("the old builder is gone", lambda: not os.path.exists(f"/proc/{builder}/cwd"))
    go.touch()
    job.wait_step(2, 120)
    job.let_finish()
    assert (job.wait()["state"], len(pid.read_text().splitlines())) == ("SUCCEEDED", 2)
    assert server.get(f"/jobs/{job.id}/ledger")["buckets"]["preparing"] > 0


def test_a_conflict_and_a_missing_package_are_explained(server: Server) -> None:
    conflict = submit(server, "1.0", nodes=2, inherit=True, packages=["numpy>2", "numpy<2"])
    missing = submit(server, "1.0", "import not_installed", inherit=True)
    ended = conflict.wait()
    assert (ended["state"], ended["reason"], ended["attempt"]) == ("FAILED", "UserError", 1)
    assert "No solution found" in ended["message"]
    assert "No solution found" in preparation_log(conflict)
    assert "No module named 'not_installed'" in missing.wait()["message"]
