"""In a resize, a node keeps about its share of the old ranks, and a rank reads about its own, from memory and from storage."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.protocol.report import Source
from keepstep.run.stages.restore import resize_stages
from keepstep.snapshot.reader import open_copies
from keepstep.snapshot.slots import SectionKind, copy_path
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.parts import get_random_state
from keepstep.state.saved_arrays import ReadBatch, load_tree
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.shards import ShardBox, make_sharded_node, read_box
from keepstep.state.tree import StateUnavailable
from tests.keepstep.conftest import shm as shm  # a fixture
from tests.keepstep.local_runs import store_checkpoint
from tests.keepstep.peer_nodes import PER_NODE, Node, connected, recover
from tests.workers.local_agents import led, local_spec
from tests.workers.make import NOW, group, spec
from workers.checkpoint.catalog import stage_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.contract.agent_messages import RestoreOrder
from workers.policy.model.actions import StageCheckpoint
from workers.policy.model.states import Restoring
from workers.replication import resize_shares
from workers.replication.peer_port import PeerChannel
from workers.replication.resize_shares import PieceRelay
from workers.replication.sources import convert_slots_to_copies

FULL_TENSOR = np.arange(24 * 65536, dtype=np.int32).reshape(24, -1)  # 6 MiB
SLACK = 50_000  # bytes of descriptions and headers
RESUMES = """
import numpy as np
import keepstep
assert keepstep.start().restore(state={"w": np.zeros(9)}, elastic=True).state["w"].sum() == 63
"""


def train(nodes: list[Node], count: int) -> None:
    """Take snapshots of step 5 on ``count`` nodes."""
    rows = len(FULL_TENSOR) // (count * PER_NODE)
    for node in nodes[:count]:
        node.adopt(spec(count, processes_per_node=PER_NODE))
        node.train_from(0)
        for rank, writer in zip(node.ranks, node.writers, strict=True):
            shard = make_sharded_node(FULL_TENSOR.shape, ["S(0)"], (rank * rows, 0), FULL_TENSOR[rank * rows : (rank + 1) * rows])
            writer.write(5, {"a": np.arange(3), "b": np.arange(4)}, RankLocalState({"w": shard}, elastic=True).tree(), pin=False)


def resize(nodes: list[Node], before: int, after: int) -> None:
    places = spec(len(nodes), processes_per_node=PER_NODE)
    given = replace(places, nodes=places.nodes[:after])
    for node in nodes:
        node.adopt(given)
        convert_slots_to_copies(node.shm, node.ranks, given.world_size)
    restore, problems = recover(
        nodes, group(Restoring(NOW - 10), given=given).with_membership(leaving=places.nodes[after:], next_index=len(nodes))
    )
    assert (restore.step, restore.world_size, problems) == (5, before * PER_NODE, [])


def parts_of(node: Node, folder: str, rank: int, world_size: int) -> Any:
    state = open_copies(node.shm, folder, rank, world_size)
    assert load_tree(state.shared)["b"].tolist() == [0, 1, 2, 3]
    return resize_stages(state, rank, world_size)[0][0].rank_local.parts


def check_shard(node: Node, folder: str, rank: int, world_size: int) -> None:
    rows = len(FULL_TENSOR) // world_size
    wanted, shards = ShardBox((rank * rows, 0), (rows, FULL_TENSOR.shape[1])), parts_of(node, folder, rank, world_size)["w"]
    with ReadBatch() as reads:
        shard = read_box(reads, shards, wanted, np.zeros(wanted.shape, np.int32))
    assert np.array_equal(shard, FULL_TENSOR[rank * rows : (rank + 1) * rows])


@contextlib.contextmanager
def relays(nodes: list[Node], saved_by: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for node in nodes:
            stack.enter_context(contextlib.closing(PieceRelay(node.shm, [each.port for each in nodes], saved_by)))
        yield


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of everything that agents receive from each other."""
    sizes, receive = [], PeerChannel.receive_into
    monkeypatch.setattr(PeerChannel, "receive_into", lambda channel, target: (sizes.append(len(target)), receive(channel, target))[1])
    return sizes


def bytes_read() -> int:
    return int(Path(f"/proc/self/task/{threading.get_native_id()}/io").read_text().split()[1])


@pytest.mark.parametrize(("before", "after"), [(4, 3), (6, 2), (3, 4)])
@pytest.mark.parametrize("source", ["memory", "storage"])
def test_nodes_and_ranks_take_about_their_share(
    shm: Path, tmp_path: Path, received: list[int], source: str, before: int, after: int
) -> None:
    saved_by, world_size, folder = before * PER_NODE, after * PER_NODE, "copies-5" if source == "memory" else "staged"
    most = FULL_TENSOR.nbytes // saved_by * -(-saved_by // after) + SLACK  # of a node
    with connected(shm, max(before, after)) as nodes:
        train(nodes, before)
        if source == "memory":
            resize(nodes, before, after)
            assert sum(received) < FULL_TENSOR.nbytes * abs(before - after) // before + SLACK
        else:
            shares = [write_share(node.shm, str(tmp_path), 5, 1, 0, node.index, before, list(node.ranks)) for node in nodes[:before]]
            url = commit_checkpoint(str(tmp_path), "job", 1, 0, 5, saved_by, shares, 0.0, 1.0).url
            for node in nodes[:after]:
                start = bytes_read()
                assert (
                    stage_checkpoint(url, node.shm, folder, range(node.index * PER_NODE, (node.index + 1) * PER_NODE), world_size) is None
                )
                assert bytes_read() - start < most
        with relays(nodes[:after], saved_by):
            for rank in range(world_size):
                node = nodes[rank // PER_NODE]
                assert sum(file.stat().st_size for file in (node.shm / folder).iterdir()) < most + 200_000  # slots have room to grow
                received.clear()
                check_shard(node, folder, rank, world_size)
                assert sum(received) < FULL_TENSOR.nbytes // world_size + SLACK


@pytest.mark.parametrize("fault", ["a block does not match its checksum", "the copy of rank 2 is gone", "cannot be reached"])
def test_a_holder_that_fails_is_not_the_fault_of_the_script(shm: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    monkeypatch.setattr(resize_shares, "UNREACHABLE_S", -1.0)
    with contextlib.ExitStack() as ports:
        nodes = ports.enter_context(connected(shm, 3))
        train(nodes, 3)
        resize(nodes, 3, 2)
        with relays(nodes[:2], 6):
            shards, copy = parts_of(nodes[0], "copies-5", 0, 4)["w"], copy_path(nodes[1].shm, 2, 5)
            if "block" in fault:
                nodes[1].damage(2, 5, SectionKind.OWN, copy)
            elif "gone" in fault:
                copy.unlink()
            else:
                ports.close()
            with pytest.raises(StateUnavailable, match=fault):
                load_tree(shards)


@pytest.mark.slow
def test_real_agents_resume_a_checkpoint_of_three_ranks_with_two(shm: Path, tmp_path: Path) -> None:
    for rank in range(3):
        own = RankLocalState({"state": {"w": np.full(9, 7.0)}}, get_random_state(), elastic=True)
        SnapshotWriter(shm, RankPosition(rank, 3, rank, 3, 0), 0).write(5, {}, own.tree(), pin=False)
    url = store_checkpoint(shm, tmp_path / "old", 5, 3)

    async def run() -> list[int | None]:
        async with led(local_spec(tmp_path / "job", nodes=2), RESUMES) as job:
            await job.until(lambda: all(agent.parts.launcher.ready for agent in job.agents), within=120, checkpointing=False)
            await job.call(StageCheckpoint(url))
            await job.launch(RestoreOrder(Source.STORAGE, 5, url, world_size=3))
            await job.until(lambda: all(r.ended_at for agent in job.agents for r in agent.ranks.reports()), within=120, checkpointing=False)
            return [r.exit_code for agent in job.agents for r in agent.ranks.reports()]

    assert asyncio.run(run()) == [0, 0]
