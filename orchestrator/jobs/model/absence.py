"""Decides when the ranks of a missing group have certainly ended. PURE.

Invariant: silence does not prove that a group is dead. Proof is Ray's answer that the group does
not exist, or that its cluster has ended, once it has lasted longer than ranks can survive on their
own.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from workers.policy.membership.lost_nodes import RANKS_END_S


class AbsenceKind(StrEnum):
    """What Ray no longer has."""

    GROUP = "group"  # all its nodes are present
    NODE = "node"  # the node may only be disconnected, with its ranks still training
    RAY = "ray"  # Ray was restarted or is gone; ranks may outlive the old Ray cluster
    # Ray was restarted on the only machine; the ranks ended with the old one.
    LOCAL_RAY = "local_ray"


# Seconds after which no rank can still be alive.
OVER_AFTER_S = {
    AbsenceKind.GROUP: 3.0,
    AbsenceKind.LOCAL_RAY: 3.0,
    AbsenceKind.NODE: RANKS_END_S,
    # A coordinator may keep leading until its raylet ends, 60 s after Ray's control service has
    # gone.
    AbsenceKind.RAY: 75.0,
}


@dataclass(frozen=True)
class GroupAbsence:
    """What is missing of a group, and for how long.

    ``for_s``: how long this server has observed the absence without interruption.
    """

    missing: AbsenceKind
    for_s: float = 0.0

    @property
    def over_in_s(self) -> float:
        """Seconds until all ranks of the group have certainly ended; 0 if they have."""
        return max(0.0, OVER_AFTER_S[self.missing] - self.for_s)

    @property
    def out_of_reach(self) -> bool:
        """Whether ranks may still run on machines that KeepStep cannot reach."""
        return self.missing in (AbsenceKind.NODE, AbsenceKind.RAY)
