"""What lies around a training in real projects: their own launchers, environments and ways to resume."""

from typing import Any

import pytest

from tests.cluster.conftest import SCRIPTS, Job, Server

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
RESUME = {"resume": {"when": "state_*.pt", "args": ["--from-step", "{number}"]}}
CHECKPOINT_BEFORE_KILL, KILLED_STEP = 40, 51
LAUNCHER = """import os, socket, subprocess, sys, time
with socket.create_server(("127.0.0.1", 0)) as free:
    group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1]), "WORLD_SIZE": "2"}
workers = [subprocess.Popen([sys.executable, "train.py"], env=os.environ | group | {"RANK": rank}) for rank in "01"]
while None in (codes := [worker.poll() for worker in workers]) and not any(codes):
    time.sleep(0.05)
for worker in workers:
    worker.terminate()
sys.exit(any(codes))
"""


def rehearse(server: Server, fault: str) -> dict[str, Any]:
    return server.submit_script("saves_itself", fault, resources={"processes_per_node": 1}, restart=RESUME, rehearse=True).wait()


def submit_with_own_launcher(server: Server, fault: str = "", **resources: int) -> Job:
    files = {"launch.py": LAUNCHER, "train.py": (SCRIPTS / "saves_itself.py").read_text()}
    return server.submit(files, command="python launch.py", env={"FAULT": fault}, resources={"nodes": 1} | resources)


def test_a_rehearsal_stops_a_script_whose_schedule_begins_again(server: Server) -> None:
    job = rehearse(server, "new_schedule")
    assert (job["state"], job["rehearsal"]["verdict"]) == ("FAILED", "differs")
    assert "lr (0.00" in job["message"]
    (incident,) = server.http.get(f"/api/v1/jobs/{job['id']}/incidents").json()["items"]
    assert incident["verification"] == "differs"


@pytest.mark.exhaustive
def test_a_correct_resume_passes_the_rehearsal_without_a_warning(server: Server) -> None:
    job = rehearse(server, "")
    assert (job["state"], job["restarts"], job["warnings"], job["protection_tested"]) == ("SUCCEEDED", 1, [], True)
    assert job["rehearsal"]["verdict"] == "exact"
    assert job["rehearsal"]["message"] in server.http.get(f"/api/v1/jobs/{job['id']}/logs").text


@pytest.mark.exhaustive
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_script_that_resumes_by_itself_is_seen_to(server: Server, nodes: int) -> None:
    resources = {"nodes": nodes, "processes_per_node": 2 // nodes}
    submitted = server.submit_script("saves_itself", "killed", framework="pytorch", resources=resources)
    job = submitted.wait()
    (incident,) = server.http.get(f"/api/v1/jobs/{job['id']}/incidents").json()["items"]
    assert (job["state"], job["protection"], job["warnings"]) == ("SUCCEEDED", "own_checkpoints", [])
    assert (incident["verification"], incident["resumed_step"]) == ("exact", CHECKPOINT_BEFORE_KILL)
    assert incident["lost_steps"] == pytest.approx(KILLED_STEP - CHECKPOINT_BEFORE_KILL, abs=3)  # its ranks do not wait for each other


@pytest.mark.exhaustive
def test_without_steps_a_further_checkpoint_shows_the_resume(server: Server) -> None:
    job = rehearse(server, "unseen_steps")
    assert (job["state"], job["restarts"], job["warnings"], job["protection_tested"]) == ("SUCCEEDED", 1, [], True)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("fault", "cause"),
    [("only_weights", "optimizer/step"), ("warm_up_one_step_off", "optimizer/lr"), ("new_folder", "Files of its first start")],
)
def test_a_rehearsal_names_the_cause(server: Server, fault: str, cause: str) -> None:
    job = rehearse(server, fault)
    assert (job["state"], job["rehearsal"]["verdict"]) == ("FAILED", "differs")
    assert cause in job["message"]


@pytest.mark.exhaustive
def test_a_rehearsal_with_snapshots_repeats_a_step(server: Server) -> None:
    job = server.submit_example("char_lm", ["python", "train.py", "--steps", "60"], rehearse=True).wait(180)
    assert (job["state"], job["restarts"], job["rehearsal"]["verdict"]) == ("SUCCEEDED", 1, "exact")


@pytest.mark.exhaustive
def test_a_worker_that_is_killed_below_a_launcher_gets_another_try(server: Server) -> None:
    job = submit_with_own_launcher(server, "killed").wait()
    assert (job["state"], job["restarts"], job["warnings"]) == ("SUCCEEDED", 1, [])


@pytest.mark.exhaustive
@pytest.mark.parametrize(("resources", "remedy"), [({"processes_per_node": 2}, "processes_per_node to 1"), ({"nodes": 2}, "nodes to 1")])
def test_two_trainings_with_the_same_ranks_are_refused(server: Server, resources: dict[str, int], remedy: str) -> None:
    job = submit_with_own_launcher(server, **resources).wait()
    assert (job["state"], job["reason"]) == ("FAILED", "UserError")
    assert remedy in job["message"]


@pytest.mark.exhaustive
def test_groups_that_do_not_train_may_have_the_same_ranks(server: Server) -> None:
    assert submit_with_own_launcher(server, "only_serves", processes_per_node=2).wait()["state"] == "SUCCEEDED"
