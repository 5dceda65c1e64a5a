"""PURE: what a group remembers about its replicas.

``workers.policy.integrity.replicas`` has the rules.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class ReplicaRemedy(StrEnum):
    ROLL_BACK = "roll_back"
    SEPARATE = "separate"  # each rank saves its whole replica
    SKIP_STEP = "skip_step"  # only the last step differs


@dataclass(frozen=True)
class ReplicaDifference:
    generation: int
    step: int
    ranks: tuple[int, int]  # one with the most common replica, and one with another
    remedy: ReplicaRemedy
    outlier: int | None = None  # a rank whose node is suspected
    # Why the script is to blame; empty if it is not, or if replicas differ on purpose.
    why_script: str = ""
    evidence: str = ""  # empty until the arrays are named
    separate_from: int | None = None  # see ``ReplicaDigest``, for all ranks
    found_at: float = 0.0
    # It ended before its replicas were separate, and later snapshots carry its mixed state.
    stage_is_unsaved: bool = False


@dataclass(frozen=True)
class ReplicaState:
    difference: ReplicaDifference | None = None  # until a later generation has restored its state
    blames_script: bool = False
    # The last restart may have hidden a difference that began after this step.
    uncompared_after: int | None = None

    @property
    def stay_apart(self) -> bool:
        """Whether the replicas will differ after a restart too."""
        return self.blames_script or (
            self.difference is not None and self.difference.remedy is ReplicaRemedy.SEPARATE
        )

    def compares(self, step: int) -> bool:
        """Return whether a difference at ``step`` would be a new one."""
        found = self.difference
        return found is None or (
            found.remedy is ReplicaRemedy.SKIP_STEP and bool(found.evidence) and step > found.step
        )

    def bars(self, step: int) -> bool:
        """Return whether the snapshots of ``step`` may mix replicas.

        A difference may have begun long before it showed.
        """
        found = self.difference
        if found is None:
            return False
        if found.remedy is ReplicaRemedy.SKIP_STEP:
            return step == found.step
        return found.separate_from is None or step < found.separate_from
