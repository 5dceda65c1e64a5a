"""Nodes repair each other's snapshots. The state is either identical, bit for bit, or refused."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from keepstep.protocol.report import Source
from keepstep.snapshot.slots import SectionKind, copy_path
from tests.keepstep.conftest import shm as shm  # a fixture
from tests.keepstep.peer_nodes import Node, own, recover, send_own, shared, trained
from workers.replication.sources import list_copies, prune_copies


@pytest.fixture(params=["verified at the stop", "verified after the launch"])
def nodes(shm: Path, request: pytest.FixtureRequest) -> Iterator[list[Node]]:
    with trained(shm, 2) as nodes:
        for node in nodes:
            node.verifies = request.param == "verified at the stop"
        yield nodes


def test_a_node_that_lost_its_memory_resumes_from_its_neighbor(nodes: list[Node]) -> None:
    nodes[1].wipe()
    restore, _ = recover(nodes)
    assert (restore.step, restore.source) == (39, Source.PEER)
    for node in nodes:
        node.train_from(39)
        assert {writer.newest_step for writer in node.writers} == {39}
        node.step(40)
        node.check(39)
        node.check(40)


@pytest.mark.parametrize("part", SectionKind)
def test_damaged_sources_are_not_used(shm: Path, part: SectionKind) -> None:
    """With three nodes, another replica can replace a damaged shared part, but not a rank's own state."""
    with trained(shm, 3) as nodes:
        nodes[1].wipe()
        giver = nodes[2]  # it has the own state of node 1, and is the first to be asked for the shared arrays
        giver.verifies = False
        giver.damage(4, 39, part, copy_path(giver.shm, 2, 39) if part is SectionKind.OWN else None)
        restore, problems = recover(nodes)
    if part is SectionKind.SHARED:
        assert (restore.step, problems) == (39, [])
        nodes[1].check(39)
    else:
        assert restore is None
        assert "the own part of rank 2 is damaged or missing" in problems[0]


def test_a_replica_with_other_bits_is_refused(nodes: list[Node]) -> None:
    nodes[1].train_from(39)
    for rank, writer in zip(nodes[1].ranks, nodes[1].writers, strict=True):
        writer.write(40, shared(41), own(40, rank), pin=False)
    nodes[0].damage(0, 40, SectionKind.SHARED)
    restore, (problem,) = recover(nodes)
    assert "differs between the nodes" in problem
    assert restore.step == 39


def test_a_restart_keeps_only_the_copies_of_its_step_and_the_one_before(shm: Path) -> None:
    with trained(shm, 2) as nodes:
        for step in (41, 42, 43):
            for node in nodes:
                node.step(step)
            send_own(nodes, step)
    prune_copies(nodes[0].shm, nodes[0].ranks, 4, 42)
    assert {copy.step for copy in list_copies(nodes[0].shm)} == {41, 42}
