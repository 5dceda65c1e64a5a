"""What the scheduler answers a waiting job. PURE values."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, auto
from typing import NamedTuple

from keepstep.protocol.reasons import Reason
from orchestrator.scheduling.model.claims import CapacityClaim
from workers.contract.messages import NodePlace


class Obstacle(IntEnum):
    """Why a request gets no nodes. ``obstacles.MESSAGES`` has the words for each."""

    # The scheduler finds these.
    LIMIT = auto()
    QUOTA = auto()  # it cannot be preempted, so it may not borrow
    NEXT_PASS = auto()
    CAPACITY = auto()
    # A closer look at the project and the nodes tells these apart.
    NO_QUOTA = auto()
    NO_GPUS = auto()
    TOO_FEW_NODES = auto()
    WRONG_LABELS = auto()
    SMALL_NODES = auto()
    SMALL_DOMAINS = auto()
    TOO_FEW_FREE = auto()
    RESERVED = auto()


@dataclass(frozen=True)
class JobPlacement:
    nodes: tuple[NodePlace, ...]


class WaitExplanation(NamedTuple):
    reason: Reason
    message: str
    claim: CapacityClaim | None = None
