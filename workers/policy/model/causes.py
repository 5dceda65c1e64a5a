"""The causes that a coordinator gives to failures.

Their values are stored, and appear in the API.
"""

from __future__ import annotations

from enum import StrEnum


class FailureCause(StrEnum):
    """What went wrong in an incident; finer than ``FailureClass``."""

    SIGNAL = "signal"
    EXCEPTION = "exception"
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
    FILES_UNSEEN = "files_unseen"
    OUTPUTS = "outputs"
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
    START_TIMEOUT = "start_timeout"
    LAUNCH_TIMEOUT = "launch_timeout"


# One fault of a GPU or its network may show as any of these.
OUTAGE_CAUSES = (FailureCause.HARDWARE, FailureCause.NETWORK, FailureCause.HANG)
