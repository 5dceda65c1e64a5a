"""Promise 9: a sick node is taken out, repaired if the operator allows it, and returns only after a check."""

from pathlib import Path

import pytest

from tests.promises import faults
from tests.promises.bare import train_bare
from tests.promises.cluster import DDP, LIMIT_S, WALK, run_cluster
from tests.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_node_with_a_dead_gpu_is_drained_and_returns_only_after_a_passed_check(tmp_path: Path) -> None:
    with run_cluster(tmp_path, size=2) as cluster:
        cluster.check_node("local-1")
        cluster.client.cordon("local-2", "so that the job starts on the other node")
        job = cluster.submit(WALK)
        job.wait_for_new_steps()
        cluster.uncordon_all_nodes()

        faults.play_device(cluster, "local-1", faults.XID_79)
        wait_for("the node is drained", lambda: cluster.client.node("local-1")["status"] == "drained", LIMIT_S)
        assert "XID 79" in job.wait_for_recovery()["message"]
        assert job.rank(0)["node_name"] == "local-2"
        assert job.finish() == train_bare(WALK)

        needs_both_nodes = cluster.submit("true", resources={"nodes": 2})
        device = faults.play_device(cluster, "local-1", faults.WRONG_RESULTS)
        cluster.client.clear_node("local-1", "rebooted")
        wait_for("its check has failed", lambda: "CheckFailed" in [each["type"] for each in cluster.client.node("local-1")["conditions"]])
        assert needs_both_nodes.get()["state"] == "PENDING"

        device.unlink()
        wait_for("its monitor has seen the repair", lambda: cluster.check_node("local-1") == "passed", LIMIT_S)
        assert needs_both_nodes.wait_for_end()["state"] == "SUCCEEDED"


def test_a_cuda_error_finds_its_xid_before_the_servers_next_poll(tmp_path: Path) -> None:
    with run_cluster(tmp_path, size=2, health="start_delay_seconds = 3600\npoll_seconds = 60\n") as cluster:
        job = cluster.submit(WALK)
        job.wait_for_new_steps()
        sick, generation = job.rank(0)["node_name"], job.rank(0)["generation"]
        faults.play_device(cluster, sick, faults.XID_79)  # its XID comes a second after the first poll
        cluster.check_node(sick)
        job.wait_for_new_steps(10)
        assert cluster.client.node(sick)["wish"] != "draining"

        job.leave_note("cuda-error")
        wait_for("the server knows the fault", lambda: cluster.client.node(sick)["wish"] == "draining", 15)
        assert "XID 79" in job.wait_for_recovery()["message"]
        assert job.rank(0)["node_name"] != sick
        assert job.rank(0)["generation"] == generation + 1
        assert job.finish() == train_bare(WALK)
        assert len(job.incidents()) == 1


def test_the_drill_gpu_moves_a_job_in_one_incident_and_ends_by_itself(tmp_path: Path) -> None:
    with run_cluster(tmp_path, size=3) as cluster:
        job = cluster.submit(DDP, framework="pytorch", resources={"nodes": 2, "spare_nodes": 1})
        job.wait_for_new_steps()
        sick, generation = job.rank(1)["node_name"], job.rank(1)["generation"]

        cluster.run(f"drill {job.id} gpu --rank 1")
        incident = job.wait_for_recovery()
        assert (incident["cause"], incident["drill"], incident["blamed_node_name"]) == ("hardware", "gpu", sick)
        assert "XID 79" in incident["message"]
        assert sick not in {rank["node_name"] for rank in job.ranks().values()}
        assert job.rank(1)["generation"] == generation + 1  # so no start on the sick node came first

        wait_for("the node is back", lambda: cluster.client.node(sick)["status"] == "healthy", LIMIT_S)
        assert "Strike" not in [event["reason"] for event in cluster.client.node(sick)["history"]]
        assert job.finish() == train_bare(DDP, ranks=2)
        assert len(job.incidents()) == 1


def test_a_drained_node_runs_its_repair_command_and_returns(tmp_path: Path) -> None:
    with run_cluster(tmp_path, size=1, KEEPSTEP_REPAIR_COMMAND=f"rm {tmp_path}/state/devices/local-1.yaml") as cluster:
        cluster.check_node("local-1")
        device = faults.play_device(cluster, "local-1", faults.XID_79)

        wait_for("the repair has run", lambda: not device.exists(), 10)
        assert cluster.submit("true").wait_for_end()["state"] == "SUCCEEDED"
