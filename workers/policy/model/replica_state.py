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
    evidence: str = ""  # empty until the arrays are named
