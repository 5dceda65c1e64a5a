"""After a change of the active nodes, nodes get the snapshots of the old ranks from each other's memory."""

from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.snapshot.reader import open_copies
from keepstep.snapshot.slots import SectionKind, copy_path, read_header
from tests.keepstep.conftest import shm as shm  # a fixture
from tests.keepstep.peer_nodes import own, recover, send_own, shared, trained
from tests.keepstep.restored import copied
from tests.workers.make import NOW, group
from workers.policy.model.states import Restoring
from workers.replication.sources import convert_slots_to_copies, drop_reassigned_copies, prune_copies


@pytest.mark.parametrize("memory", ["sound", "damaged", "empty"])
def test_one_node_gathers_the_state_of_all_old_ranks(shm: Path, memory: str) -> None:
    """Node 1 stays, and nodes 0 and 2 leave. Node 2 has received the own state of node 1."""
    with trained(shm, 3) as nodes:
        before, stays = nodes[0].spec, nodes[1]
        after = replace(before, nodes=before.nodes[1:2])
        send_own(nodes, 40)
        if memory == "damaged":
            stays.damage(2, 40, SectionKind.OWN)
            stays.damage(3, 40, SectionKind.SHARED)
        if memory == "empty":
            stays.wipe()
        for node in nodes:
            node.adopt(after)
            convert_slots_to_copies(node.shm, node.ranks, after.world_size)
        restore, problems = recover(nodes, group(Restoring(NOW - 10), given=after).with_membership(leaving=before.nodes[::2], next_index=3))
    assert (restore.step, restore.world_size, problems) == (40, 6, [])
    prune_copies(stays.shm, stays.ranks, after.world_size, 40)
    state = copied(open_copies(stays.shm, "copies-40", 0, 2, 6))
    assert [each["random"].tolist() for each in state.ranks] == [own(40, rank)["random"].tolist() for rank in range(6)]
    assert all((state.shared["model"][name] == value).all() for name, value in shared(40)["model"].items())
    assert read_header(copy_path(stays.shm, 2, 39)) is None
    drop_reassigned_copies(stays.shm, stays.ranks, after.world_size)
    assert not list(stays.shm.iterdir())
