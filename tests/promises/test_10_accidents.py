"""Promise 10: no accident of one job stops another job or the server."""

import pytest

from tests.promises import faults
from tests.promises.bare import train_bare
from tests.promises.cluster import WALK, Cluster
from tests.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ACCIDENTS = (
    "head -c 50M /dev/urandom",
    "kill -9 0",
    "kill -9 $PPID",
    'rm -r "../../${KEEPSTEP_JOB_ID:?}/work"',
    "no-such-program",
)


def test_accidents_on_its_node_do_not_disturb_a_job(cluster: Cluster) -> None:
    cluster.cordon_all_nodes()
    cluster.client.uncordon("local-1", "all jobs share this node")
    small = {"cpus_per_node": 0.1, "memory_gb": 0.2}
    bystander = cluster.submit(WALK, resources=small)
    bystander.wait_for_new_steps()
    careless_jobs = [cluster.submit(f"if mkdir once; then {accident}; fi", resources=small) for accident in ACCIDENTS]
    for job in careless_jobs:
        job.wait_for_end()
    assert sum(bool(job.incidents()) for job in careless_jobs) >= 3
    bystander.wait_for_new_steps()

    assert bystander.finish() == train_bare(WALK)
    assert bystander.steps() == list(range(1, 401))
    assert bystander.incidents() == []


def test_a_cancelled_job_frees_its_node_although_it_ignores_signals_and_has_a_daemon(cluster: Cluster) -> None:
    job = cluster.submit("trap '' TERM INT HUP; setsid --fork sleep $((86400 - 1)); sleep 600")
    job.wait_until("its daemon runs", lambda: faults.find_processes(cluster, "sleep 86399"))
    cluster.client.cancel(job.id, grace_s=1)
    job.wait_for_state("CANCELLED")

    assert faults.find_processes(cluster, "sleep 86399") == []
    wait_for("its memory is free", lambda: not faults.list_shared_memory(job))
    wait_for("its cores are free", lambda: all(node["free_cpus"] == node["cpus"] for node in cluster.client.nodes()))
