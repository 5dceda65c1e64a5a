"""Which GPUs of each project are within its quota, and which are borrowed. PURE.

Invariants
- Usage is computed from the jobs that hold nodes. There are no counters.
- A project's quota covers first its jobs that cannot be preempted, then the others in the project's
  order. The rest is borrowed.
- Jobs that cannot be preempted stay within the quota. In a project without one, they stay within
  the GPUs that are in no quota.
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
    left: Callable[[int], GpuCounts]  # of the quota, after so many jobs
    # By job that borrows: its nodes within the quota, if it can shrink to them.
    borrowed: dict[RunningJob, int]


class QuotaAccount:
    """One project and its ``holders``, in the project's order.

    ``types``: the GPU type of each node.
    """

    def __init__(
        self, project: Project, holders: Iterable[RunningJob], types: Mapping[str, str]
    ) -> None:
        self.project = project
        self._types = types
        self.holders = sorted(holders, key=_KEY)
        self.used: float = sum(map(attrgetter("gpus"), self.holders))
        self._evicted = 0.0  # GPUs that victims still hold
        self._guaranteed = sum(project.quota.values())
        self.untyped = project.quota.keys() <= {ANY_TYPE}
        self._walked: _QuotaUsage | None = None
        self._firm: Counter[str] | None = None

    def add(self, holder: RunningJob) -> None:
        insort(self.holders, holder, key=_KEY)
        self.used += holder.gpus
        self._walked = None
        if self._firm is not None and not holder.preemptible:
            self._firm.update(self._by_type(holder, holder.nodes))

    def remove(self, holder: RunningJob, nodes: Collection[str]) -> None:
        """Stop counting these nodes of a holder.

        It is not asked for more until it has left them.
        """
        self.holders.remove(holder)
        self.used -= holder.gpus
        self._evicted += holder.need.gpus * len(nodes)
        self._walked = self._firm = None
        rest = tuple(node for node in holder.nodes if node not in nodes)
        if rest:
            self.add(replace(holder, nodes=rest, idle=frozenset(), stays=True))

    @property
    def below_limit(self) -> float:
        """How many more GPUs the project may have now.

        A victim counts until it has left, because it may turn out unable to.
        """
        return (
            math.inf
            if self.project.limit is None
            else self.project.limit - self.used - self._evicted
        )

    def share(self, change: float = 0.0) -> float:
        """Return the borrowed GPUs per weight, after a ``change`` of the usage."""
        return max(0.0, self.used + change - self._guaranteed) / self.project.weight

    def quota_left(self, key: QueueKey) -> GpuCounts:
        """Return by quota what the jobs up to ``key`` leave."""
        return self._walk().left(bisect_right(self.holders, key, key=_KEY))

    def borrows(self, holder: RunningJob) -> bool:
        """Return whether the quota does not cover a job. It covers none without GPUs."""
        return (
            not self.project.quota
            or (holder.preemptible and not holder.gpus)
            or holder in self._walk().borrowed
        )

    def has_no_quota_for(self, holder: RunningJob) -> bool:
        """Return whether all GPUs of a job are of types that the project can only borrow."""
        return not any(
            self.project.quota.get(name)
            for name in self._by_quota(self._by_type(holder, holder.nodes))
        )

    def covered(self, holder: RunningJob) -> int:
        """Return how many nodes of a borrower are within the quota."""
        return self._walk().borrowed.get(holder, 0)

    @property
    def unpreemptible_gpus(self) -> Counter[str]:
        """The GPUs of the jobs that cannot be preempted, by type."""
        if self._firm is None:
            self._firm = Counter()
            for holder in filterfalse(attrgetter("preemptible"), self.holders):
                self._firm.update(self._by_type(holder, holder.nodes))
        return self._firm

    def firm_left(self) -> GpuCounts:
        """Return by quota what is left for more jobs that cannot be preempted."""
        return self._walk().left(0)

    def _walk(self) -> _QuotaUsage:
        if self._walked is None:
            left = _subtract_gpus(self.project.quota, self._by_quota(self.unpreemptible_gpus))
            self._walked = (
                _walk_one_quota(self.holders, left.get(ANY_TYPE, 0.0))
                if self.untyped
                else self._walk_by_type(left)
            )
        return self._walked

    def _walk_by_type(self, left: GpuCounts) -> _QuotaUsage:
        lefts = [left]
        borrowed = dict[RunningJob, int]()
        for holder in self.holders:
            if holder.preemptible:
                covered, left = self._cover(left, holder)
                if covered < len(holder.training):
                    borrowed[holder] = covered
            lefts.append(left)
        return _QuotaUsage(lefts.__getitem__, borrowed)

    def _cover(self, left: GpuCounts, holder: RunningJob) -> tuple[int, GpuCounts]:
        """Return how many training nodes of a job the quotas cover, and what is left of them.

        Idle spares never displace a job.
        """
        size = len(holder.training)
        for count in range(size, size - holder.surplus - 1, -1) if holder.gpus else ():
            used = self._by_quota(self._by_type(holder, holder.training[:count]))
            if all(left.get(name, 0.0) >= gpus for name, gpus in used.items()):
                return count, _subtract_gpus(left, used)
        return 0, left

    def _by_type(self, holder: RunningJob, nodes: Iterable[str]) -> GpuCounts:
        gpus: dict[str, float] = {}
        for node in nodes:
            kind = self._types.get(node, "")
            gpus[kind] = gpus.get(kind, 0.0) + holder.need.gpus
        return gpus

    def _by_quota(self, by_type: GpuCounts) -> GpuCounts:
        gpus: Counter[str] = Counter()
        for kind, count in by_type.items():
            gpus.update({self.project.quota_name(kind): count})
        return gpus


def _walk_one_quota(holders: Sequence[RunningJob], left: float) -> _QuotaUsage:
    """Like ``QuotaAccount._walk_by_type``.

    It runs after each change, so it loops only from the first borrower until nothing is left.
    """
    lefts = list(accumulate(map(attrgetter("lendable"), holders), sub, initial=left))
    del lefts[max(1, bisect_right(lefts, 0.0, key=neg)) :]
    borrowed = dict.fromkeys(filter(attrgetter("lendable"), holders[len(lefts) - 1 :]), 0)
    for holder in holders[len(lefts) - 1 :]:
        left = lefts[-1]
        if left <= 0:
            break
        if holder.lendable <= left:
            borrowed.pop(holder, None)
            left -= holder.lendable
        elif (
            holder.surplus
            and (count := int(left // holder.need.gpus)) >= len(holder.training) - holder.surplus
        ):
            borrowed[holder] = count
            left -= holder.need.gpus * count
        lefts.append(left)
    return _QuotaUsage(lambda count: {ANY_TYPE: lefts[min(count, len(lefts) - 1)]}, borrowed)


def _subtract_gpus(have: GpuCounts, used: GpuCounts) -> GpuCounts:
    return {name: gpus - used.get(name, 0.0) for name, gpus in have.items()}


class QuotaAccounts:
    """The accounts of all projects. ``capacity``: the GPUs of all nodes that take jobs, by type."""

    def __init__(
        self,
        rules: SchedulerConfig,
        holders: Iterable[RunningJob],
        types: Mapping[str, str],
        capacity: GpuCounts,
    ) -> None:
        self._rules = rules
        self._types = types
        self.capacity = capacity
        owned: defaultdict[str, list[RunningJob]] = defaultdict(list)
        for holder in holders:
            owned[holder.project].append(holder)
        self.accounts = {
            name: QuotaAccount(rules.project(name), own, types) for name, own in owned.items()
        }
        self.with_spares = [holder for own in owned.values() for holder in own if holder.idle]
        self.has_quotas = any(project.quota for project in rules.projects.values())

    def of(self, project: str) -> QuotaAccount:
        if project not in self.accounts:
            self.accounts[project] = QuotaAccount(self._rules.project(project), (), self._types)
        return self.accounts[project]

    def by_type(self, account: QuotaAccount, left: GpuCounts) -> GpuCounts:
        """Return how many GPUs of each type fit into what is ``left`` of the quotas."""
        return {kind: left.get(account.project.quota_name(kind), 0.0) for kind in self.capacity}

    def firm_left(self, account: QuotaAccount) -> GpuCounts:
        """Return how many more GPUs of each type the project may give to jobs that cannot be
        preempted.
        """
        if account.project.quota:
            return self.by_type(account, account.firm_left())
        used: Counter[str] = sum(
            (
                other.unpreemptible_gpus
                for other in self.accounts.values()
                if not other.project.quota
            ),
            Counter(),
        )
        in_all, by_type = self.unassigned
        return {
            kind: min(in_all - used.total(), gpus - used[kind]) for kind, gpus in by_type.items()
        }

    def held_back(self, queue: Sequence[PlacementRequest]) -> dict[str, bool]:
        """Return the requests of one project that must not start, or a larger one ahead of them
        would never get its turn.

        They are those that cannot be preempted. Each comes with whether the limit is in the way,
        and not the quota.
        """
        account = self.of(queue[0].project)
        held = dict[str, bool]()
        limit = account.project.limit
        left = self.firm_left(account) if self.has_quotas else {}
        below_limit = math.inf if limit is None else limit - account.unpreemptible_gpus.total()
        most = (
            self.by_type(account, account.project.quota)
            if account.project.quota
            else self.unassigned[1]
        )
        at_most = math.inf if account.project.quota else self.unassigned[0]
        # Awaited: GPU types.
        at_limit = False
        awaited = set[str]()
        has = {holder.id: holder.gpus for holder in account.holders}
        for request in (
            one
            for one in queue
            if one.need.gpus and not (one.replaces or one.only_spares or one.claim)
        ):
            gpus = request.need.gpus * request.fewest
            in_all = gpus + has.get(request.id, 0.0)
            if not request.preemptible:
                kinds = {kind for kind in left if request.need.selector.allows_gpu(kind)}
                if at_limit or (kinds and kinds <= awaited):
                    held[request.id] = at_limit
                elif all(gpus > left[kind] for kind in kinds):
                    awaited |= {
                        kind
                        for kind in kinds
                        if in_all <= min(most[kind], self.capacity[kind], at_most)
                    }
            at_limit = at_limit or (limit is not None and below_limit < gpus and in_all <= limit)
        return held

    @cached_property
    def jobs_on(self) -> Counter[str]:
        """How many jobs each node has."""
        return Counter(
            node
            for account in self.accounts.values()
            for holder in account.holders
            for node in holder.nodes
        )

    @cached_property
    def unassigned(self) -> tuple[float, GpuCounts]:
        """The GPUs that are in no quota: in all, and at most of each type."""
        projects = self._rules.projects.values()
        by_type = {
            kind: gpus
            - sum(
                project.quota[name]
                for project in projects
                if (name := project.quota_name(kind)) != ANY_TYPE
            )
            for kind, gpus in self.capacity.items()
        }
        return sum(max(0.0, gpus) for gpus in by_type.values()) - sum(
            project.quota.get(ANY_TYPE, 0) for project in projects
        ), by_type
