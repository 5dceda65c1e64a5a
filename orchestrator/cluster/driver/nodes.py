"""NodeBackend over Ray. A lost node stays listed as UNREACHABLE for ``SHOW_LOST_S`` seconds."""

import time
from dataclasses import replace
from typing import Any

import ray
from ray._private.state import available_resources_per_node

from orchestrator.clock import WallClock
from orchestrator.cluster.session import call_with_timeout
from orchestrator.nodes.model.node import Node, NodeState, name_of_raylet
from workers.system.shutdown_notices import connected_notices

SHOW_LOST_S = 600.0
_GIB = 1024**3


class RayNodes:
    """Lists Ray's nodes. Needs ``session.connect``.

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
