"""Which GPUs of each project are within its quota, and which are borrowed. PURE.

Invariants
- Usage is computed from the jobs that hold nodes. There are no counters.
- A project's quota covers first its jobs that cannot be preempted, then the others in the project's
  order. A job that it does not cover completely is a borrower.
- Jobs that cannot be preempted stay within the quota. In a project without one, they stay within
  the GPUs that are in no quota.
"""

import math
from bisect import bisect_right, insort
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache, cached_property
from operator import attrgetter
from typing import NamedTuple

from orchestrator.accounts.model import ANY_TYPE, Project
from orchestrator.scheduling.model import (
    NodeRequirements,
    Obstacle,
    PlacementRequest,
    QueueKey,
    RunningJob,
    SchedulerConfig,
    has_capacity,
    subtract_capacity,
)

GpuCounts = Mapping[str, float]  # by GPU type, or by the name of a quota
_KEY = attrgetter("key")


class CappedRequest(NamedTuple):
    """A request as far as its project's quota and limit allow it.

    ``requirements`` may name fewer GPU types than the request, and ``nodes`` may be lower.
    ``in_quota``: False if it borrows.
    """

    request: PlacementRequest
    requirements: NodeRequirements
    nodes: int
    in_quota: bool


def cap_request(
    request: PlacementRequest, allowed: GpuCounts, in_quota: bool
) -> CappedRequest | None:
    """Cut a request down to the ``allowed`` GPUs by type. Return None if those are too few."""
    requirements = request.requirements
    nodes_by_type = {
        gpu_type: int(gpus // requirements.gpus)
        for gpu_type, gpus in allowed.items()
        if requirements.selector.allows_gpu(gpu_type)
    }
    nodes = min(request.nodes, max(nodes_by_type.values(), default=0))
    if nodes < request.min_nodes:
        return None
    if min(nodes_by_type.values()) < nodes:
        gpu_types = frozenset(name for name, count in nodes_by_type.items() if count >= nodes)
        requirements = requirements.with_selector(requirements.selector.only_gpu_types(gpu_types))
    return CappedRequest(request, requirements, nodes, in_quota)


class _QuotaUsage(NamedTuple):
    """How a project's quota is shared out among its jobs."""

    left_after: list[GpuCounts]  # item N: what the first N jobs leave, by GPU type
    borrowers: set[RunningJob]


class QuotaAccount:
    """One project's use of GPUs, measured against its quota and its limit.

    ``running_jobs``: its jobs that hold nodes, in the project's order. ``used_gpus``: their GPUs.
    ``unpreemptible_gpus``: those of the jobs that cannot be preempted, by type. ``gpu_types``: of
    the nodes that take jobs.
    """

    def __init__(
        self,
        project: Project,
        running_jobs: Iterable[RunningJob],
        type_by_node: Mapping[str, str],
        gpu_types: Collection[str],
    ) -> None:
        self.project = project
        self._type_by_node = type_by_node
        self._quota_name = cache(project.quota_name)
        self._gpu_types = gpu_types
        self.running_jobs = sorted(running_jobs, key=_KEY)
        self.used_gpus: float = sum(job.gpus for job in self.running_jobs)
        self.unpreemptible_gpus = self._count_unpreemptible_gpus(self.running_jobs)
        self._evicted_gpus = 0.0  # GPUs that victims still hold
        self._charges: dict[RunningJob, GpuCounts] = {}
        self._usage: _QuotaUsage | None = None  # None if it must be computed again

    def add(self, job: RunningJob) -> None:
        insort(self.running_jobs, job, key=_KEY)
        self.used_gpus += job.gpus
        self.unpreemptible_gpus += self._count_unpreemptible_gpus([job])
        self._usage = None

    def remove(self, victim: RunningJob, nodes: Collection[str]) -> None:
        """Free the quota that these nodes of a victim use. They still count toward the limit.

        A victim that keeps other nodes is not asked for more until it has left these.
        """
        position = self.running_jobs.index(victim)
        del self.running_jobs[position]
        if self._usage and victim in self._usage.borrowers:  # it left the quota as it was
            del self._usage.left_after[position + 1]
        else:
            self._usage = None
        self.used_gpus -= victim.gpus
        self.unpreemptible_gpus -= self._count_unpreemptible_gpus([victim])
        self._evicted_gpus += victim.requirements.gpus * len(nodes)
        kept_nodes = tuple(node for node in victim.nodes if node not in nodes)
        if kept_nodes:
            self.add(replace(victim, nodes=kept_nodes, spare_nodes=frozenset(), cannot_yield=True))

    @property
    def gpus_below_limit(self) -> float:
        """How many more GPUs the project may have now.

        A victim counts until it has left, because it may turn out unable to.
        """
        if self.project.limit is None:
            return math.inf
        return self.project.limit - self.used_gpus - self._evicted_gpus

    def share(self, more_gpus: float = 0.0) -> float:
        """Return the borrowed GPUs per weight, if the project got ``more_gpus``."""
        borrowed = self.used_gpus + more_gpus - sum(self.project.quota.values())
        return max(0.0, borrowed) / self.project.weight

    def quota_left(self, key: QueueKey | None = None) -> GpuCounts:
        """Return by GPU type what the quota has left for a job at the position ``key``.

        Without one, it is for a job that cannot be preempted, which goes before all others.
        """
        jobs_ahead = bisect_right(self.running_jobs, key, key=_KEY) if key else 0
        return self._get_usage().left_after[jobs_ahead]

    def by_type(self, by_quota: GpuCounts) -> GpuCounts:
        """Return how many GPUs of each type fit into these amounts of the project's quotas."""
        return {kind: by_quota.get(self._quota_name(kind), 0.0) for kind in self._gpu_types}

    def borrows(self, job: RunningJob) -> bool:
        """Return whether a job runs, at least in part, outside the project's quota."""
        return not self.project.quota or job in self._get_usage().borrowers

    def _count_unpreemptible_gpus(self, jobs: Iterable[RunningJob]) -> Counter[str]:
        gpus: Counter[str] = Counter()
        for job in jobs:
            for node in () if job.preemptible else job.nodes:
                gpus[self._type_by_node.get(node, "")] += int(job.requirements.gpus)
        return gpus

    def _get_usage(self) -> _QuotaUsage:
        if self._usage is None:
            self._usage = self._share_out_quota()
        return self._usage

    def _share_out_quota(self) -> _QuotaUsage:
        left: GpuCounts = self.project.quota
        for gpu_type, gpus in self.unpreemptible_gpus.items():
            left = subtract_capacity(left, {self._quota_name(gpu_type): gpus})
        left_by_type = self.by_type(left)
        usage = _QuotaUsage([left_by_type], set())
        for job in self.running_jobs:
            if job.preemptible:
                charge = self._get_charge(job)
                # A quota guarantees only GPUs, so it covers no job without any.
                if job.gpus and has_capacity(left, charge):
                    left = subtract_capacity(left, charge)
                    left_by_type = self.by_type(left)
                else:
                    usage.borrowers.add(job)
            usage.left_after.append(left_by_type)
        return usage

    def _get_charge(self, job: RunningJob) -> GpuCounts:
        """Return what a job takes of each quota. Spares take none, so they displace no job."""
        if job not in self._charges:
            charge: defaultdict[str, float] = defaultdict(float)
            for node in job.training_nodes:
                charge[self._quota_name(self._type_by_node.get(node, ""))] += job.requirements.gpus
            self._charges[job] = charge
        return self._charges[job]


class QuotaAccounts(dict[str, QuotaAccount]):
    """The accounts by the name of the project. A missing one is opened on its first use.

    ``type_by_node``: the GPU type of each node that has GPUs. ``capacity``: the GPUs of all nodes
    that take jobs, by type.
    """

    def __init__(
        self,
        config: SchedulerConfig,
        running_jobs: Iterable[RunningJob],
        type_by_node: Mapping[str, str],
        capacity: GpuCounts,
    ) -> None:
        self._config = config
        self._type_by_node = type_by_node
        self._capacity = capacity
        self.has_quotas = any(project.quota for project in config.projects.values())
        jobs_by_project: defaultdict[str, list[RunningJob]] = defaultdict(list)
        for job in running_jobs:
            jobs_by_project[job.project].append(job)
        for name, jobs in jobs_by_project.items():
            self[name] = self._open(name, jobs)

    def __missing__(self, project: str) -> QuotaAccount:
        return self.setdefault(project, self._open(project, ()))

    def _open(self, project: str, jobs: Iterable[RunningJob]) -> QuotaAccount:
        return QuotaAccount(self._config.project(project), jobs, self._type_by_node, self._capacity)

    def charge(self, request: PlacementRequest, nodes: Iterable[str]) -> RunningJob:
        """Count these nodes against the request's project, and return it as their holder."""
        job = request.holding(nodes)
        self[request.project].add(job)
        return job

    def left_for_unpreemptible(self, project: str) -> GpuCounts:
        """Return how many more GPUs of each type a project's unpreemptible jobs may get."""
        if self[project].project.quota:
            return self[project].quota_left()
        # All projects without a quota share the GPUs that are in no quota.
        without_quota = (account for account in self.values() if not account.project.quota)
        used = sum((account.unpreemptible_gpus for account in without_quota), start=Counter[str]())
        return self._count_unassigned(used)

    def _count_unassigned(self, used: Counter[str]) -> GpuCounts:
        """Return by type the GPUs that are neither in a quota nor ``used``."""
        in_any_quota = sum(one.quota.get(ANY_TYPE, 0) for one in self._config.projects.values())
        outside = self._outside_typed_quotas
        total = sum(outside.values()) - in_any_quota - used.total()
        return {kind: min(total, gpus - used[kind]) for kind, gpus in outside.items()}

    @cached_property
    def _outside_typed_quotas(self) -> GpuCounts:
        gpus = dict(self._capacity)
        for project in self._config.projects.values():
            for kind in gpus:
                if (name := project.quota_name(kind)) != ANY_TYPE:
                    gpus[kind] = max(0.0, gpus[kind] - project.quota[name])
        return gpus

    def find_held_back(self, queue: Sequence[PlacementRequest]) -> dict[str, Obstacle]:
        """Return by id the requests of one project that must wait for a larger one ahead of them.

        Only requests that cannot be preempted are held back. They would use up the quota or the
        limit for good, so the larger one would never get its turn.
        """
        account = self[queue[0].project]
        project = account.project
        if not self.has_quotas and project.limit is None:
            return {}
        quota_left = self.left_for_unpreemptible(project.name) if self.has_quotas else {}
        limit = math.inf if project.limit is None else project.limit
        limit_left = limit - account.unpreemptible_gpus.total()
        # A request for more than this can never start, so it holds back no other.
        most = (
            account.by_type(project.quota) if project.quota else self._count_unassigned(Counter())
        )
        held_gpus = {job.id: job.gpus for job in account.running_jobs}
        is_limit_awaited = False
        awaited_types = set[str]()  # an earlier request waits for the quota of these GPU types
        held_back = {}
        for request in filter(_takes_turns, queue):
            new_gpus = request.requirements.gpus * request.min_nodes
            total_gpus = new_gpus + held_gpus.get(request.id, 0.0)
            if not request.preemptible:
                gpu_types = set(filter(request.requirements.selector.allows_gpu, quota_left))
                if is_limit_awaited:
                    held_back[request.id] = Obstacle.LIMIT
                elif gpu_types and gpu_types <= awaited_types:
                    held_back[request.id] = Obstacle.QUOTA
                elif all(new_gpus > quota_left[kind] for kind in gpu_types):
                    awaited_types.update(
                        kind
                        for kind in gpu_types
                        if total_gpus <= min(most[kind], self._capacity[kind])
                    )
            if new_gpus > limit_left and total_gpus <= limit:
                is_limit_awaited = True
        return held_back


def _takes_turns(request: PlacementRequest) -> bool:
    """Return whether a request can hold back others of its project, or be held back."""
    is_exempt = request.is_replacement or request.only_spares or request.claim is not None
    return request.requirements.gpus > 0 and not is_exempt
