"""NodeBackend over Ray. A lost node stays listed as UNREACHABLE for ``SHOW_LOST_S`` seconds."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import lru_cache
from typing import Any

import ray
from ray._private.label_utils import validate_label_selector
from ray._private.state import available_resources_per_node

from orchestrator.adapters.ray.session import call_with_timeout
from orchestrator.core.model.entities import Node, NodeState
from orchestrator.core.model.node_labels import GPU_TYPE, RAY_GPU_TYPE
from orchestrator.core.model.resources import CPUS, GPUS, MEMORY, NodeRequirements
from orchestrator.core.nodes.names import name_of_raylet
from orchestrator.core.scheduling.demand import ClusterDemand
from orchestrator.ports import WallClock
from workers.system.shutdown_notices import connected_notices

SHOW_LOST_S = 600.0
_GIB = 1024**3
_RAY_NAMES = {CPUS: "CPU", GPUS: "GPU", MEMORY: "memory"}


class RayNodes:
    """Lists Ray's nodes, and asks its autoscaler for more. Needs ``session.connect``.

    ``listing``: the monotonic time at which ``nodes`` last asked Ray, and Ray's answer.
    """

    def __init__(self, clock: WallClock) -> None:
        self._clock = clock
        self._lost_at: dict[str, float] = {}
        self.listing: tuple[float, list[dict[str, Any]]] = 0.0, []

    def nodes(self) -> tuple[Node, ...]:
        """Return living and recently lost nodes, the head first, then by name.

        Raises Unavailable.
        """
        asked_at = time.monotonic()
        raw_nodes, free = call_with_timeout(lambda: (ray.nodes(), available_resources_per_node()))
        self.listing = asked_at, raw_nodes
        # The nodes that have announced their shutdown, whether they still live or not.
        announced_ids = call_with_timeout(
            lambda: connected_notices().read(raw["NodeID"] for raw in raw_nodes)
        )
        # A machine gets a new id at each start. Collect its earlier ids that ended with an
        # announcement, so that those stops do not count as losses.
        stopped_ids_by_name: dict[str, list[str]] = {}
        for raw in raw_nodes:
            if not raw["Alive"] and raw["NodeID"] in announced_ids:
                stopped_ids_by_name.setdefault(name_of_raylet(raw), []).append(raw["NodeID"])
        nodes = []
        for raw in self._drop_long_lost(raw_nodes):
            node = _convert_node(raw, free.get(raw["NodeID"], {}))
            if node.id in announced_ids or node.name in stopped_ids_by_name:
                node = replace(
                    node,
                    shuts_down=node.id in announced_ids,
                    stopped_ids=tuple(stopped_ids_by_name.get(node.name, ())),
                )
            nodes.append(node)
        return tuple(sorted(nodes, key=lambda node: (not node.head, node.name, node.id)))

    def _drop_long_lost(self, raw_nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Leave out the nodes that have been lost for too long, or are back under the same name."""
        now = self._clock.now()
        # Only a node that can run jobs takes the place of a lost one. A head may have no CPUs.
        living_names = {
            name_of_raylet(raw) for raw in raw_nodes if raw["Alive"] and "CPU" in raw["Resources"]
        }
        shown = []
        for raw in raw_nodes:
            if raw["Alive"]:
                self._lost_at.pop(raw["NodeID"], None)
            else:
                lost_at = self._lost_at.setdefault(raw["NodeID"], now)
                if now - lost_at > SHOW_LOST_S or name_of_raylet(raw) in living_names:
                    continue
            shown.append(raw)
        return shown

    def ask_for(self, demand: ClusterDemand) -> None:
        """Pass the demand to Ray's autoscaler. Raises Unavailable."""
        from ray.autoscaler.sdk import request_resources

        # ``demand`` has pairs of one node's requirements and the number of such nodes. Ray wants
        # one bundle for each node, with its memory in bytes.
        needs_per_node = [requirements for requirements, count in demand for _ in range(count)]
        bundles = [
            {
                _RAY_NAMES[name]: amount * (_GIB if name == MEMORY else 1)
                for name, amount in node_need.amounts
                if amount
            }
            for node_need in needs_per_node
        ]
        call_with_timeout(
            lambda: request_resources(
                bundles=bundles,
                bundle_label_selectors=[
                    _build_label_selector(requirements) for requirements in needs_per_node
                ]
                or None,
            ),
            10.0,
        )


@lru_cache(maxsize=1000)
def _build_label_selector(requirements: NodeRequirements) -> dict[str, str]:
    """Return the labels that a new node needs, as far as Ray's syntax can say them.

    Ray matches a GPU type by its exact name.
    """
    allowed_values = {RAY_GPU_TYPE: frozenset(requirements.selector.gpu_types)}
    for name, values in requirements.selector.labels:
        ray_name = RAY_GPU_TYPE if name == GPU_TYPE else name
        allowed_values[ray_name] = values
    # Leave out a label without values or with an empty one, and below, each term that Ray rejects.
    terms = {
        name: f"in({','.join(sorted(values))})"
        for name, values in allowed_values.items()
        if values and all(values)
    }
    return {
        name: term for name, term in terms.items() if validate_label_selector({name: term}) is None
    }


def _convert_node(raw: dict[str, Any], free: dict[str, float]) -> Node:
    """Return our Node for an entry of ``ray.nodes()``. ``free``: its available resources."""
    total = raw["Resources"]
    return Node(
        id=raw["NodeID"],
        name=name_of_raylet(raw),
        address=raw["NodeManagerAddress"],
        state=NodeState.READY if raw["Alive"] else NodeState.UNREACHABLE,
        cpus=total.get("CPU", 0.0),
        gpus=int(total.get("GPU", 0)),
        memory_gb=total.get("memory", 0.0) / _GIB,
        free_cpus=free.get("CPU", 0.0),
        free_gpus=free.get("GPU", 0.0),
        free_memory_gb=free.get("memory", 0.0) / _GIB,
        head="node:__internal_head__" in total,
        conditions=() if raw["Alive"] else (raw["DeathReasonMessage"] or "does not respond",),
        # This label of Ray only repeats the node's id.
        labels={name: value for name, value in raw["Labels"].items() if name != "ray.io/node-id"},
    )
