"""Wraps code for Ray, and runs tasks on machines without their agents. Ray is imported late, because it reads its settings then."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any


@lru_cache(maxsize=16)
def make_remote(code: Callable[..., Any]) -> Any:
    """Wrap a class or a function for Ray, once. Ray keeps each new wrapper for good, in this process and on its head."""
    import ray

    return ray.remote(code)


def living_machines() -> dict[str, str]:
    """Return the id of a living node for each address in the cluster. A machine keeps its address when it joins again."""
    import ray

    return {node["NodeManagerAddress"]: node["NodeID"] for node in ray.nodes() if node["Alive"]}


def start_on_node(node_id: str, function: Callable[..., Any], *args: Any) -> Any:
    """Start ``function(*args)`` on this node, even if all its CPUs are reserved. Return Ray's reference. A failed task is not repeated."""
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    there = NodeAffinitySchedulingStrategy(node_id, soft=False)
    return make_remote(function).options(num_cpus=0, max_retries=0, scheduling_strategy=there).remote(*args)
