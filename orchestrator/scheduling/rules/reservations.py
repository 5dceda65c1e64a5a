"""Keeps capacity for the first waiting job, so that smaller jobs cannot starve it. PURE."""

from __future__ import annotations

from collections.abc import Iterable

from orchestrator.scheduling.rules.pool import NodePool
from orchestrator.scheduling.rules.quota_shares import CappedRequest
from orchestrator.scheduling.rules.victims import PreemptionCandidate


class Reservation:
    """The nodes that a waiting job will use, and the free capacity that others must leave there.

    ``candidates``: what the job could preempt. The nodes are those that would then lack least.
    """

    def __init__(
        self, waiting: CappedRequest, pool: NodePool, candidates: Iterable[PreemptionCandidate]
    ) -> None:
        self._waiting = waiting
        later = pool.outlook()
        for candidate in candidates:
            later.give_back(candidate.job.requirements, [candidate.node])
        request = waiting.request
        self.nodes = later.find_closest_to_fitting(
            waiting.requirements, request.min_nodes, request.barred_nodes
        )
        self.capacity = pool.capacity_to_keep(later, waiting.requirements, self.nodes)

    def admits(self, other: CappedRequest) -> bool:
        """Return whether ``other`` may use the capacity, because the waiting job can preempt it."""
        is_same_project = other.request.project == self._waiting.request.project
        is_weaker = is_same_project or (self._waiting.in_quota and not other.in_quota)
        return is_weaker and other.request.preemptible and not other.request.only_spares
