"""What a job remembers about its nodes and its speed, over all attempts.

PURE values. ``avoided_nodes`` and ``slowdowns`` have the rules.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


@dataclass(frozen=True)
class CrashRecord:
    node_id: str
    at: float  # Unix seconds


@dataclass(frozen=True)
class SpeedSamples:
    """Median step times in seconds, oldest first, of one stage with one number of ranks."""

    ranks: int = 0
    trained_s: float = 0.0  # seconds of new steps, at the newest sample
    steps: float = 0.0  # likewise
    step_times: tuple[float, ...] = ()
    usual_s: float | None = None  # the best step time that has lasted, since the last slowdown
    slow_node_id: str | None = None
    lost_s: float = 0.0  # the time that waiting for that node has cost


class NodeTrouble(StrEnum):
    """Why a job avoids a node."""

    CRASHES = "repeated_crashes"
    SLOWNESS = "slowness"
    WRONG_REPLICA = "wrong_replica"


@dataclass(frozen=True)
class AvoidedNode:
    node_id: str
    at: float  # Unix seconds
    trouble: NodeTrouble


@dataclass(frozen=True)
class NodeHistory:
    """What a job remembers about its nodes and speed, over all attempts."""

    crashes: tuple[CrashRecord, ...] = ()
    incidents_seen: tuple[int, int, int] = (0, 0, 0)  # key of the newest one in ``crashes``
    speed: SpeedSamples = SpeedSamples()
    avoided_nodes: tuple[AvoidedNode, ...] = ()  # oldest first

    @property
    def avoided(self) -> frozenset[str]:
        """Ids of the nodes that the job takes only if no others are free."""
        return frozenset(node.node_id for node in self.avoided_nodes)
