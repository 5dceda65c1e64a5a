"""The shared memory that simulated groups leave on their nodes, and the check of what the next attempt makes of it."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from keepstep.protocol.report import Source
from tests.simulation.agents import SimAgent
from workers.contract.agent_messages import RestoreOrder

Key = tuple[str, int]
SEARCH_INTERVAL_S = 600.0


class KeptMemory:
    def __init__(self) -> None:
        self.folders: list[SimAgent] = []  # as the agents were when they ended
        self._swept_at: dict[Key, float] = {}

    def leave(self, agents: Collection[SimAgent]) -> None:
        """A node that was replaced while it was cut off has its old snapshots too."""
        self.folders += [agent for agent in agents if agent.lineage and (not agent.released or agent.lost_at is not None)]

    def sweep(self, key: Key, keep_snapshots: bool, away: Collection[str], now: float) -> None:
        self._swept_at[key] = now
        self.folders = [old for old in self.folders if keep_snapshots or _key(old) != key or old.node_id in away]

    def search(self, now: float) -> set[Key]:
        return {key for key in map(_key, self.folders) if now - self._swept_at.get(key, 0.0) > SEARCH_INTERVAL_S}

    def hand_over(self, agent: SimAgent) -> None:
        here = [old for old in self.folders if (old.spec.job_id, old.node_id) == (agent.spec.job_id, agent.node_id)]
        if agent.spec.inherits and (earlier := [old for old in here if _key(old) < _key(agent)]):
            newest = max(earlier, key=lambda old: old.lineage.generation if old.lineage else (0, 0))
            self.folders = [old for old in self.folders if old is not newest]
            agent.inherit(newest)


def _key(agent: SimAgent) -> Key:
    return agent.spec.job_id, agent.spec.attempt


def is_one_history(lineup: Sequence[SimAgent], restore: RestoreOrder) -> bool:
    """Whether one generation has computed all snapshots of the step to restore."""
    step = restore.step
    holding = (agent for agent in lineup if step in agent.steps or any(copy.step == step for copy in agent.copies))
    return restore.source not in (Source.MEMORY, Source.PEER) or len({agent.authors.get(step) for agent in holding} - {None}) <= 1
