"""Promise 7: SUCCEEDED means that the training finished.

For a command whose steps KeepStep cannot see, it means exit code 0, and that its last Python program did not crash.
"""

from typing import Any

import pytest

from tests.promises.bare import train_bare
from tests.promises.cluster import WALK, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

HIDES_EXIT_CODE = ["bash", "-c", f"{WALK} 2>&1 | tee -a train.log; echo done"]  # a plain string would get pipefail


def test_a_training_that_is_killed_below_a_shell_resumes(cluster: Cluster) -> None:
    job = cluster.submit(HIDES_EXIT_CODE)
    job.leave_note("die-25")

    assert job.finish() == train_bare(WALK)
    assert len(job.incidents()) == 1
    assert job.steps().count(1) == 1


def test_a_training_that_raises_below_a_shell_fails(cluster: Cluster) -> None:
    job = cluster.submit(HIDES_EXIT_CODE)
    job.wait_for_new_steps()
    job.leave_note("raise")

    assert "ValueError: the script broke" in job.wait_for_state("FAILED")["message"]


def test_a_crash_before_the_first_step_below_a_shell_fails(cluster: Cluster) -> None:
    job = cluster.submit(["bash", "-c", "python -c 'import a_missing_package'; echo done"])

    assert job.wait_for_end()["state"] == "FAILED"
    assert "a_missing_package" in job.incidents()[0]["excerpt"]


@pytest.mark.parametrize(("exit_code", "state"), [(0, "SUCCEEDED"), (3, "FAILED")])
def test_the_exit_code_of_the_slowest_rank_counts(cluster: Cluster, exit_code: int, state: str) -> None:
    job = cluster.submit(f"if [ $RANK = 1 ]; then sleep 2; exit {exit_code}; fi", resources={"processes_per_node": 2})

    assert job.wait_for_end()["state"] == state


@pytest.mark.parametrize("demand", [{"success": {"steps": 4}}, {"outputs": {"model": "model.pt"}}], ids=["steps", "output"])
def test_a_job_that_ends_without_what_its_spec_demands_fails(cluster: Cluster, demand: dict[str, Any]) -> None:
    job = cluster.submit("python walk.py 3", **demand)

    assert job.wait_for_state("FAILED")["reason"] == "Incomplete"
