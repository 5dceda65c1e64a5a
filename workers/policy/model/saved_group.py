"""PURE: the state that a coordinator saves with its agents, so that a successor can continue."""

from __future__ import annotations

from dataclasses import dataclass

from workers.contract.agent_messages import AgentStatus
from workers.policy.model.group import Group

StateStamp = tuple[int, int]  # (term, sequence) of a saved state; the highest is the newest


@dataclass(frozen=True)
class SavedGroup:
    """A Group saved with an agent for the next coordinator, without the reports of its ranks."""

    term: int
    sequence: int
    group: Group
    at: float = 0.0  # Unix time on the clock of the coordinator that saved it

    @property
    def stamp(self) -> StateStamp:
        return self.term, self.sequence


@dataclass(frozen=True)
class FollowResponse:
    """What a new coordinator learns from an agent.

    ``term``: the highest that it has followed; ``stamp``: the newest that it has seen.
    """

    status: AgentStatus
    term: int
    state: SavedGroup | None
    stamp: StateStamp
