"""Names of groups, actors and nodes, and which nodes share a machine.

Nodes of one name share a machine. A node without a name shares none.
"""

from collections.abc import Sequence

from keepstep.common.validation import JOB as JOB

PREPARATION_LOGS = "preparation"  # in a job's folder; the names of its files sort by time


def group_key(job_id: str, attempt: int) -> str:
    """Return the name of a group.

    Its Ray actors, shared memory and processes are named after it.
    """
    return f"{job_id}.{attempt}"


def agent_name(key: str, index: int) -> str:
    return f"{key}.agent.{index}"


def reservation_name(key: str, index: int, node_id: str) -> str:
    """Return the name of the placement group that holds one node's resources."""
    return f"{key}.node.{index}.{node_id}"


def coordinator_name(key: str) -> str:
    return f"{key}.coordinator"


def monitor_namespace(namespace: str) -> str:
    """Return the Ray namespace of an installation's monitors. Its own is for the jobs' actors."""
    return f"{namespace}.monitors"


def monitor_name(node_id: str, nonce: str) -> str:
    """Return the name of a monitor. With ``nonce``, it need not wait for its predecessor's end."""
    return f"{node_id}.{nonce}"


def monitor_node_id(name: str) -> str:
    return name.partition(".")[0]


def short_id(node_id: str) -> str:
    """Return the start of a Ray node id, for messages."""
    return node_id[:12]


LOOPBACK = "127.0.0.1"  # the address of all nodes of a built-in cluster that no machine can join


def group_by_machine(names: Sequence[str]) -> list[list[int]]:
    """Group the nodes' positions in ``names`` by machine, the machine with the most nodes first."""
    machines: dict[str | int, list[int]] = {}
    for position, name in enumerate(names):
        # A node without a name counts as a machine of its own.
        machines.setdefault(name or position, []).append(position)
    return sorted(machines.values(), key=len, reverse=True)


def is_concentrated(names: Sequence[str]) -> bool:
    """Return whether one machine has more than half of several nodes.

    Some of them then have no partner on another machine.
    """
    if len(names) <= 1:
        return False
    largest_machine = group_by_machine(names)[0]
    return 2 * len(largest_machine) > len(names)


def order_ring(names: Sequence[str]) -> list[int]:
    """Return the nodes' positions in a cyclic order in which neighbors are on different machines.

    That is impossible if one machine has more than half of the nodes.
    """
    machines = group_by_machine(names)
    ring = [position for machine in machines for position in machine]
    # With one machine, or one node on each, any order is as good as another.
    if 1 < len(machines) < len(names):
        # Interleave the two halves, which separates the nodes of each machine.
        half = (len(names) + 1) // 2
        first_half = ring[:half]
        second_half = ring[half:]
        ring[::2] = first_half
        ring[1::2] = second_half
    return ring
