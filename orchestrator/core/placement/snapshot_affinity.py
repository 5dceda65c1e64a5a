"""Brings a job back to the nodes that keep its snapshots.

PURE. A node that rejoins has a new id, so we go by its name.

A job's site names the nodes on which it last trained with snapshots. After a lost attempt, the site
is kept: those nodes hold on to the snapshots, and the job waits a short time for them to rejoin.
``pool.claim`` keeps capacity on some nodes from all other jobs.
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

# A job waits this long for its nodes, after the loss or after the last node that came back.
REJOIN_S = 60.0
# It waits this long instead while some are back but in a health check. After a restart, all nodes
# of a cluster queue for their checks.
CHECKS_S = 300.0
NAMED = 4  # nodes in a message
CANNOT_START = (Reason.CANNOT_START, Reason.START_TIMEOUT, Reason.PROCESSES_STUCK)


class SnapshotAffinity:
    """Steers waiting jobs back to the nodes that keep their snapshots.

    ``_kept_sites`` has by job id where the snapshots of a lost attempt are. ``_keeping_names`` and
    ``_keeping_ids`` are all nodes that keep some.
    """

    def __init__(self, cluster: ClusterView, now: float) -> None:
        self._cluster = cluster
        self._now = now
        self._kept_sites = {
            job.id: job.turn.kept_site for job in cluster.jobs if job.turn.kept_site
        }
        self._keeping_names = {name for site in self._kept_sites.values() for name in site.nodes}
        self._ready_ids_by_name: dict[str, list[str]] = defaultdict(list)
        ready = [node for node in cluster.nodes or () if node.state is NodeState.READY]
        for node in ready:
            if not node.is_server:
                self._ready_ids_by_name[node.name].append(node.id)
        self._ready_count = len(ready)
        self._keeping_ids = frozenset(
            node_id for name in self._keeping_names for node_id in self._ready_ids_by_name[name]
        )

    def await_nodes(self, queue: Iterable[Job]) -> dict[str, WaitExplanation]:
        """Find the queued jobs that should wait for the nodes with their snapshots to rejoin.

        They would lose steps if they started now. Return the explanation of each wait, by job id.
        """
        explanations = {}
        for job in queue:
            if job.id not in self._kept_sites:
                continue
            site = self._kept_sites[job.id]
            # A machine is missing until it has as many usable workers as the job had there.
            missing_names = [
                name
                for name, count in Counter(site.nodes).items()
                if len(set(self._ready_ids_by_name[name]) - self._cluster.nodes_in_check) < count
            ]
            # Wait longer for a node that is back but in its health check. After a restart, all
            # nodes of a cluster queue for their checks.
            limit_s = CHECKS_S if self._is_in_check(site) else self._choose_wait_s(job, site)
            if missing_names and self._is_awaited(site, limit_s):
                text = (
                    f"waiting up to {limit_s:.0f} s for these nodes, "
                    f"because they have its newest snapshots: {format_names(missing_names, NAMED)}"
                )
                explanations[job.id] = WaitExplanation(Reason.WAITING_FOR_NODES, text)
        return explanations

    def hold_capacity(self, pool: NodePool, asking: Collection[str]) -> None:
        """Reserve rejoined nodes for the jobs whose snapshots they keep.

        Otherwise other jobs in the queue would take them. ``asking``: ids of the jobs that the
        scheduler tries to place in this pass, which need no reservation. A job does not ask yet
        while it waits for the rest of its nodes, or while its lost attempt is not removed.
        """
        for job in self._cluster.jobs:
            if job.desired is not DesiredJobState.RUN or job.id in asking:
                continue
            site = job.turn.site
            attempt = self._cluster.attempts.get(job.id)
            if site is None or attempt is None:
                continue
            # The job may be waiting for the rest of its nodes. Hold those that are back.
            if job.state is JobState.PENDING:
                limit_s = CHECKS_S if self._is_in_check(site) else REJOIN_S
                if self._is_awaited(site, limit_s):
                    pool.claim(
                        node_requirements(job.spec.resources), self._find_ready_ids(site.nodes)
                    )
                    continue
            # Otherwise, the attempt's processes (its group) may be gone or being removed.
            view = self._cluster.groups.get((job.id, job.attempt))
            has_lost_group = (
                attempt.state is AttemptState.ACTIVE
                and view is not None
                and view.presence is GroupPresence.ABSENT
            )
            if has_lost_group or attempt.state is AttemptState.REMOVING:
                # The attempt still holds its old nodes, but a node that has rejoined has a new id.
                old_ids = {place.node_id for place in attempt.nodes}
                rejoined_ids = self._find_ready_ids(site.nodes) - old_ids
                pool.claim(node_requirements(job.spec.resources), rejoined_ids)

    def prefer_snapshot_nodes(self, requests: Iterable[PlacementRequest]) -> list[PlacementRequest]:
        """Make each job prefer the nodes with its snapshots, and avoid those of other jobs."""
        return list(map(self._steer_request, requests) if self._kept_sites else requests)

    def _steer_request(self, request: PlacementRequest) -> PlacementRequest:
        """Make a request prefer the nodes with its snapshots, and avoid those with other jobs'."""
        site = self._kept_sites.get(request.id)
        if site is None:
            if not self._keeping_names:
                return request
            return replace(request, avoided_nodes=request.avoided_nodes | self._keeping_ids)
        preferred = frozenset(
            node_id for name in site.nodes for node_id in self._ready_ids_by_name[name]
        )
        # If the last attempt could not even start, ``avoided`` has the nodes that may be at fault.
        # Their snapshots are of no use then.
        if self._cluster.attempts[request.id].reason in CANNOT_START:
            preferred -= request.avoided_nodes
        avoided = (request.avoided_nodes | self._keeping_ids) - preferred
        return replace(request, preferred_nodes=preferred, avoided_nodes=avoided)

    def arrange_nodes(self, job_id: str, placement: JobPlacement) -> JobPlacement:
        """Reorder a job's new nodes, so that each gets the ranks whose snapshots it has.

        Add a remark if the snapshots of another job take shared memory on some of them.
        """
        former_names = self._kept_sites[job_id].nodes if job_id in self._kept_sites else ()
        places_by_name = defaultdict(list)
        for place in reversed(placement.nodes):  # so that ``pop`` returns them in their order
            places_by_name[place.name].append(place)
        # A node that the job had before gets its old index. The others fill the gaps.
        returned_by_index = {}
        for index, name in enumerate(former_names[: len(placement.nodes)]):
            if places_by_name[name]:
                returned_by_index[index] = places_by_name[name].pop()
        returned = set(returned_by_index.values())
        new_places = (place for place in placement.nodes if place not in returned)
        nodes = tuple(
            replace(returned_by_index.get(index) or next(new_places), index=index)
            for index in range(len(placement.nodes))
        )
        new_names = {place.name for place in nodes}.difference(former_names)
        shared_names = sorted(new_names & self._keeping_names)
        remark = (
            "; the snapshots of a waiting job take some of the shared memory of "
            f"{format_names(shared_names, NAMED)}"
        )
        return JobPlacement(nodes, remark if shared_names else "")

    def _choose_wait_s(self, job: Job, site: SnapshotSite) -> float:
        """Return how long a job waits for the nodes with its snapshots to rejoin.

        If its only node was lost, that node has probably died. The job then waits no longer than it
        would take to repeat its unsaved steps.
        """
        attempt = self._cluster.attempts[job.id]
        has_lost_node = attempt.number == site.attempt and attempt.reason == Reason.NODE_LOST
        if len(site.nodes) > 1 or not has_lost_node:
            return REJOIN_S
        unsaved_steps = (job.best_step or 0) - (job.stored_step or 0)
        repeat_s = job.pace.seconds_for(max(1, unsaved_steps))
        return REJOIN_S if repeat_s is None else min(REJOIN_S, repeat_s)

    def _is_in_check(self, site: SnapshotSite) -> bool:
        """Return whether one of the site's nodes is back, but still in its health check."""
        return any(
            node_id in self._cluster.nodes_in_check
            for name in site.nodes
            for node_id in self._ready_ids_by_name[name]
        )

    def _is_awaited(self, site: SnapshotSite, limit_s: float) -> bool:
        """Return whether the job should still wait for the nodes of its site."""
        if site.waits_since is None:
            return False
        # ``ready_nodes`` is the most that the cluster has had during this wait. If it has more now,
        # nodes are still coming back.
        is_cluster_returning = self._ready_count > site.ready_nodes
        waited_s = abs(self._now - site.waits_since)  # another server's clock may be ahead
        return is_cluster_returning or waited_s < limit_s

    def _find_ready_ids(self, names: Iterable[str]) -> set[str]:
        """Return the ids of ready nodes with these names. A name given twice means two workers."""
        return {
            node_id
            for name, count in Counter(names).items()
            for node_id in self._ready_ids_by_name[name][:count]
        }
