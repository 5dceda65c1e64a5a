"""Each node reads back its own files, and a checkpoint counts as verified only if every file was read."""

import asyncio
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.writing.writer import SnapshotWriter
from workers.checkpoint.catalog import verify_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.contract.agent_messages import CheckpointProblem, RestoreRejection
from workers.contract.orders import VerifyShare
from workers.coordinator import checkpoint_tasks
from workers.coordinator.checkpoint_tasks import read_back_checkpoint
from workers.system.background import BoundedExecutor

NODE_0_FILES, NODE_1_FILES, NODE_2_FILES = ["shared-0", "rank-0"], ["rank-1"], ["rank-2"]


class Node:
    def __init__(self, lost: bool = False) -> None:
        self.lost, self.read = lost, list[str]()

    async def __call__(self, order: VerifyShare) -> CheckpointProblem | None:
        if self.lost:
            raise ConnectionError("its agent is gone")
        self.read += [Path(file.name).stem for file in order.files]
        return verify_checkpoint(order.url, order.files)


def read_back(url: str, nodes: list[Any], idle_s: float = 0.0) -> CheckpointProblem | None:
    return asyncio.run(read_back_checkpoint(url, nodes, BoundedExecutor(), lambda: idle_s))


@pytest.fixture
def url(tmp_path: Path) -> str:
    for rank in range(3):
        SnapshotWriter(tmp_path, RankPosition(rank, 3, 0, 1, 0), 0).write(1, {}, {"parts": {"w": np.zeros(9)}}, pin=True)
    shares = [write_share(tmp_path, str(tmp_path), 1, 1, 0, node, 3, [node]) for node in range(3)]
    return commit_checkpoint(str(tmp_path), "job", 1, 0, 1, 3, shares, 0.0, 1.0).url


@pytest.mark.parametrize(
    "read",
    [
        pytest.param([NODE_0_FILES, NODE_1_FILES, NODE_2_FILES], id="the nodes that wrote it"),
        pytest.param([NODE_0_FILES + NODE_2_FILES, NODE_1_FILES], id="fewer nodes"),
        pytest.param([NODE_0_FILES, NODE_1_FILES, NODE_2_FILES, []], id="more nodes"),
    ],
)
def test_every_file_is_read_once(url: str, read: list[list[str]]) -> None:
    nodes = [Node() for _ in read]
    assert read_back(url, nodes) is None
    assert [node.read for node in nodes] == read
    with open(f"{url}/rank-2.safetensors", "r+b") as file:
        file.write(b"?")
    changed = CheckpointProblem(RestoreRejection.DAMAGED, "rank-2.safetensors does not match its checksum: its data was changed")
    assert read_back(url, nodes) == changed


def test_a_lost_node_leaves_the_checkpoint_unverified_but_hides_no_damage(url: str) -> None:
    nodes = [Node(lost=True), Node(), Node()]
    assert read_back(url, nodes) == checkpoint_tasks.NOT_READ
    Path(url, "rank-2.safetensors").unlink()
    assert read_back(url, nodes) == CheckpointProblem(RestoreRejection.DAMAGED, "rank-2.safetensors is missing")


def test_only_a_stall_ends_a_slow_read(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_slowly(order: VerifyShare) -> None:
        await asyncio.sleep(1.5)

    monkeypatch.setattr(checkpoint_tasks, "STALL_S", 0.5)
    assert read_back(url, [read_slowly], idle_s=0.0) is None
    with pytest.raises(TimeoutError, match="delivered no data"):
        read_back(url, [read_slowly], idle_s=math.inf)
