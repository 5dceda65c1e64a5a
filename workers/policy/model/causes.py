"""The causes that a coordinator gives to failures.

Their values are stored. Rules need more of them than users do: see ``publish_cause``.
"""

from enum import StrEnum


class FailureCause(StrEnum):
    """What went wrong in an incident; finer than ``FailureClass``."""

    SIGNAL = "signal"
    EXCEPTION = "exception"
    ILLEGAL_ACCESS = "illegal_access"  # of a GPU's memory; the script or the GPU may be at fault
    AMBIGUOUS_STAGE = "ambiguous_stage"
    EXIT_CODE = "exit_code"
    EARLY_EXIT = "early_exit"
    OOM_KILLED = "oom_killed"
    DISK_FULL = "disk_full"
    STORAGE_UNAVAILABLE = "storage_unavailable"
    STALE_STATE = "stale_state"
    NON_FINITE = "non_finite"
    INCOMPLETE = "incomplete"
    INTERNAL_ERROR = "internal_error"
    LOW_PROTECTION = "low_protection"
    REPLICAS_DIFFER = "replicas_differ"
    HANG = "hang"
    HARDWARE = "hardware"
    NETWORK = "network"
    SICK_NODE = "sick_node"  # a move off a node with a fault
    NODE_LOST = "node_lost"
    AGENT_LOST = "agent_lost"
    LAUNCHER_LOST = "launcher_lost"
    CANNOT_PREPARE = "cannot_prepare"
    CANNOT_START = "cannot_start"
    CANNOT_RESIZE = "cannot_resize"
    LAUNCH_TIMEOUT = "launch_timeout"


# One fault of a GPU or its network may show as any of these.
OUTAGE_CAUSES = (FailureCause.HARDWARE, FailureCause.NETWORK, FailureCause.HANG)

_PUBLISHED: dict[str, FailureCause] = {
    FailureCause.EARLY_EXIT: FailureCause.EXIT_CODE,
    FailureCause.INCOMPLETE: FailureCause.EXIT_CODE,
    FailureCause.ILLEGAL_ACCESS: FailureCause.EXCEPTION,
    FailureCause.AMBIGUOUS_STAGE: FailureCause.EXCEPTION,
    FailureCause.CANNOT_RESIZE: FailureCause.EXCEPTION,
    FailureCause.SICK_NODE: FailureCause.HARDWARE,
    FailureCause.AGENT_LOST: FailureCause.NODE_LOST,
    FailureCause.LAUNCHER_LOST: FailureCause.NODE_LOST,
    FailureCause.STALE_STATE: FailureCause.CANNOT_START,
    FailureCause.LOW_PROTECTION: FailureCause.CANNOT_START,
    FailureCause.CANNOT_PREPARE: FailureCause.CANNOT_START,
    FailureCause.LAUNCH_TIMEOUT: FailureCause.CANNOT_START,
}
PUBLIC_CAUSES = tuple(cause for cause in FailureCause if cause not in _PUBLISHED)


def publish_cause(cause: str) -> str:
    """Return the cause that users and their programs see."""
    return str(_PUBLISHED.get(cause, cause))
