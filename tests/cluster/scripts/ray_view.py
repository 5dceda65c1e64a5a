"""What Ray itself says of a cluster, as JSON: named actors, placement groups that are not removed, resources in total and free."""

import json
import sys
from pathlib import Path

from orchestrator.cluster import session
from orchestrator.cluster.processes.cluster_record import ClusterRecord

cluster = ClusterRecord(**json.loads(Path(sys.argv[1]).read_text()))
session.connect(cluster.address, cluster.ray_variables)

import ray  # noqa: E402
from ray._private.state import available_resources_per_node  # noqa: E402
from ray.util.placement_group import placement_group_table  # noqa: E402

free = available_resources_per_node()
nodes = {node["NodeID"]: node["Resources"] for node in ray.nodes() if node["Alive"]}
view = {
    "actors": sorted(
        actor["name"] for actor in ray.util.list_named_actors(all_namespaces=True) if not actor["namespace"].endswith(".monitors")
    ),
    "placement_groups": sorted(group["name"] for group in placement_group_table().values() if group["state"] != "REMOVED"),
    "total": nodes,
    "free": {node: {name: free[node].get(name, 0.0) for name in resources} for node, resources in nodes.items()},
}
print(json.dumps(view))
