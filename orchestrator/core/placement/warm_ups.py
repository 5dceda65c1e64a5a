"""Chooses the free nodes that get ready to take over running jobs. PURE.

A node keeps its workloads until their jobs end or the node is taken. So jobs that compete for a
node never evict each other.

A warm-up builds a running job's runtime and imports its libraries once on a free node, so that the
node can replace a lost one sooner. A workload stands for all jobs that need the same warm-up, and a
site is one workload on one node. A mask has one bool for each node of the ``pool``.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import NamedTuple

from keepstep.frameworks.registry import FRAMEWORKS
from orchestrator.core.model.entities import ClusterView, Job, Node, NodeState, Wish, is_training
from orchestrator.core.model.resources import NodeRequirements, node_requirements
from orchestrator.core.model.states import AttemptState, DesiredJobState
from orchestrator.core.placement.node_capacity import list_node_capacities
from orchestrator.core.placement.requests import node_report
from orchestrator.core.scheduling.pool import NodePool

AFTER_S = 20.0  # from a job's first step; shorter jobs pay nothing
NODES_PER_WORKLOAD = 2
WORKLOADS_PER_NODE = 2
MOST_RUNNING = 16  # in the cluster; each takes a thread of the driver
MOST_PER_PROJECT = 4  # so that one whose builds hang holds up no other
RETRY_S = 60.0  # doubles with each setback in a row
# The least pause after a failure, in times its duration, because warm-ups are not billed.
PAUSE_FACTOR = 10
REFRESH_S = 1800.0  # because the node's caches may have dropped the job's files


class WarmUpKey(NamedTuple):
    """Equal for jobs that warm a node in the same way."""

    project: str
    traits: Hashable


class WarmUpSite(NamedTuple):
    node_id: str
    workload: WarmUpKey


@dataclass(frozen=True)
class WarmUpState:
    """The state of one workload's warm-up on one node.

    ``due_at``: when to repeat it, in Unix seconds. ``setbacks``: failures in a row.
    """

    due_at: float = math.inf
    is_warm: bool = False
    setbacks: int = 0
    started_at: float = 0.0

    @property
    def is_running(self) -> bool:
        return self.due_at == math.inf

    def start(self, now: float) -> WarmUpState:
        """Return the state after a start. Refreshing a warm node ends the series of setbacks."""
        return replace(
            self, due_at=math.inf, setbacks=0 if self.is_warm else self.setbacks, started_at=now
        )

    def succeed(self, now: float) -> WarmUpState:
        return replace(self, due_at=now + REFRESH_S, is_warm=True)

    def fail(self, now: float) -> WarmUpState:
        """Return the state after a failure: cold, and due again after a growing pause."""
        backoff_s = min(RETRY_S * 2 ** min(self.setbacks, 10), REFRESH_S)
        wasted_s = now - self.started_at if self.is_running else 0.0
        # No project pays for the time of a warm-up. To limit the share of a node's time that
        # failing ones can waste, the pause also grows with how long this one ran.
        pause_s = max(backoff_s, PAUSE_FACTOR * wasted_s)
        return WarmUpState(due_at=now + pause_s, is_warm=False, setbacks=self.setbacks + 1)

    def interrupt(self, now: float) -> WarmUpState:
        """Reset the start time, so that the time so far does not lengthen the retry pause."""
        return replace(self, started_at=now)


@dataclass(frozen=True)
class WarmRequest:
    """The jobs of a workload that accept the same nodes. ``job_id``: the first of them."""

    workload: WarmUpKey
    requirements: NodeRequirements
    barred: frozenset[str] = frozenset()
    job_id: str = field(default="", compare=False)


def warm_up_key(job: Job) -> WarmUpKey:
    """Return the key under which jobs share a warm-up.

    The members of a sweep count as one workload, because parameters rarely change imports.
    """
    spec = job.spec
    program = job.member_of or (spec.command, tuple(spec.env.items()), tuple(spec.secrets))
    return WarmUpKey(
        job.project,
        (
            spec.framework,
            repr(spec.runtime),
            spec.bundle,
            program,
            node_requirements(spec.resources).amounts,
        ),
    )


def find_jobs(cluster: ClusterView, now: float) -> list[Job]:
    """Return the jobs that gain from warm nodes, the most important first.

    That includes those that wait for a relaunch. A job gains if it has a framework to import, or a
    runtime to build.
    """
    # Skip the jobs that have only just begun to train, so that short jobs cause no warm-up.
    started = (
        job
        for job in cluster.jobs
        if job.started_at is not None and now - job.started_at >= AFTER_S
    )
    active = (
        job
        for job in started
        if job.desired is DesiredJobState.RUN and not job.state.final and _needs_nodes(job, cluster)
    )
    gaining = (
        job
        for job in active
        if FRAMEWORKS[job.spec.framework].preload or job.spec.runtime is not None
    )
    return sorted(gaining, key=lambda job: (-job.spec.priority, job.created_at))


def _needs_nodes(job: Job, cluster: ClusterView) -> bool:
    """Return whether the job holds nodes, or waits for new ones after a failure."""
    attempt = cluster.attempts.get(job.id)
    return attempt is not None and (
        attempt.state is not AttemptState.ENDED or bool(job.open_incidents)
    )


def find_free_nodes(cluster: ClusterView) -> dict[str, Node]:
    """Return by id the healthy nodes on which nothing trains, so that an import disturbs no job."""
    held_ids = {
        place.node_id
        for attempt in cluster.attempts.values()
        if attempt.state is not AttemptState.ENDED
        for place in attempt.nodes
    }
    healthy = (
        node
        for node in cluster.nodes or ()
        if node.state is NodeState.READY and node.wish is Wish.SCHEDULABLE
    )
    return {
        node.id: node
        for node in healthy
        if node.id not in held_ids and 0 < node.cpus <= node.free_cpus
    }


def list_requests(jobs: Sequence[Job], cluster: ClusterView) -> list[WarmRequest]:
    """Return what the training ones of these jobs would ask for after a lost node."""
    labels = {node.id: node.labels for node in cluster.nodes or ()}
    requests = []
    for job in filter(is_training, jobs):
        attempt = cluster.attempts[job.id]
        requirements = node_requirements(job.spec.resources)
        if requirements.selector.same:
            # A replacement must agree with the job's nodes in these labels.
            held = [labels[place.node_id] for place in attempt.nodes if place.node_id in labels]
            requirements = requirements.with_selector(requirements.selector.agreeing_with(held))
        report = node_report(job, attempt, cluster)
        # Skip the nodes that the job avoids, that are barred for its project, or that it cannot
        # use.
        barred = frozenset(job.turn.node_history.avoided).union(
            cluster.barred_nodes_by_project.get(job.project, ()), report.shunned if report else ()
        )
        requests.append(WarmRequest(warm_up_key(job), requirements, barred, job.id))
    return list(dict.fromkeys(requests))  # of equal requests, only the first stays


def choose_warm_ups(
    requests: Sequence[WarmRequest],
    nodes: Collection[Node],
    known: Mapping[WarmUpSite, WarmUpState],
    now: float,
) -> dict[WarmUpSite, str]:
    """Return the warm-ups to start on these free nodes, each with the id of its job.

    ``known``: the warm-ups that were started earlier.
    """
    running = sum(warm_up.is_running for warm_up in known.values())
    pool = NodePool(list_node_capacities(nodes, attempts=(), groups={}))
    proposals = _propose_warm_ups(requests, pool, known, now)
    return dict(islice(proposals, max(0, MOST_RUNNING - running)))


def _propose_warm_ups(
    requests: Sequence[WarmRequest],
    pool: NodePool,
    known: Mapping[WarmUpSite, WarmUpState],
    now: float,
) -> Iterator[tuple[WarmUpSite, str]]:
    """Yield warm-ups to start, each with the id of its job, and at most one per node.

    Every request gets its first node before any gets its second. Repeats of ``known`` warm-ups
    come last.
    """
    workloads_on = Counter(site.node_id for site in known)
    running_sites = [site for site, warm_up in known.items() if warm_up.is_running]
    busy_ids = {site.node_id for site in running_sites}
    running_by_project = Counter(site.workload.project for site in running_sites)
    full_ids = {node_id for node_id, count in workloads_on.items() if count >= WORKLOADS_PER_NODE}
    unused = ~pool.mask(workloads_on)
    available = ~pool.mask(busy_ids | full_ids)
    nodes_of: dict[WarmUpKey, list[str]] = {}
    for site in known:
        nodes_of.setdefault(site.workload, []).append(site.node_id)
    for wanted_count in range(1, NODES_PER_WORKLOAD + 1):
        for request in requests:
            if running_by_project[request.workload.project] >= MOST_PER_PROJECT:
                continue
            workload_nodes = nodes_of.setdefault(request.workload, [])
            fitting = pool.nodes_with_capacity(request.requirements, request.barred)
            has_workload = pool.mask(workload_nodes)
            candidates = fitting & available & ~has_workload
            # The request has enough suitable warm nodes for this round, or no node is left for it.
            if (fitting & has_workload).sum() >= wanted_count or not candidates.any():
                continue
            if (candidates & unused).any():  # prefer a node without any workload
                candidates &= unused
            column = int(candidates.argmax())  # the first candidate
            available[column] = False
            node_id = pool.nodes[column].id
            workload_nodes.append(node_id)
            busy_ids.add(node_id)
            running_by_project[request.workload.project] += 1
            yield WarmUpSite(node_id, request.workload), request.job_id
    # Retry or refresh the known warm-ups that are due, and that a job still wants. The requests are
    # reversed, so that the first job of each workload wins.
    first_job_of = {request.workload: request.job_id for request in reversed(requests)}
    for site, warm_up in known.items():
        is_due = warm_up.due_at <= now and site.workload in first_job_of
        is_node_free = site.node_id in pool and site.node_id not in busy_ids
        if is_due and is_node_free and running_by_project[site.workload.project] < MOST_PER_PROJECT:
            busy_ids.add(site.node_id)
            running_by_project[site.workload.project] += 1
            yield site, first_job_of[site.workload]
