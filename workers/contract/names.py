"""Names of groups, actors and nodes."""

from __future__ import annotations

from keepstep.common.validation.file_paths import JOB as JOB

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
