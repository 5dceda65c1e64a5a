"""Promise 6: a job never runs twice. Each scenario that finishes a job checks this too."""

import signal

import pytest

from tests.promises import faults
from tests.promises.bare import train_bare
from tests.promises.cluster import WALK, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_submit_that_is_sent_again_gives_the_same_job(cluster: Cluster) -> None:
    first = cluster.post("/jobs", {"command": "true"}, {"Idempotency-Key": "once"})
    second = cluster.post("/jobs", {"command": "true"}, {"Idempotency-Key": "once"})

    assert second["id"] == first["id"]


def test_a_training_below_a_shell_ends_before_its_restart_begins(cluster: Cluster) -> None:
    job = cluster.submit(f"trap '' TERM HUP; {WALK} > /dev/null & wait")
    for number, fault in enumerate(("kill", "agent"), 1):
        job.wait_for_new_steps()
        cluster.client.drill(job.id, fault)
        job.wait_for_recovery(number)
    job.wait_for_new_steps()

    assert not job.has_run_twice()


def test_a_detached_program_without_keepstep_ends_before_its_restart_begins(cluster: Cluster) -> None:
    program = "import witness; [witness.note_step(step) for step in range(1, 400)]"
    job = cluster.submit(f"setsid python -c '{program}' & wait")
    job.wait_for_new_steps()
    faults.kill_rank(job, 0)
    job.wait_until("it has started again", lambda: job.steps().count(1) == 2)

    assert not job.has_run_twice()


def test_a_rank_whose_supervisors_freeze_gets_no_twin(cluster: Cluster) -> None:
    job = cluster.submit(WALK)
    job.wait_for_new_steps()
    supervisors = faults.list_node_processes(cluster, job, rank=0) & set(faults.find_processes(cluster, "ray::"))
    faults.send_signal(supervisors, signal.SIGSTOP)
    try:
        job.wait_for_recovery()
    finally:
        faults.send_signal(supervisors, signal.SIGCONT)

    assert job.finish() == train_bare(WALK)
