"""After a change of the lineup, nodes get the snapshots of the old ranks from each other's memory."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.data import Batches
from keepstep.snapshot.reader import read_gathered
from keepstep.snapshot.slots import copy_path, read_header
from tests.keepstep.peer_nodes import PER_NODE, own, run, shared, start
from tests.workers.make import group, look, spec, status
from workers.checkpoint import peer_copies
from workers.policy.group import AgentSeen, Stage
from workers.policy.locating import from_peers


@pytest.mark.parametrize("memory", ["sound", "damaged", "empty"])
def test_one_node_gathers_the_state_of_all_old_ranks(shm: Path, memory: str) -> None:
    """Node 1 stays, and nodes 0 and 2 leave. Node 2 has received the own state of node 1."""
    nodes, before = start(shm, 3), spec(3, processes_per_node=PER_NODE)
    after, stays = replace(before, nodes=before.nodes[1:2]), nodes[1]
    for writer in stays.writers:
        slot = writer._newest()
        peer_copies.keep_own(nodes[2].shm, slot.header, slot.own_message()[-slot.header.own_bytes :])
    if memory == "damaged":
        stays.damage(2, 40, peer_copies.OWN)
        stays.damage(3, 40, peer_copies.SHARED)
    if memory == "empty":
        shutil.rmtree(stays.shm)
        stays.shm.mkdir()
    for node in nodes:
        node.exchange.spec = after
        peer_copies.set_aside(node.shm, after.ranks_on(node.index), after.world_size)
    seen = [AgentSeen(node.index, status(node.index, copies=peer_copies.copies(node.shm))) for node in nodes]
    shrunk = group(Stage.LOCATING, given=after).with_roster(leaving=before.nodes[::2], next_index=3)
    found = from_peers(shrunk, look(seen[1], others=tuple(seen[::2])))
    assert (found.step, found.world_size) == (40, 6)

    async def gather() -> None:
        await stays.exchange.fetch(40, found.fetches, gather=True)
        await stays.done.wait()

    run(gather())
    assert (stays.exchange.gathered, stays.exchange.unfetched) == (40, {})
    stays.exchange.start_from(40)
    state = read_gathered(stays.shm, 40, 6)
    assert [each["random"].tolist() for each in state.ranks] == [own(40, rank)["random"].tolist() for rank in range(6)]
    assert all((state.shared["model"][name] == value).all() for name, value in shared(40)["model"].items())
    assert read_header(copy_path(stays.shm, 2, 39)) is None
    stays.exchange.drop_other_lineups()
    assert not list(stays.shm.iterdir())


def test_a_job_that_has_shrunk_drops_the_same_last_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(Batches(26, 12)) == 3
    monkeypatch.setenv("KEEPSTEP_FULL_WORLD_SIZE", "3")
    assert len(Batches(26, 12)) == len(Batches(26, 12, rank=0, world_size=3)) == 2


def test_more_ranks_skip_a_last_batch_that_is_too_small_for_them() -> None:
    alone, three = Batches(26, 12), Batches(26, 12, rank=0, world_size=3)
    three.load_state_dict(alone.state_dict() | {"sample": 24})
    assert three.remaining() == (1, range(2))
