"""Nodes repair each other's snapshots. The state is either identical, bit for bit, or refused."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepstep.protocol.report import Source
from keepstep.snapshot.formats.slots import SectionKind, copy_path
from keepstep.system import cgroups, free_memory
from tests.keepstep.peer_nodes import PER_NODE, Node, own, recover, send_own, shared, trained
from workers.replication.copies import list_copies, prune_copies


@pytest.fixture(params=["verified at the stop", "verified after the launch"])
def nodes(shm: Path, request: pytest.FixtureRequest) -> Iterator[list[Node]]:
    with trained(shm, 2) as nodes:
        for node in nodes:
            node.verifies = request.param == "verified at the stop"
        yield nodes


def test_damaged_shared_parts_are_repaired_from_the_other_node(nodes: list[Node]) -> None:
    """Each node lost another half of the shared arrays, so only together they have all of them."""
    for rank in (0, 3):
        nodes[rank // PER_NODE].damage(rank, 40, SectionKind.SHARED)
    restore, problems = recover(nodes)
    assert (restore.step, problems) == (40, [])
    for node in nodes:
        node.check(40)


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


def test_a_fetch_leaves_other_snapshots_as_they_are(nodes: list[Node]) -> None:
    send_own(nodes, 40)
    nodes[1].slot(3, 40)[0].unlink()
    before = {path: path.read_bytes() for node in nodes for path in node.shm.glob("**/snap-*")}
    assert recover(nodes)[0].step == 40
    nodes[1].check(40)
    assert {path: path.read_bytes() for path in before} == before


def test_a_damaged_own_part_comes_from_the_neighbor_or_costs_the_step(nodes: list[Node]) -> None:
    for step in (39, 40):
        nodes[1].damage(2, step, SectionKind.OWN)
    assert recover(nodes)[0].step == 39
    nodes[1].check(39)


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


def test_room_is_what_folder_machine_and_control_groups_leave(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert 0 < free_memory.free_bytes(shm) <= shutil.disk_usage(shm).free
    for folder in (tmp_path, tmp_path / "memory"):  # where version 2 and version 1 have the root of a container
        folder.mkdir(exist_ok=True)
        (folder / "memory.max").write_text("9000\n")
        (folder / "memory.current").write_text("4000\n")
    monkeypatch.setattr(cgroups, "ROOT", tmp_path)
    assert free_memory.free_bytes(shm) == 5000
    for folder in (tmp_path, tmp_path / "memory"):
        (folder / "memory.stat").write_text("anon 3000\ninactive_file 700\nactive_file 600\n")
    assert free_memory.free_bytes(shm) == 5700
