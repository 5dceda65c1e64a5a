"""PURE: what a group remembers about its replicas.

``workers.policy.integrity.replicas`` has the rules.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class ReplicaRemedy(StrEnum):
    """What a group does about replicas that differ."""

    ROLL_BACK = "roll_back"
    SEPARATE = "separate"  # each rank saves its whole replica
    SKIP_STEP = "skip_step"  # only the last step differs


@dataclass(frozen=True)
class ReplicaDifference:
    """A step at which the replicas of two ranks differed."""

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
    # The stage ended before its replicas were separate, and later snapshots carry its mixed state.
    stage_is_unsaved: bool = False


@dataclass(frozen=True)
class ReplicaState:
    """What the comparisons of a group's replicas have shown."""

    difference: ReplicaDifference | None = None  # until a later generation has restored its state
    blames_script: bool = False
    # The last restart may have hidden a difference that began after this step.
    uncompared_after: int | None = None

    @property
    def will_keep_differing(self) -> bool:
        """Whether the replicas will differ after a restart too."""
        if self.blames_script:
            return True
        return self.difference is not None and self.difference.remedy is ReplicaRemedy.SEPARATE

    def should_compare(self, step: int) -> bool:
        """Return whether to compare the ranks' replicas of the model at ``step``.

        While a difference is known, comparing would only find it again. The exception is a
        difference in a single step, which the group skips. Once that has been reported, later steps
        are compared again.
        """
        difference = self.difference
        if difference is None:
            return True
        is_skipped = difference.remedy is ReplicaRemedy.SKIP_STEP
        # ``evidence`` is the text of the report. It is empty until the differing arrays are named.
        return is_skipped and bool(difference.evidence) and step > difference.step

    def forbids_step(self, step: int) -> bool:
        """Return whether the snapshots of ``step`` must not be used, as they may mix replicas.

        Ranks normally each save a piece of the shared state, so a snapshot of differing replicas is
        a mixture. A difference may have begun long before it showed. Unless it is limited to one
        step, it bars all steps before ``separate_from``, from which each rank saves its whole
        replica.
        """
        difference = self.difference
        if difference is None:
            return False
        if difference.remedy is ReplicaRemedy.SKIP_STEP:
            return step == difference.step
        return difference.separate_from is None or step < difference.separate_from
