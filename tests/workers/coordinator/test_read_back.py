"""Each node reads back its own files, and every file is read, whatever has happened to the nodes."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path

import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.formats.checkpoint_format import FileEntry
from keepstep.snapshot.writing.writer import SnapshotWriter
from workers.checkpoint.catalog import verify_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.contract.agent_messages import CheckpointProblem, RestoreRejection
from workers.contract.orders import VerifyShare
from workers.coordinator import checkpoint_tasks
from workers.coordinator.checkpoint_tasks import read_back_checkpoint
from workers.system.background import BoundedExecutor

FIRST, SECOND, THIRD = ["shared-0", "rank-0"], ["rank-1"], ["rank-2"]


class Node:
    def __init__(self, lost: bool) -> None:
        self.lost, self.read = lost, list[str]()

    async def __call__(self, order: VerifyShare) -> CheckpointProblem | None:
        if self.lost:
            raise ConnectionError("its agent is gone")
        self.read += [Path(file.name).stem for file in order.files]
        return verify_checkpoint(order.url, order.files)


@pytest.mark.parametrize(
    ("lost", "read"),
    [
        pytest.param([False] * 3, [FIRST, SECOND, THIRD], id="the nodes that wrote it"),
        pytest.param([False] * 2, [FIRST + THIRD, SECOND], id="fewer nodes"),
        pytest.param([False] * 4, [FIRST, SECOND, THIRD, []], id="more nodes"),
        pytest.param([False, False, True], [FIRST, SECOND, []], id="a lost node"),
    ],
)
def test_every_file_is_read_once(tmp_path: Path, lost: list[bool], read: list[list[str]]) -> None:
    for rank in range(3):
        SnapshotWriter(tmp_path, RankPosition(rank, 3, 0, 1, 0), 0).write(1, {}, {"parts": {"w": np.zeros(9)}}, pin=True)
    shares = [write_share(tmp_path, str(tmp_path), 1, 1, 0, node, 3, [node]) for node in range(3)]
    url, nodes = commit_checkpoint(str(tmp_path), "job", 1, 0, 1, 3, shares, 0.0, 1.0).url, [Node(is_lost) for is_lost in lost]
    assert asyncio.run(read_back_checkpoint(url, nodes, BoundedExecutor(), lambda: 0.0)) is None
    assert [node.read for node in nodes] == read
    with open(f"{url}/rank-2.safetensors", "r+b") as file:
        file.write(b"?")
    changed = CheckpointProblem(RestoreRejection.DAMAGED, "rank-2.safetensors does not match its checksum: its data was changed")
    assert asyncio.run(read_back_checkpoint(url, nodes, BoundedExecutor(), lambda: 0.0)) == changed


@pytest.mark.parametrize(("idle_s", "is_given_up"), [(0.0, False), (math.inf, True)])
def test_only_a_stall_ends_the_read_of_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, idle_s: float, is_given_up: bool) -> None:
    monkeypatch.setattr(checkpoint_tasks, "list_array_files", lambda url: [FileEntry("absent", 1, "")])

    async def read_slowly(order: VerifyShare) -> None:
        await asyncio.sleep(1.0)

    monkeypatch.setattr(checkpoint_tasks, "STALL_S", 0.3)
    problem = asyncio.run(read_back_checkpoint(str(tmp_path), [read_slowly], BoundedExecutor(), lambda: idle_s))
    assert (problem is not None) is is_given_up  # the coordinator's own read finds no file
