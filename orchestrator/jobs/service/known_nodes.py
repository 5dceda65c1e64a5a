"""Tells a submitter at once if no node can run the job.

Reads the saved nodes, so a submit never waits for Ray.
"""

from __future__ import annotations

from orchestrator.clock import WallClock
from orchestrator.jobs.spec.sections import Resources
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import Node
from orchestrator.scheduling.model.outcomes import WaitExplanation
from orchestrator.scheduling.model.resources import node_requirements
from orchestrator.scheduling.rules.node_capacity import idle_pool
from orchestrator.scheduling.rules.obstacles import explain_unschedulable
from orchestrator.scheduling.rules.pool import NodePool

CACHE_S = 5.0  # so that a burst of submits reads the nodes once


class KnownNodes:
    """Finds out from the saved nodes whether a job could ever run."""

    def __init__(self, store: SqlStore, clock: WallClock) -> None:
        self._store = store
        self._clock = clock
        # When the nodes were last read, and those nodes as if no job ran on them.
        self._cached_pool: tuple[float, NodePool] = 0.0, NodePool(())

    def all(self) -> list[Node]:
        """Return the saved nodes, including those that have left."""
        return [
            worker for record in self._store.nodes.records().values() for worker in record.workers
        ]

    def labels(self, resources: Resources) -> set[tuple[tuple[str, str], ...]]:
        """Return the distinct sets of labels of the nodes that could run a job if they were idle.

        Each node is judged alone, as for a job with 1 node. A set is a sorted tuple of pairs.
        """
        pool = idle_pool(self.all())
        return {
            tuple(sorted(pool.node(node).labels.items()))
            for node in pool.ids(pool.large_enough_nodes(node_requirements(resources)))
        }

    def explain_never_fits(self, resources: Resources) -> WaitExplanation | None:
        """Return why the nodes could never run a job, even if they were idle.

        Return None if they could, or if the server has not seen any yet. Raises Unavailable.
        """
        read_at, pool = self._cached_pool
        now = self._clock.now()
        # Trust the cache only if the job fits, because a suitable node may have just joined.
        # The age is an absolute value, because a wall clock can jump backward.
        if abs(now - read_at) < CACHE_S and explain_unschedulable(resources, pool) is None:
            return None
        nodes = self.all()
        pool = idle_pool(nodes)
        self._cached_pool = now, pool
        return explain_unschedulable(resources, pool) if nodes else None
