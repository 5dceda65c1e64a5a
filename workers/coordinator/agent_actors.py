"""The nodes of a group in Ray, and the arguments of calls to its actors.

Each node has a reservation (a placement group of one bundle) and an agent (a named actor in that
bundle). The server makes reservations, and the coordinator releases them one by one. One placement
group for all would keep a drained node reserved, because Ray cannot release one bundle. A reserve
has no reservation. Its agent stays outside of the one that its node may get later.

Ray moves arguments above 100 KiB to its object store, which may lose them before Ray restarts the
actor. So ``split_arguments`` cuts them into small pieces. ``key`` is the name of the group.
"""

import contextlib
import pickle
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import ray
from ray.util.scheduling_strategies import (
    NodeAffinitySchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)

from workers.agent.actor import Agent
from workers.agent.address import NodeGone, find_node_address
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import NodePlace
from workers.contract.names import agent_name, reservation_name
from workers.contract.secrets import Secrets
from workers.system.processes import clean_up_group
from workers.system.ray_workers import find_successors, make_remote, start_on_node

if TYPE_CHECKING:
    from ray.util.placement_group import PlacementGroup


PIECE = 64 * 1024


def split_arguments(*arguments: object) -> list[bytes]:
    """Pickle the arguments, and cut the bytes into pieces that Ray sends inline."""
    data = pickle.dumps(arguments)
    return [data[start : start + PIECE] for start in range(0, len(data), PIECE)]


def join_arguments(pieces: Sequence[bytes]) -> Any:
    """Return the arguments of ``split_arguments`` as a tuple."""
    return pickle.loads(b"".join(pieces))


class PickledArgument[T]:
    """An argument that is pickled once for many calls. The actor gets the value itself."""

    def __init__(self, value: T) -> None:
        self.value = value
        self._data = pickle.dumps(value)

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self._data,)


SWEEP_S = 60.0
NODE_LIST_AGE_S = 1.0  # agents that are made within this time share one list of Ray's nodes


def hold_node(spec: GroupSpec, place: NodePlace) -> None:
    """Reserve a node's share of the resources, unless that has been done."""
    if _find_reservation(spec.key, place) is None:
        bundle: dict[str, float] = {
            "CPU": spec.resources.cpus_per_node,
            "memory": int(spec.resources.memory_gb * 2**30),
        }
        if spec.resources.gpus_per_node:
            bundle["GPU"] = spec.resources.gpus_per_node
        name = reservation_name(spec.key, place.index, place.node_id)
        ray.util.placement_group(
            [bundle],
            name=name,
            lifetime="detached",
            bundle_label_selector=[{"ray.io/node-id": place.node_id}],
        )


def list_held_nodes(key: str) -> list[NodePlace]:
    """Return the nodes on which a group has a reservation."""
    pattern = re.compile(rf"{re.escape(key)}\.node\.(?P<index>\d+)\.(?P<node_id>\w+)")
    names = [
        group["name"]
        for group in ray.util.placement_group_table().values()
        if group["state"] != "REMOVED"
    ]
    matches = map(pattern.fullmatch, names)
    return [NodePlace(int(match["index"]), match["node_id"]) for match in matches if match]


def make_agent(
    pickled: PickledArgument[GroupSpec],
    place: NodePlace,
    secrets: Secrets,
    is_reserve: bool = False,
) -> Any:
    """Return the agent of a node. Create it if it does not exist. Raises NodeGone."""
    spec = pickled.value
    address = find_node_address(place.node_id, NODE_LIST_AGE_S)
    reservation = _find_reservation(spec.key, place)
    if reservation is not None:
        placement = {
            "num_cpus": spec.resources.cpus_per_node,
            "num_gpus": spec.resources.gpus_per_node,
            "scheduling_strategy": PlacementGroupSchedulingStrategy(
                reservation, placement_group_bundle_index=0
            ),
        }
    elif is_reserve:
        on_node = NodeAffinitySchedulingStrategy(place.node_id, soft=False)
        placement = {"num_cpus": 0, "scheduling_strategy": on_node}
    else:
        raise NodeGone(f"node {place.label} was released")
    options: dict[str, Any] = {
        "name": agent_name(spec.key, place.index),
        "lifetime": "detached",
        "get_if_exists": True,
        # Ray then reports a death within 20 ms, and the coordinator creates the next agent.
        "max_restarts": 0,
        "max_concurrency": 1000,
        **placement,
    }
    # Ray's namespace identifies this KeepStep installation. With ``adopts``, the agent has its
    # process to itself, and so may end all orphans below it.
    owner = ray.get_runtime_context().namespace
    actor_class = make_remote(Agent).options(**options)
    return actor_class.remote(
        pickled,
        place,
        address,
        adopts=True,
        secrets=secrets,
        owner=owner,
        is_reserve=reservation is None,
    )


def release_node(key: str, place: NodePlace) -> None:
    """Remove a node's agent and its reservation."""
    with contextlib.suppress(ValueError):  # it has no agent
        ray.kill(ray.get_actor(agent_name(key, place.index)))
    reservation = _find_reservation(key, place)
    if reservation is not None:
        ray.util.remove_placement_group(reservation)


def clean_up_machine(key: str, place: NodePlace) -> bool:
    """Remove a node's processes and files without its agent.

    This also works after its machine has joined again with a new id.
    Returns False if the machine is not in the cluster. Raises Ray's errors.
    """
    current_node_ids = find_successors(ray.nodes(), place.node_id)
    ray.get(
        [
            start_on_node(node_id, clean_up_group, f"{key}.{place.index}")
            for node_id in current_node_ids
        ],
        timeout=SWEEP_S,
    )
    return bool(current_node_ids)


def _find_reservation(key: str, place: NodePlace) -> PlacementGroup | None:
    """Return the placement group of a node of the group ``key``, or None if it has none."""
    with contextlib.suppress(ValueError):
        return ray.util.get_placement_group(reservation_name(key, place.index, place.node_id))
    return None
