"""Backfill: keeps capacity for a waiting job, so smaller jobs cannot starve it.

PURE. A job reserves only the nodes that it will use, and there only what it needs. Others may use
that capacity if they will make way for it, or end before it can start (Lifka, EASY, 1995).

``capped`` is a job's request for nodes, cut down to the GPUs that its quota allows. It can start
with as few as ``min_nodes`` nodes.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import cached_property, reduce

import numpy as np

from orchestrator.core.model.workloads import RunningJob
from orchestrator.core.scheduling.pool import CapacityTable, NodePool
from orchestrator.core.scheduling.victims import CappedRequest


class BackfillReservation:
    """Keeps capacity for a waiting job, so that smaller jobs cannot starve it.

    ``outlook``: the capacity that ``capped`` could get by preempting. ``ending``: the running jobs
    that it cannot preempt, with a known end.
    """

    def __init__(
        self, capped: CappedRequest, pool: NodePool, outlook: NodePool, ending: Iterable[RunningJob]
    ) -> None:
        self.capped = capped
        self._pool = pool.snapshot()
        self._outlook = outlook
        self._ending = sorted(ending, key=lambda running_job: running_job.ends_at)

    def admits(self, other: CappedRequest, now: float) -> bool:
        """Return whether ``other``, which is later in the queue, may use the reserved capacity."""
        same_project = other.request.project == self.capped.request.project
        # The waiting job can preempt it later, unless another project's quota protects it.
        makes_way = (
            other.request.preemptible
            and not other.request.only_spares
            and (not other.in_quota or same_project)
        )
        if makes_way:
            return True
        # Otherwise it must certainly have ended by the reserved start, which must be known.
        return now + other.request.longest_run_s <= self.start_at < math.inf

    @cached_property
    def _ends_needed(self) -> int:
        """How many of the running jobs in ``_ending`` must end before the waiting job fits.

        They are sorted by their end. If even all of them are not enough, it is their number plus 1.
        """
        requirements = self.capped.requirements
        request = self.capped.request

        def fits(ended: int) -> bool:
            pool = self._pool_after_ends(ended)
            free_nodes = pool.nodes_with_capacity(requirements, request.barred_nodes)
            return (
                pool.count_in_largest_domain(free_nodes, requirements.selector) >= request.min_nodes
            )

        # Binary search for the lowest count with which the job fits.
        return bisect_left(range(len(self._ending) + 1), True, key=fits)

    def _pool_after_ends(self, ended: int) -> NodePool:
        """Return the pool as it will be when the first ``ended`` jobs of ``_ending`` have ended."""
        # This is a copy of the pool, in which the jobs that are already leaving have left.
        pool = self._outlook.outlook()
        pool.give_back(
            (running_job.requirements, node)
            for running_job in self._ending[:ended]
            for node in running_job.nodes
        )
        return pool

    @property
    def start_at(self) -> float:
        """When the job can start, in Unix seconds; infinite if that is unknown."""
        if not 0 < self._ends_needed <= len(self._ending):
            return math.inf
        last_awaited = self._ending[self._ends_needed - 1]
        return last_awaited.ends_at

    @cached_property
    def _pool_at_start(self) -> NodePool:
        """The pool as it will be at ``start_at``. If that is unknown, no job counts as ended."""
        return self._pool_after_ends(self._ends_needed if self.start_at < math.inf else 0)

    @cached_property
    def nodes(self) -> list[str]:
        """The ids of the reserved nodes: those that will be closest to fitting at its start."""
        return self._pool_at_start.find_closest_to_fitting(
            self.capped.requirements,
            self.capped.request.min_nodes,
            self.capped.request.barred_nodes,
        )

    @cached_property
    def kept_capacity(self) -> CapacityTable:
        """The free capacity that others must leave."""
        return self._pool_at_start.capacity_to_keep(
            self._pool, self.capped.requirements, self.nodes
        )


def find_barred_nodes(
    capped: CappedRequest, reservations: Sequence[BackfillReservation], now: float
) -> frozenset[str]:
    """Return the nodes on which ``capped`` must not claim capacity."""
    return capped.request.barred_nodes.union(
        *(reservation.nodes for reservation in reservations if not reservation.admits(capped, now))
    )


def reserved_capacity(
    capped: CappedRequest, reservations: Sequence[BackfillReservation], now: float
) -> CapacityTable | None:
    """Return the free capacity that ``capped`` must leave for waiting jobs, if any.

    We take the maximum of the reservations and not their sum, because their jobs can use the same
    nodes in turn.
    """
    tables = [
        reservation.kept_capacity
        for reservation in reservations
        if not reservation.admits(capped, now)
    ]
    return reduce(np.maximum, tables) if tables else None
