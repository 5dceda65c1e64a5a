"""Brings a job back to the nodes that keep its snapshots.

PURE. A node that rejoins has a new id, so we go by its name.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import replace

from keepstep.common.formatting.units import format_names
from keepstep.reasons import Reason
from orchestrator.core.model.claims import SnapshotSite
from orchestrator.core.model.entities import ClusterView, GroupPresence, Job, NodeState
from orchestrator.core.model.resources import node_requirements
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from orchestrator.core.model.workloads import PlacementRequest
from orchestrator.core.scheduling.outcomes import JobPlacement, WaitExplanation
from orchestrator.core.scheduling.pool import NodePool

REJOIN_S = 60.0  # for a job's nodes, after the loss or after the last node that came back
# Instead, while some are back but in a check; after a restart, all nodes of a cluster queue for
# theirs.
CHECKS_S = 300.0
NAMED = 4  # nodes in a message
CANNOT_START = (Reason.CANNOT_START, Reason.START_TIMEOUT, Reason.PROCESSES_STUCK)


class SnapshotAffinity:
    """Steers waiting jobs back to the nodes that keep their snapshots."""

    def __init__(self, world: ClusterView, now: float) -> None:
        self._world = world
        self._now = now
        self._kept = {job.id: job.turn.kept for job in world.jobs if job.turn.kept}
        self._keeping = {name for site in self._kept.values() for name in site.nodes}
        self._ready: dict[str, list[str]] = defaultdict(list)  # ids by name
        ready = [node for node in world.nodes or () if node.state is NodeState.READY]
        for node in ready:
            if not node.is_server:
                self._ready[node.name].append(node.id)
        self._ready_count = len(ready)
        self._keeping_ids = frozenset(
            node_id for name in self._keeping for node_id in self._ready[name]
        )

    def await_nodes(self, queue: Iterable[Job]) -> dict[str, WaitExplanation]:
        """Return the answers for the jobs that would lose steps if they started now."""
        answers = {}
        for job in (job for job in queue if job.id in self._kept):
            site = self._kept[job.id]
            away = [
                name
                for name, count in Counter(site.nodes).items()
                if len(set(self._ready[name]) - self._world.in_check) < count
            ]
            limit_s = CHECKS_S if self._is_in_check(site) else self._choose_wait(job, site)
            if away and self._is_awaited(site, limit_s):
                text = (
                    f"waiting up to {limit_s:.0f} s for these nodes, "
                    f"because they have its newest snapshots: {format_names(away, NAMED)}"
                )
                answers[job.id] = WaitExplanation(Reason.WAITING_FOR_NODES, text)
        return answers

    def hold_capacity(self, pool: NodePool, asking: Collection[str]) -> None:
        """Keep the capacity on rejoined nodes for jobs that are not ``asking`` for it yet.

        Otherwise the queue would take it.
        """
        for job in (
            job
            for job in self._world.jobs
            if job.desired is DesiredJobState.RUN and job.id not in asking
        ):
            site = job.turn.site
            attempt = self._world.attempts.get(job.id)
            if site is None or attempt is None:
                continue
            view = self._world.groups.get((job.id, job.attempt))
            is_missing = (
                attempt.state is AttemptState.ACTIVE
                and view is not None
                and view.presence is GroupPresence.ABSENT
            )
            if job.state is JobState.PENDING and self._is_awaited(
                site, CHECKS_S if self._is_in_check(site) else REJOIN_S
            ):
                pool.claim(node_requirements(job.spec.resources), self._find_ids(site.nodes))
            elif is_missing or attempt.state is AttemptState.REMOVING:
                pool.claim(
                    node_requirements(job.spec.resources),
                    self._find_ids(site.nodes) - {place.node_id for place in attempt.nodes},
                )

    def prefer_snapshot_nodes(self, requests: Iterable[PlacementRequest]) -> list[PlacementRequest]:
        """Make each waiting job choose the nodes with its snapshots first, and those with the
        snapshots of others last.
        """
        return list(map(self._steer, requests) if self._kept else requests)

    def _steer(self, request: PlacementRequest) -> PlacementRequest:
        site = self._kept.get(request.id)
        if site is None:
            return (
                replace(request, avoided=request.avoided | self._keeping_ids)
                if self._keeping
                else request
            )
        unfit = (
            request.avoided
            if self._world.attempts[request.id].reason in CANNOT_START
            else frozenset()
        )
        preferred = (
            frozenset(node_id for name in site.nodes for node_id in self._ready[name]) - unfit
        )
        return replace(
            request, preferred=preferred, avoided=(request.avoided | self._keeping_ids) - preferred
        )

    def arrange_nodes(self, job_id: str, placement: JobPlacement) -> JobPlacement:
        """Give each node the ranks whose snapshots it has.

        Say if the job gets less memory because of another one's.
        """
        own = self._kept[job_id].nodes if job_id in self._kept else ()
        by_name = defaultdict(list)
        for place in reversed(placement.nodes):
            by_name[place.name].append(place)
        fixed = {
            index: by_name[name].pop()
            for index, name in enumerate(own[: len(placement.nodes)])
            if by_name[name]
        }
        taken = set(fixed.values())
        others = (place for place in placement.nodes if place not in taken)
        nodes = tuple(
            replace(fixed.get(index) or next(others), index=index)
            for index in range(len(placement.nodes))
        )
        shared = sorted(self._keeping.intersection(place.name for place in nodes).difference(own))
        remark = (
            "; the snapshots of a waiting job take some of the shared memory of "
            f"{format_names(shared, NAMED)}"
        )
        return JobPlacement(nodes, remark if shared else "")

    def _choose_wait(self, job: Job, site: SnapshotSite) -> float:
        """A single lost node has probably died, so it gets no more seconds than its unsaved steps
        would take again.
        """
        attempt = self._world.attempts[job.id]
        if len(site.nodes) > 1 or (attempt.number, attempt.reason) != (
            site.attempt,
            Reason.NODE_LOST,
        ):
            return REJOIN_S
        repeat_s = job.pace.seconds_for(max(1, (job.best_step or 0) - (job.stored_step or 0)))
        return REJOIN_S if repeat_s is None else min(REJOIN_S, repeat_s)

    def _is_in_check(self, site: SnapshotSite) -> bool:
        return any(
            node_id in self._world.in_check for name in site.nodes for node_id in self._ready[name]
        )

    def _is_awaited(self, site: SnapshotSite, limit_s: float) -> bool:
        if site.waits_since is None:
            return False
        # Another server's clock may be ahead.
        return self._ready_count > site.ready_nodes or abs(self._now - site.waits_since) < limit_s

    def _find_ids(self, names: Iterable[str]) -> set[str]:
        return {
            node_id
            for name, count in Counter(names).items()
            for node_id in self._ready[name][:count]
        }
