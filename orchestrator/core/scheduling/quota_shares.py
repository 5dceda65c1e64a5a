"""Which GPUs of each project are within its quota, and which are borrowed. PURE.

Invariants
- Usage is computed from the jobs that hold nodes. There are no counters.
- A project's quota covers first its jobs that cannot be preempted, then the others in the project's
  order. The rest is borrowed.
- Jobs that cannot be preempted stay within the quota. In a project without one, they stay within
  the GPUs that are in no quota.

A quota guarantees a project some GPUs, of one type or of any. Its limit caps all its GPUs,
including borrowed ones. A victim is a running job that must leave its nodes. A running job's
``lendable`` GPUs are those that it borrows unless a quota covers them.
"""

from __future__ import annotations

import math
from bisect import bisect_right, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import accumulate, filterfalse
from operator import attrgetter, neg, sub
from typing import NamedTuple

from orchestrator.core.model.projects import ANY_TYPE, Project
from orchestrator.core.model.workloads import (
    PlacementRequest,
    QueueKey,
    RunningJob,
    SchedulerConfig,
)

GpuCounts = Mapping[str, float]  # by GPU type, or by the name of a quota
_KEY = attrgetter("key")


class _QuotaUsage(NamedTuple):
    """How a project's quota is shared out among its jobs, in the project's order."""

    # Returns the GPUs that are left of each quota after the first N jobs.
    left: Callable[[int], GpuCounts]
    borrowed: set[RunningJob]


class _UnassignedGpus(NamedTuple):
    """The GPUs that are in no quota: how many in all, and how many at most of each type."""

    total: float
    by_type: GpuCounts


class QuotaAccount:
    """One project's use of GPUs, measured against its quota and its limit.

    ``running_jobs``: its jobs that hold nodes, in the project's order. ``used_gpus``: their GPUs.
    ``types``: the GPU type of each node.
    """

    def __init__(
        self, project: Project, running_jobs: Iterable[RunningJob], types: Mapping[str, str]
    ) -> None:
        self.project = project
        self._gpu_type_by_node = types
        self.running_jobs = sorted(running_jobs, key=_KEY)
        self.used_gpus: float = sum(map(attrgetter("gpus"), self.running_jobs))
        self._evicted_gpus = 0.0  # GPUs that victims still hold
        self._guaranteed_gpus = sum(project.quota.values())
        # True if no quota of the project names a GPU type.
        self.has_untyped_quota = project.quota.keys() <= {ANY_TYPE}
        self._cached_usage: _QuotaUsage | None = None
        self._cached_unpreemptible: Counter[str] | None = None

    def add(self, running_job: RunningJob) -> None:
        insort(self.running_jobs, running_job, key=_KEY)
        self.used_gpus += running_job.gpus
        self._cached_usage = None
        if self._cached_unpreemptible is not None and not running_job.preemptible:
            self._cached_unpreemptible.update(
                self._count_gpus_by_type(running_job, running_job.nodes)
            )

    def remove(self, running_job: RunningJob, nodes: Collection[str]) -> None:
        """Free the quota that these nodes of a victim use. They still count toward the limit.

        If it keeps other nodes, it is added again with ``cannot_yield``, so that it is not asked
        for more until it has left these.
        """
        self.running_jobs.remove(running_job)
        self.used_gpus -= running_job.gpus
        self._evicted_gpus += running_job.requirements.gpus * len(nodes)
        self._cached_usage = None
        self._cached_unpreemptible = None
        kept_nodes = tuple(node for node in running_job.nodes if node not in nodes)
        if kept_nodes:
            self.add(
                replace(running_job, nodes=kept_nodes, spare_nodes=frozenset(), cannot_yield=True)
            )

    @property
    def gpus_below_limit(self) -> float:
        """How many more GPUs the project may have now.

        A victim counts until it has left, because it may turn out unable to.
        """
        if self.project.limit is None:
            return math.inf
        return self.project.limit - self.used_gpus - self._evicted_gpus

    def share(self, change: float = 0.0) -> float:
        """Return the borrowed GPUs per weight, after a ``change`` of the usage."""
        return max(0.0, self.used_gpus + change - self._guaranteed_gpus) / self.project.weight

    def quota_left(self, key: QueueKey) -> GpuCounts:
        """Return the GPUs of each quota that are left for a job at the queue position ``key``."""
        jobs_ahead = bisect_right(self.running_jobs, key, key=_KEY)
        return self._get_usage().left(jobs_ahead)

    def borrows(self, running_job: RunningJob) -> bool:
        """Return whether a job runs, at least in part, outside the project's quota.

        That is true of all jobs of a project without a quota. It is also true of a preemptible job
        without GPUs, because a quota guarantees only GPUs.
        """
        return (
            not self.project.quota
            or (running_job.preemptible and not running_job.gpus)
            or running_job in self._get_usage().borrowed
        )

    def has_no_quota_for(self, running_job: RunningJob) -> bool:
        """Return whether all GPUs of a job are of types that the project can only borrow."""
        return not any(
            self.project.quota.get(name)
            for name in self._sum_by_quota(self._count_gpus_by_type(running_job, running_job.nodes))
        )

    @property
    def unpreemptible_gpus(self) -> Counter[str]:
        """The GPUs of the jobs that cannot be preempted, by type."""
        if self._cached_unpreemptible is None:
            self._cached_unpreemptible = Counter()
            for running_job in filterfalse(attrgetter("preemptible"), self.running_jobs):
                self._cached_unpreemptible.update(
                    self._count_gpus_by_type(running_job, running_job.nodes)
                )
        return self._cached_unpreemptible

    def left_for_unpreemptible(self) -> GpuCounts:
        """Return by quota what is left for more jobs that cannot be preempted."""
        return self._get_usage().left(0)

    def _get_usage(self) -> _QuotaUsage:
        """Return how the quota is shared out. Compute it only if the running jobs have changed."""
        if self._cached_usage is None:
            # The jobs that cannot be preempted come first.
            left = _subtract_gpus(self.project.quota, self._sum_by_quota(self.unpreemptible_gpus))
            if self.has_untyped_quota:
                self._cached_usage = _assign_single_quota(
                    self.running_jobs, left.get(ANY_TYPE, 0.0)
                )
            else:
                self._cached_usage = self._assign_typed_quotas(left)
        return self._cached_usage

    def _assign_typed_quotas(self, left: GpuCounts) -> _QuotaUsage:
        """Give the GPUs that are ``left`` of the quotas to the preemptible jobs, in their order."""
        left_after = [left]  # item N is what the first N jobs leave
        borrowed = set[RunningJob]()
        for running_job in self.running_jobs:
            if running_job.preemptible:
                # Spares take no quota here, so that an idle spare never displaces another job.
                used = self._sum_by_quota(
                    self._count_gpus_by_type(running_job, running_job.training_nodes)
                )
                if all(left.get(name, 0.0) >= gpus for name, gpus in used.items()):
                    left = _subtract_gpus(left, used)
                else:
                    borrowed.add(running_job)
            left_after.append(left)
        return _QuotaUsage(left_after.__getitem__, borrowed)

    def _count_gpus_by_type(self, running_job: RunningJob, nodes: Iterable[str]) -> GpuCounts:
        gpus: dict[str, float] = {}
        for node in nodes:
            gpu_type = self._gpu_type_by_node.get(node, "")
            gpus[gpu_type] = gpus.get(gpu_type, 0.0) + running_job.requirements.gpus
        return gpus

    def _sum_by_quota(self, by_type: GpuCounts) -> GpuCounts:
        """Turn GPUs by type into GPUs by the name of the quota that they count against."""
        gpus: Counter[str] = Counter()
        for gpu_type, count in by_type.items():
            gpus.update({self.project.quota_name(gpu_type): count})
        return gpus


def _assign_single_quota(running_jobs: Sequence[RunningJob], left: float) -> _QuotaUsage:
    """Give the ``left`` GPUs of a quota for any GPU type to the preemptible jobs, in their order.

    This is the fast form of ``QuotaAccount._assign_typed_quotas``. It runs after each change, so it
    loops only from the first borrower until nothing is left.
    """
    # Item N is what the first N jobs leave. At first, assume that the quota covers all of them.
    left_after = list(accumulate(map(attrgetter("lendable"), running_jobs), sub, initial=left))
    # The values fall, so a binary search finds the first job that overdraws the quota.
    first_negative = bisect_right(left_after, 0.0, key=neg)
    covered_count = max(0, first_negative - 1)
    del left_after[covered_count + 1 :]
    later_jobs = running_jobs[covered_count:]
    borrowed = set(filter(attrgetter("lendable"), later_jobs))
    left = left_after[-1]
    for running_job in later_jobs:
        if left <= 0:
            break
        if running_job.lendable <= left:
            borrowed.discard(running_job)
            left -= running_job.lendable
        left_after.append(left)

    def get_left(job_count: int) -> GpuCounts:
        return {ANY_TYPE: left_after[min(job_count, len(left_after) - 1)]}

    return _QuotaUsage(get_left, borrowed)


def _subtract_gpus(have: GpuCounts, used: GpuCounts) -> GpuCounts:
    return {name: gpus - used.get(name, 0.0) for name, gpus in have.items()}


class QuotaAccounts:
    """The accounts of all projects. ``capacity``: the GPUs of all nodes that take jobs, by type."""

    def __init__(
        self,
        config: SchedulerConfig,
        running_jobs: Iterable[RunningJob],
        types: Mapping[str, str],
        capacity: GpuCounts,
    ) -> None:
        self._config = config
        self._gpu_type_by_node = types
        self.capacity = capacity
        jobs_by_project: defaultdict[str, list[RunningJob]] = defaultdict(list)
        for running_job in running_jobs:
            jobs_by_project[running_job.project].append(running_job)
        self.accounts = {
            name: QuotaAccount(config.project(name), jobs, types)
            for name, jobs in jobs_by_project.items()
        }
        self.jobs_with_spares = [
            running_job
            for jobs in jobs_by_project.values()
            for running_job in jobs
            if running_job.spare_nodes
        ]
        self.has_quotas = any(project.quota for project in config.projects.values())

    def account_of(self, project: str) -> QuotaAccount:
        """Return the account of a project. Open an empty one if it has none yet."""
        if project not in self.accounts:
            self.accounts[project] = QuotaAccount(
                self._config.project(project), (), self._gpu_type_by_node
            )
        return self.accounts[project]

    def by_type(self, account: QuotaAccount, left: GpuCounts) -> GpuCounts:
        """Return how many GPUs of each type fit into what is ``left`` of the quotas."""
        return {kind: left.get(account.project.quota_name(kind), 0.0) for kind in self.capacity}

    def left_for_unpreemptible(self, account: QuotaAccount) -> GpuCounts:
        """Return how many more GPUs of each type a project's unpreemptible jobs may get."""
        if account.project.quota:
            return self.by_type(account, account.left_for_unpreemptible())
        # All projects without a quota share the GPUs that are in no quota.
        used: Counter[str] = Counter()
        for other in self.accounts.values():
            if not other.project.quota:
                used += other.unpreemptible_gpus
        total_left = self.unassigned.total - used.total()
        return {
            gpu_type: min(total_left, gpus - used[gpu_type])
            for gpu_type, gpus in self.unassigned.by_type.items()
        }

    def find_held_back(self, queue: Sequence[PlacementRequest]) -> dict[str, bool]:
        """Return the requests of one project that must wait for a larger one ahead of them.

        Only requests that cannot be preempted are held back. They would use up the quota or the
        limit for good, so the larger one would never get its turn. The result maps their ids to
        True if the larger one waits for the limit, and to False if it waits for the quota.
        """
        account = self.account_of(queue[0].project)
        limit = account.project.limit
        # These GPUs are still open to jobs that cannot be preempted.
        quota_left = self.left_for_unpreemptible(account) if self.has_quotas else {}
        limit_left = math.inf if limit is None else limit - account.unpreemptible_gpus.total()
        # A request for more than this can never start, so it holds back no other.
        if account.project.quota:
            max_by_type = self.by_type(account, account.project.quota)
            max_total = math.inf
        else:
            max_by_type = self.unassigned.by_type
            max_total = self.unassigned.total
        gpus_by_job = {running_job.id: running_job.gpus for running_job in account.running_jobs}
        is_limit_awaited = False
        awaited_types = set[str]()  # an earlier request waits for the quota of these GPU types
        must_wait = dict[str, bool]()
        for request in queue:
            # These neither wait nor hold others back: requests without GPUs, for replacement or
            # spare nodes, and those with a claim, for which capacity is already set aside.
            if (
                not request.requirements.gpus
                or request.is_replacement
                or request.only_spares
                or request.claim
            ):
                continue
            # A running job that wants to grow also has the GPUs that it holds already.
            new_gpus = request.requirements.gpus * request.min_nodes
            total_gpus = new_gpus + gpus_by_job.get(request.id, 0.0)
            if not request.preemptible:
                gpu_types = set(filter(request.requirements.selector.allows_gpu, quota_left))
                if is_limit_awaited or (gpu_types and gpu_types <= awaited_types):
                    must_wait[request.id] = is_limit_awaited
                elif all(new_gpus > quota_left[kind] for kind in gpu_types):
                    # It fits no quota now, so it waits for each type whose quota could ever cover
                    # it.
                    awaited_types |= {
                        kind
                        for kind in gpu_types
                        if total_gpus <= min(max_by_type[kind], self.capacity[kind], max_total)
                    }
            # It exceeds the limit now, but could fit later. So the requests behind it must wait.
            if limit is not None and new_gpus > limit_left and total_gpus <= limit:
                is_limit_awaited = True
        return must_wait

    @cached_property
    def unassigned(self) -> _UnassignedGpus:
        """The GPUs that are in no project's quota."""
        projects = self._config.projects.values()
        by_type = {}
        for gpu_type, gpus in self.capacity.items():
            in_typed_quotas = 0
            for project in projects:
                quota_name = project.quota_name(gpu_type)
                if quota_name != ANY_TYPE:
                    in_typed_quotas += project.quota[quota_name]
            by_type[gpu_type] = gpus - in_typed_quotas
        # A quota for any type lowers only the total.
        in_untyped_quotas = sum(project.quota.get(ANY_TYPE, 0) for project in projects)
        total = sum(max(0.0, gpus) for gpus in by_type.values()) - in_untyped_quotas
        return _UnassignedGpus(total, by_type)
