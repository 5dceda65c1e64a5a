"""Which nodes protect each other."""

from dataclasses import replace
from itertools import combinations_with_replacement

import pytest

from keepstep.protocol.peer_address import PeerAddress
from orchestrator.scheduling.rules.pool import NodeCapacity, NodePool
from tests.workers.make import spec
from workers.contract.messages import NodePlace
from workers.contract.names import is_concentrated
from workers.coordinator.peer_addresses import covered_members, form_parity_groups

PORTS = [PeerAddress("host", number, "token") for number in range(8)]


@pytest.mark.parametrize(
    ("nodes", "sizes"),
    [(1, [1]), (2, [2]), (3, [3]), (4, [4]), (5, [5]), (6, [3, 3]), (7, [4, 3]), (9, [3, 3, 3]), (10, [4, 3, 3]), (1024, [4] * 256)],
)
def test_every_node_is_in_one_group_and_only_two_nodes_form_a_mirror(nodes: int, sizes: list[int]) -> None:
    groups = form_parity_groups([""] * nodes)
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
    assert ["".join(sorted(racks[at] for at in group)) for group in form_parity_groups(racks)] == groups


def test_groups_follow_the_rack_labels_of_the_cluster() -> None:
    pool = NodePool([NodeCapacity(f"n{at}", {"CPU": 1}, {"CPU": 1}, labels={"rack": rack}) for at, rack in enumerate("abcabc")])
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


@pytest.mark.parametrize("nodes", range(2, 9))
def test_partners_share_a_machine_only_if_it_has_most_nodes(nodes: int) -> None:
    for names in combinations_with_replacement("abcd", nodes):
        job = replace(spec(nodes=nodes), nodes=tuple(NodePlace(10 + at, f"n{at}", name) for at, name in enumerate(names)))
        groups = form_parity_groups([""] * nodes, names)
        pairs = [(at, job.positions[job.neighbor(index, 1)]) for at, index in enumerate(job.active_indexes)]
        assert min(map(len, groups)) > 1
        assert sorted(holder for _, holder in pairs) == list(range(nodes))
        for partners in (groups, pairs):
            assert any(len({names[at] for at in group}) < len(group) for group in partners) == is_concentrated(names), names
