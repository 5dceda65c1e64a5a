"""PURE: the state that a coordinator saves, so that a successor can continue."""

from __future__ import annotations

from dataclasses import dataclass

from workers.policy.model.group import Group


@dataclass(frozen=True)
class SavedGroup:
    """A Group without the reports of its ranks, which a successor gets from the agents."""

    term: int  # of the coordinator that saved it
    group: Group
    at: float  # Unix time on that coordinator's clock
