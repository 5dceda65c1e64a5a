"""Runs code in Ray's workers, and undoes the settings that Ray changes there.

Ray makes the kernel kill its workers first when memory runs out, and may lower their priority.
Ranks would inherit that, so an agent takes the raylet's values. With a higher score than its ranks,
it would be killed in their place.

Ray is imported late, because it reads its settings then.
"""

import contextlib
import os
import resource
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import psutil

from keepstep.system.accelerators.vendors import NVIDIA, detect_vendor
from workers.contract.names import LOOPBACK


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


RAYLET_PID = "RAY_RAYLET_PID"  # Ray sets it in each worker


def find_raylet() -> int:
    """In a Ray worker, return the pid of its raylet."""
    return int(os.environ.get(RAYLET_PID) or os.getppid())


def copy_parent_settings() -> None:
    """Give this process the raylet's out-of-memory score, niceness and resource limits.

    What the kernel does not permit is skipped.
    """
    raylet = find_raylet()
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(
            Path(f"/proc/{raylet}/oom_score_adj").read_text()
        )
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, raylet))
    for name in filter(lambda name: name.startswith("RLIMIT_"), dir(resource)):
        limit = getattr(resource, name)
        with contextlib.suppress(OSError, ValueError):
            resource.prlimit(0, limit, resource.prlimit(raylet, limit))


def show_node_gpus(count: int) -> None:
    """List all ``count`` GPUs of this node in the environment, as Ray would if we held them.

    Nodes that share a machine have their own GPUs in the raylet's list. Ray may have cleared our
    copy of it.
    """
    variable = (detect_vendor() or NVIDIA).visible
    listed = psutil.Process(find_raylet()).environ().get(variable)
    gpus = listed.split(",") if listed else [str(number) for number in range(count)]
    os.environ[variable] = ",".join(gpus[:count])
