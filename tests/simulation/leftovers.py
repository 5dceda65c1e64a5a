"""The shared memory that simulated groups leave on their nodes until the server removes it."""

from collections.abc import Collection

from tests.simulation.agents import SimAgent

Key = tuple[str, int]
SEARCH_INTERVAL_S = 600.0


class LeftoverMemory:
    def __init__(self) -> None:
        self.folders: list[SimAgent] = []  # as the agents were when they ended
        self._swept_at: dict[Key, float] = {}

    def leave(self, agents: Collection[SimAgent]) -> None:
        """A node that was replaced while it was cut off has its old snapshots too."""
        self.folders += [agent for agent in agents if agent.steps and (not agent.released or agent.lost_at is not None)]

    def sweep(self, key: Key, away: Collection[str], now: float) -> None:
        self._swept_at[key] = now
        self.folders = [old for old in self.folders if _key(old) != key or old.node_id in away]

    def search(self, now: float) -> set[Key]:
        return {key for key in map(_key, self.folders) if now - self._swept_at.get(key, 0.0) > SEARCH_INTERVAL_S}


def _key(agent: SimAgent) -> Key:
    return agent.spec.job_id, agent.spec.attempt
