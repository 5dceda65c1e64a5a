"""Keeps capacity for a job that must wait for others to end, so that smaller jobs cannot starve it
(backfill).

PURE. A job reserves only the nodes that it will use, and there only what it needs. Others may use
that capacity if they will make way for it, or end before it can start (Lifka, EASY, 1995).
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

    ``outlook``: the capacity that ``bid`` could get by preempting. ``ending``: the holders that it
    cannot preempt, with a known end.
    """

    def __init__(
        self, bid: CappedRequest, pool: NodePool, outlook: NodePool, ending: Iterable[RunningJob]
    ) -> None:
        self.bid = bid
        self._pool = pool.snapshot()
        self._outlook = outlook
        self._ending = sorted(ending, key=lambda holder: holder.ends_at)

    def admits(self, other: CappedRequest, now: float) -> bool:
        """Return whether a job that is behind may start in the reserved capacity."""
        same_project = other.request.project == self.bid.request.project
        makes_way = (
            other.request.preemptible
            and not other.request.only_spares
            and (not other.in_quota or same_project)
        )
        return makes_way or now + other.request.longest_run_s <= self.start_at < math.inf

    @cached_property
    def _ends_needed(self) -> int:
        """How many of ``_ending`` must end; one more than there are if all are not enough."""
        need = self.bid.need
        request = self.bid.request

        def fits(ended: int) -> bool:
            pool = self._after(ended)
            return (
                pool.most(pool.nodes_with_capacity(need, request.barred), need.selector)
                >= request.fewest
            )

        return bisect_left(range(len(self._ending) + 1), True, key=fits)

    def _after(self, ended: int) -> NodePool:
        pool = self._outlook.outlook()
        pool.give_back(
            (holder.need, node) for holder in self._ending[:ended] for node in holder.nodes
        )
        return pool

    @property
    def start_at(self) -> float:
        """When the job can start, in Unix seconds; infinite if that is unknown."""
        return (
            self._ending[self._ends_needed - 1].ends_at
            if 0 < self._ends_needed <= len(self._ending)
            else math.inf
        )

    @cached_property
    def _then(self) -> NodePool:
        return self._after(self._ends_needed if self.start_at < math.inf else 0)

    @cached_property
    def nodes(self) -> list[str]:
        return self._then.nearest(self.bid.need, self.bid.request.fewest, self.bid.request.barred)

    @cached_property
    def kept(self) -> CapacityTable:
        """The free capacity that others must leave."""
        return self._then.needed_of(self._pool, self.bid.need, self.nodes)


def find_barred_nodes(
    bid: CappedRequest, reservations: Sequence[BackfillReservation], now: float
) -> frozenset[str]:
    """Return the nodes on which ``bid`` must not claim capacity."""
    return bid.request.barred.union(
        *(reservation.nodes for reservation in reservations if not reservation.admits(bid, now))
    )


def reserved_capacity(
    bid: CappedRequest, reservations: Sequence[BackfillReservation], now: float
) -> CapacityTable | None:
    """Return the free capacity that ``bid`` must leave.

    Reservations overlap, because their jobs can use the same nodes in turn.
    """
    tables = [reservation.kept for reservation in reservations if not reservation.admits(bid, now)]
    return reduce(np.maximum, tables) if tables else None
