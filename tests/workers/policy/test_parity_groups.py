"""Which nodes protect each other."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.snapshot.neighbor import InboxAddress
from orchestrator.core.scheduling.pool import NodeRoom, Pool
from tests.workers.make import spec
from workers.policy.parity_groups import covered_members, parity_groups

PORTS = [InboxAddress("host", number, "token") for number in range(8)]


@pytest.mark.parametrize(
    ("nodes", "sizes"),
    [(1, [1]), (2, [2]), (3, [3]), (4, [4]), (5, [5]), (6, [3, 3]), (7, [4, 3]), (9, [3, 3, 3]), (10, [4, 3, 3]), (1024, [4] * 256)],
)
def test_every_node_is_in_one_group_and_only_two_nodes_form_a_mirror(nodes: int, sizes: list[int]) -> None:
    groups = parity_groups([""] * nodes)
    assert [len(group) for group in groups] == sizes
    assert sorted(at for group in groups for at in group) == list(range(nodes))


@pytest.mark.parametrize(
    ("racks", "groups"),
    [
        ("aabbccdd", ["abcd", "abcd"]),
        ("abcdabcd", ["abcd", "abcd"]),
        ("abababab", ["aabb", "aabb"]),
        ("cabcabcab", ["abc", "abc", "abc"]),
        ("abacdea", ["aace", "abd"]),
    ],
)
def test_nodes_of_a_rack_meet_only_if_they_must(racks: str, groups: list[str]) -> None:
    assert ["".join(sorted(racks[at] for at in group)) for group in parity_groups(racks)] == groups


def test_groups_follow_the_rack_labels_of_the_cluster() -> None:
    pool = Pool([NodeRoom(f"n{at}", {"CPU": 1}, {"CPU": 1}, labels={"rack": rack}) for at, rack in enumerate("abcabc")])
    job = spec(nodes=6)
    job = replace(job, nodes=pool.places(["n0", "n1", "n3", "n2", "n4", "n5"], 0))
    assert [member.port.port for member in covered_members(job, PORTS[:6])[0]] == [1, 3]


def test_each_stripe_of_a_node_has_another_holder_and_serving_ranks_have_none() -> None:
    job = spec(nodes=3)
    job = replace(job, resources=replace(job.resources, processes_per_node=2), roles=("chief",) * 3 + ("ps",) * 3)
    assert [[member.ranks for member in members] for members in covered_members(job, PORTS[:3])] == [
        [(2,), ()],
        [(), (0, 1)],
        [(0, 1), (2,)],
    ]
