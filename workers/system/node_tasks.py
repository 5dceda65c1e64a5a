"""Wraps code for Ray, and runs tasks on machines without their agents.

Ray is imported late, because it reads its settings then.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from workers.contract.machines import LOOPBACK


@lru_cache(maxsize=16)
def make_remote(code: Callable[..., Any]) -> Any:
    """Wrap a class or a function for Ray, once.

    Ray keeps each new wrapper for good, in this process and on its head.
    """
    import ray

    return ray.remote(code)


def cleanup_site(raw: Mapping[str, Any]) -> str:
    """Return a name for the processes and the shared memory that a Ray node can clean up.

    ``raw`` is an entry of ``ray.nodes()``. Each container has its own, even if it shares its
    machine's name and address. Only the nodes of a local cluster share them, and so get one name.
    """
    if raw["NodeManagerAddress"] == LOOPBACK:
        return LOOPBACK
    return f"{raw['NodeName']} ({raw['NodeID'][:12]})"


def list_cleanup_sites() -> dict[str, str]:
    """Return the id of a living node for each ``cleanup_site``."""
    import ray

    return {cleanup_site(node): node["NodeID"] for node in ray.nodes() if node["Alive"]}


def find_successors(nodes: Sequence[Mapping[str, Any]], node_id: str) -> list[str]:
    """Return the ids of the living ``nodes`` that may see the files of the node ``node_id``.

    That is the node itself while it lives. A machine that joins again gets a new id, so for a dead
    node, return the workers with its address or host name. A worker is a node that offers CPUs.
    """
    original = next((node for node in nodes if node["NodeID"] == node_id), None)
    if original is None:
        return []
    if original["Alive"]:
        return [node_id]
    workers = (node for node in nodes if node["Alive"] and "CPU" in node["Resources"])
    return [
        node["NodeID"]
        for node in workers
        if any(node[key] == original[key] for key in ("NodeManagerAddress", "NodeManagerHostname"))
    ]


def start_on_node(node_id: str, function: Callable[..., Any], *args: Any) -> Any:
    """Start ``function(*args)`` on this node, even if all its CPUs are reserved.

    Return Ray's reference. A failed task is not repeated.
    """
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    on_this_node = NodeAffinitySchedulingStrategy(node_id, soft=False)
    return (
        make_remote(function)
        .options(num_cpus=0, max_retries=0, scheduling_strategy=on_this_node)
        .remote(*args)
    )
