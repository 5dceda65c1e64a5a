"""PURE: what a group remembers about replicas that differ.

``workers.policy.integrity.replicas`` has the rules.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class ReplicaDifference:
    """A step at which the replicas of two ranks differed."""

    generation: int
    step: int
    ranks: tuple[int, int]  # one with the most common replica, and one with another
    outlier: int | None = None  # a rank whose node is suspected
    is_edit: bool = False  # the script changed weights after this step, so only this one differs
    evidence: str = ""  # empty until the arrays are named

    def forbids_step(self, step: int) -> bool:
        """Return whether the snapshots of ``step`` must not be used, as they may mix replicas.

        Each rank saves a piece of the shared state, and a difference may have begun long before it
        showed.
        """
        return step == self.step or not self.is_edit
