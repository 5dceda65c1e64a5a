"""What the scheduler answers a waiting job. PURE values."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from keepstep.protocol.reasons import Reason
from orchestrator.core.model.claims import CapacityClaim
from workers.contract.messages import NodePlace


@dataclass(frozen=True)
class JobPlacement:
    nodes: tuple[NodePlace, ...]


class WaitExplanation(NamedTuple):
    reason: Reason
    message: str
    claim: CapacityClaim | None = None
