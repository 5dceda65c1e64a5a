"""`keepstep down` ends a cluster, but keeps the outcomes of runs and leaves jobs in other clusters alone."""

import signal
from pathlib import Path

import psutil
import pytest

from keepstep.client.errors import SettingsError
from orchestrator.cluster.processes import cluster_record, embedded_cluster
from tests.cluster.conftest import Server, running_server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def interrupt_server(server: Server) -> None:
    """Ctrl-C."""
    assert server.process is not None
    server.process.send_signal(signal.SIGINT)
    assert server.process.wait(30) == 0


SUMMING_SCRIPT = """
import os, time, keepstep
run = keepstep.start()
total = run.restore(total=0).total
print("from", run.steps, "on GPUs", os.environ["CUDA_VISIBLE_DEVICES"])
last = run.steps + 5 if os.environ["KEEPSTEP_ATTEMPT"] == "2" else 10**6
while run.steps < last and not run.should_stop:
    total += run.steps
    time.sleep(0.02)
    run.step(total=total)
print("until", run.steps, "total is right:", total == sum(range(run.steps)))
"""


def test_after_down_and_a_bare_up_jobs_go_on_on_the_same_gpus_unless_they_had_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7,6,GPU-a,3,1")
    (tmp_path / "health.toml").write_text("start_delay_seconds = 0")  # jobs wait for the first check of a node with GPUs
    with running_server(tmp_path, nodes=2, gpus=2) as server:
        spec = {"framework": "plain", "checkpoint": {"every_steps": 100_000}, "resources": {"nodes": 1, "gpus_per_node": 2}}
        jobs = [server.submit({"train.py": SUMMING_SCRIPT}, **spec) for _ in range(2)]
        ends = server.submit_counter()
        for job in jobs:
            job.wait_step(5, 120)
        ends.wait_state("RUNNING")
        interrupt_server(server)
        ends.let_finish()
        wait_for("both ranks have finished", lambda: all("finished" in ends.log(rank) for rank in (0, 1)))
        server.down()
        server.up(with_size=False)
        ended = ends.wait()
        assert (ended["state"], ended["attempt"]) == ("SUCCEEDED", 1)
        seen = []
        for job in jobs:
            assert (job.wait()["state"], job.get()["attempt"], job.items("incidents")) == ("SUCCEEDED", 2, [])
            before, after = (file.read_text().splitlines() for file in sorted(server.storage.glob(f"jobs/{job.id}/logs/*/*/rank-0.log")))
            assert before[-1].split()[1] == after[0].split()[1] != "0"
            assert after[-1].endswith("total is right: True")
            seen.append((before[0].split()[-1], after[0].split()[-1]))
        assert [set(gpus) for gpus in zip(*seen, strict=True)] == [{"6,7", "3,GPU-a"}] * 2
        server.down()
        with pytest.raises(SettingsError, match=r"need 3 x 2 GPUs, but KeepStep may use only 5"):
            embedded_cluster.start_cluster(server.state_dir, nodes=3)
        assert cluster_record.load_last_cluster(server.state_dir).nodes == 2


def test_jobs_in_an_existing_ray_go_on_when_the_embedded_one_from_before_is_ended(own_server: Server, tmp_path: Path) -> None:
    interrupt_server(own_server)
    existing = embedded_cluster.start_cluster(tmp_path / "existing", nodes=1)
    joined = Server(own_server.state_dir, KEEPSTEP_RAY_ADDRESS=existing.address, **existing.ray_variables)
    try:
        joined.up()
        job = joined.submit_counter()
        pids = [job.pid(0), job.pid(1)]
        assert embedded_cluster.find_cluster(joined.state_dir) is not None
        joined.down()
        assert embedded_cluster.find_cluster(joined.state_dir) is None
        joined.up()
        wait_for("a pass", lambda: job.get()["unreachable_since"] is None)
        assert [job.pid(0), job.pid(1)] == pids
        assert all(psutil.pid_exists(pid) for pid in pids)
        job.let_finish()
        assert (job.wait()["state"], job.get()["attempt"]) == ("SUCCEEDED", 1)
    finally:
        joined.down()
        embedded_cluster.stop_cluster(tmp_path / "existing")
