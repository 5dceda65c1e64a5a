"""What a machine is called, what it offers, and which nodes can clean up for each other."""

from pathlib import Path
from typing import Any

import pytest

from keepstep.client.errors import SettingsError
from keepstep.system import resource_limits
from orchestrator.cluster.processes.capacity import usable_cpus, usable_memory
from orchestrator.cluster.processes.ray_node import MachineOptions
from orchestrator.nodes.model.node import name_of_raylet
from workers.system.ray_workers import cleanup_site, find_successors

IP = "10.0.0.7"


def raylet(name: str = "gpu-1", host: str = "pod-0", address: str = IP, **changes: Any) -> dict[str, Any]:
    return {"NodeName": name, "NodeManagerHostname": host, "NodeManagerAddress": address, "Resources": {"CPU": 1}, "Alive": True} | changes


@pytest.mark.parametrize(
    ("raw", "name"),
    [
        (raylet(), "gpu-1"),
        (raylet(IP, "gpu-2.example.org"), "gpu-2.example.org"),
        (raylet("", "../Ann's box"), "Ann-s-box"),
        (raylet(IP, "localhost.localdomain"), IP),
        (raylet(IP, "head"), "head-node"),
        (raylet("head"), "head-node"),
        (raylet(Resources={"node:__internal_head__": 1}), "head"),
        (raylet(Resources={"node:__internal_head__": 1, "CPU": 1}), "gpu-1"),
    ],
)
def test_a_raylet_is_named_after_its_node_name_or_host_or_address(raw: dict[str, Any], name: str) -> None:
    assert name_of_raylet(raw) == name


@pytest.mark.parametrize("name", ["", "..", "a/b", "-r", "a b", "a\n", "a" * 201])
def test_a_name_must_suit_routes_commands_and_files(name: str) -> None:
    with pytest.raises(SettingsError, match="--name"):
        MachineOptions(name=name)


@pytest.mark.parametrize(
    ("files", "cpus", "memory"),
    [
        ({"cpu.max": "max 100000", "memory.max": "max", "memory.high": "max"}, [], []),
        ({"cpu.max": "250000 100000", "memory.max": "4096", "memory.high": "2048"}, [2.5], [4096, 2048]),
        ({"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "100000", "memory.stat": "hierarchical_memory_limit 512"}, [], [512]),
        ({"cpu.cfs_quota_us": "50000", "cpu.cfs_period_us": "100000", "memory.limit_in_bytes": "4096"}, [0.5], [4096]),
    ],
)
def test_limits_are_read_from_cgroup_v1_and_v2(tmp_path: Path, files: dict[str, str], cpus: list[float], memory: list[int]) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(f"{text}\n")
    assert (list(resource_limits.cpu_limits([tmp_path])), list(resource_limits.memory_limits([tmp_path]))) == (cpus, memory)


def test_the_outermost_cgroup_limits_the_offer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource_limits, "ROOT", tmp_path)
    for root in (tmp_path, tmp_path / "cpu", tmp_path / "memory"):
        root.mkdir(exist_ok=True)
        (root / "cpu.max").write_text("50000 100000")
        (root / "memory.max").write_text("4096")
    assert (usable_cpus(), usable_memory()) == (1, 4096)


def test_containers_clean_up_for_themselves_and_their_predecessors() -> None:
    assert cleanup_site(raylet(NodeID="a")) != cleanup_site(raylet(NodeID="b"))
    nodes = [
        raylet(NodeID="old", Alive=False),
        raylet(NodeID="server", Resources={}),
        raylet(NodeID="sibling", host="pod-1", address="10.0.0.8"),
        raylet(NodeID="new", address="10.0.0.9"),
    ]
    assert [find_successors(nodes, one) for one in ("old", "sibling", "unknown")] == [["new"], ["sibling"], []]
