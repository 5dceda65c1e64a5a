"""``keepstep up`` divides the machine's GPUs among its nodes."""

from pathlib import Path

import pytest

from tests.accelerators.devices import PROGRAMS
from tests.cluster.conftest import Server
from tests.keepstep.group import parse_output

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def seen_by_ranks(server: Server, **resources: int) -> list[tuple[str, str]]:
    """Run a job, and return each rank's device and visible GPUs."""
    job = server.submit({"train.py": (PROGRAMS / "show_device.py").read_text()}, resources=resources)
    assert (job.wait(120)["state"], job.items("incidents")) == ("SUCCEEDED", []), job.log(0)
    ranks = [parse_output(job.log(rank)) for rank in range(job.get()["world_size"])]
    return [(rank["device="], rank["visible="]) for rank in ranks]


def test_ranks_get_different_gpus_in_a_fixed_order_and_other_jobs_get_none(tmp_path: Path, stand_in: dict[str, str]) -> None:
    (tmp_path / "health.toml").write_text("start_delay_seconds = 0")  # jobs wait for the first check of a node with GPUs
    server = Server(tmp_path, nodes=2, gpus=2, CUDA_VISIBLE_DEVICES="7,5,10,2", **stand_in)
    try:
        server.up()
        ranks = seen_by_ranks(server, nodes=2, processes_per_node=2, gpus_per_node=2)
        nodes = sorted([ranks[:2], ranks[2:]])
        assert nodes == [[("cuda:0", "2 2,10"), ("cuda:1", "2 2,10")], [("cuda:0", "2 5,7"), ("cuda:1", "2 5,7")]]
        assert seen_by_ranks(server, nodes=1) == [("cpu", "0")]
    finally:
        server.down(force=True)
