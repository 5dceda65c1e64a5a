"""Chooses the nodes for a waiting job together with the jobs that must leave them. PURE.

Invariants
- A victim is behind the waiting job in their project, or it borrows GPUs and the waiting job is
  within its quota. That still holds after the swap, so a victim cannot take the capacity back.
- There are victims only if the job then fits.
- Those furthest behind are offered first. Among them, the cheapest go.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from enum import IntEnum, auto
from operator import attrgetter
from typing import NamedTuple

from orchestrator.scheduling.model.resources import ROUNDING, NodeRequirements
from orchestrator.scheduling.model.workloads import RunningJob
from orchestrator.scheduling.rules.pool import NodePool
from orchestrator.scheduling.rules.quota_shares import CappedRequest, QuotaAccount, QuotaAccounts


class _Standing(IntEnum):
    """Candidates are offered in this order."""

    SPARE = auto()
    BORROWER = auto()
    IN_QUOTA = auto()
    MINIMUM_RUN = auto()


class _Tier(NamedTuple):
    standing: _Standing
    priority: int = 0
    negated_level: int = 0


class PreemptionCandidate(NamedTuple):
    """The capacity of one running job on one node.

    ``cost``: of interrupting the whole job; 0 for an idle spare. ``free_at``: the end of the job's
    minimum run, in Unix seconds; 0 if that is over.
    """

    job: RunningJob
    node: str
    cost: float = 0.0
    free_at: float = 0.0


class VictimSelection(NamedTuple):
    """The ids of the nodes that a waiting job claims, and the candidates that must leave them."""

    nodes: tuple[str, ...]
    candidates: tuple[PreemptionCandidate, ...]


def list_candidates(
    capped: CappedRequest, accounts: QuotaAccounts, now: float
) -> list[list[PreemptionCandidate]]:
    """Return the candidates that ``capped`` may take, in tiers. The first tier goes first."""
    request = capped.request
    tiers: defaultdict[_Tier, list[PreemptionCandidate]] = defaultdict(list)
    for project, account in accounts.items():
        for job in _find_preemptible_jobs(capped, account):
            free_at = job.protected_until if job.protected_until > now else 0.0
            standing = _Standing.BORROWER if account.borrows(job) else _Standing.IN_QUOTA
            # A priority means nothing outside its project, so other projects' jobs get ours.
            priority = job.priority if project == request.project else request.priority
            tier = (
                _Tier(_Standing.MINIMUM_RUN) if free_at else _Tier(standing, priority, -job.level)
            )
            tiers[tier] += [
                PreemptionCandidate(job, node, job.cost, free_at) for node in job.training_nodes
            ]
        for job in filter(attrgetter("spare_nodes"), account.running_jobs):
            if _must_give_up_spares(job, account, capped):
                spares = [PreemptionCandidate(job, node) for node in sorted(job.spare_nodes)]
                tiers[_Tier(_Standing.SPARE)] += spares
    return [tiers[tier] for tier in sorted(tiers)]


def _find_preemptible_jobs(capped: CappedRequest, account: QuotaAccount) -> list[RunningJob]:
    """Return the jobs of one project that must make room for ``capped``, the last first."""
    jobs = account.running_jobs
    is_own_project = account.project.name == capped.request.project
    if not is_own_project and not capped.in_quota:
        return []
    if is_own_project:
        key = capped.request.key
        # If the queue has levels, a job of the same priority and level is not behind just for
        # being younger. It soon reaches the next level anyway.
        if key.level:
            key = key._replace(created_at=math.inf)
        jobs = jobs[bisect_right(jobs, key, key=attrgetter("key")) :]
    if not (is_own_project and capped.in_quota):
        jobs = list(filter(account.borrows, jobs))
    return [job for job in reversed(jobs) if job.preemptible and not job.cannot_yield]


def _must_give_up_spares(job: RunningJob, account: QuotaAccount, capped: CappedRequest) -> bool:
    request = capped.request
    is_own_project = job.project == request.project
    if request.is_replacement:  # urgent, because it keeps all its other nodes waiting
        return not is_own_project or job.priority <= request.priority
    if is_own_project:
        return job.key > request.key
    return capped.in_quota and (account.share() > 0 or not job.gpus)


def find_victims_over_limit(
    capped: CappedRequest, account: QuotaAccount
) -> list[RunningJob] | None:
    """Return the project's jobs that must end so that ``capped`` stays within the limit.

    None: too few are behind it.
    """
    assert account.project.limit is not None
    excess = account.used_gpus + capped.requirements.gpus * capped.nodes - account.project.limit
    victims = []
    for job in _find_preemptible_jobs(capped, account):
        if excess > 0 and job.gpus:
            excess -= job.gpus
            victims.append(job)
    return victims if excess <= 0 else None


def choose_victims(
    outlook: NodePool,
    capped: CappedRequest,
    count: int,
    tiers: Iterable[list[PreemptionCandidate]],
    barred: Collection[str],
) -> VictimSelection | None:
    """Return ``count`` nodes and the candidates to evict there; None if ``capped`` won't fit.

    Offers one tier after the other until the request fits, and then picks the cheapest nodes.
    ``outlook`` comes from ``NodePool.outlook``, and is not changed.
    """
    requirements = capped.requirements
    vacated = outlook.outlook()
    offered: defaultdict[str, list[PreemptionCandidate]] = defaultdict(list)  # by node
    for tier in tiers:
        for candidate in tier:
            offered[candidate.node].append(candidate)
            vacated.give_back(candidate.job.requirements, [candidate.node])
        fitting = vacated.nodes_with_capacity(requirements, barred)
        if vacated.count_in_largest_domain(fitting, requirements.selector) >= count:
            to_evict = {
                node: _choose_on_node(outlook, requirements, node, offered[node])
                for node in outlook.ids(fitting)
            }
            ranked = _rank_nodes(to_evict, count, capped.request.avoided_nodes)
            nodes = outlook.choose_domain(ranked, requirements.selector, count)
            evicted = tuple(candidate for node in nodes for candidate in to_evict[node])
            return VictimSelection(tuple(nodes), evicted)
    return None


def _choose_on_node(
    pool: NodePool, requirements: NodeRequirements, node: str, candidates: list[PreemptionCandidate]
) -> list[PreemptionCandidate]:
    """Return cheap candidates on one node whose eviction makes room for ``requirements``.

    All of them together must be enough. The dearest ones stay as long as the rest frees enough.
    """
    surplus = pool.free_on(node) - pool.vector(requirements) + ROUNDING
    surplus += sum(pool.vector(candidate.job.requirements) for candidate in candidates)
    evicted = []
    cheapest_first = sorted(
        candidates, key=lambda one: (one.free_at, one.cost, -one.job.created_at)
    )
    for candidate in reversed(cheapest_first):
        surplus_without = surplus - pool.vector(candidate.job.requirements)
        if min(surplus_without.tolist()) >= 0:
            surplus = surplus_without
        else:
            evicted.append(candidate)
    return evicted


def _rank_nodes(
    to_evict: dict[str, list[PreemptionCandidate]], count: int, avoided: Collection[str]
) -> list[str]:
    """Sort the nodes by the price of their victims. One victim's cost is spread over its nodes."""
    nodes_freed_by = Counter(one.job.id for candidates in to_evict.values() for one in candidates)

    def price(node: str) -> tuple[float, ...]:
        free_at = cost = 0.0
        oldest_at = math.inf
        for one in to_evict[node]:
            free_at = max(free_at, one.free_at)
            cost += one.cost / min(count, nodes_freed_by[one.job.id])
            oldest_at = min(oldest_at, one.job.created_at)
        return free_at, node in avoided, cost, len(to_evict[node]), -oldest_at

    return sorted(to_evict, key=price)
