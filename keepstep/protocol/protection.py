"""How well a job is protected against failures. PURE."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.compat import StrEnum


class ProtectionLevel(StrEnum):
    """From where a job goes on after a failure, from worst to best."""

    NONE = "none"
    OWN_CHECKPOINTS = "own_checkpoints"
    SNAPSHOTS = "snapshots"


@dataclass(frozen=True)
class ProtectionReport:
    level: ProtectionLevel
    reason: str  # a sentence without its period
    remedy: str = ""  # the one change that would raise the level, in the imperative
