"""What the scheduler answers a waiting job. PURE values."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from keepstep.reasons import Reason
from orchestrator.core.model.claims import Claim
from workers.contract.messages import NodePlace


@dataclass(frozen=True)
class Placement:
    nodes: tuple[NodePlace, ...]
    remark: str = ""  # ends the job's message


class Waiting(NamedTuple):
    reason: Reason
    message: str
    estimated_start_at: float | None = None  # Unix seconds
    claim: Claim | None = None
