"""Chooses the nodes for a waiting job together with the jobs that must leave them. PURE.

Invariants
- A victim is strictly behind the waiting job, as both will stand after the swap. So it cannot take
  the capacity back.
- There are victims only if the job then fits.
- Those furthest behind are offered first. Among them, the cheapest go.

``capped`` is the waiting job's request, as far as its quota allows it. A project's share is
its borrowed GPUs per weight.

A borrower uses GPUs beyond its project's quota. A running job's ``key`` is its place in its
project's queue: by priority, then level, then age. The level rises with a job's run time, if the
queue's order uses that. A request is overdue after the longest allowed wait. A job cannot be
preempted during its minimum run. A job ``cannot_yield`` if it cannot make room at the moment.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from operator import attrgetter, ge, sub
from typing import NamedTuple

from orchestrator.core.model.claims import EvictionKind, PlannedEviction
from orchestrator.core.model.resources import ROUNDING, NodeRequirements
from orchestrator.core.model.workloads import PlacementRequest, RunningJob
from orchestrator.core.scheduling.pool import NodePool
from orchestrator.core.scheduling.quota_shares import QuotaAccount, QuotaAccounts

# Candidates are offered in this order.
_SPARES_TIER = 0
_BORROWERS_TIER = 1
_IN_QUOTA_TIER = 2
_MINIMUM_RUN_TIER = 3


class CappedRequest(NamedTuple):
    """A request as far as its quota allows it.

    ``requirements`` may name fewer GPU types than the request, and ``nodes`` may be lower.
    ``in_quota``: False if it borrows.
    """

    request: PlacementRequest
    requirements: NodeRequirements
    nodes: int
    in_quota: bool


class PreemptionCandidate(NamedTuple):
    """The capacity of one running job on one node.

    ``cost``: of interrupting the whole running job; 0 for an idle spare. ``free_at``: the end of
    the running job's minimum run, in Unix seconds; 0 if that is over.
    """

    running_job: RunningJob
    node: str
    cost: float
    free_at: float


CandidateTiers = Sequence[Sequence[PreemptionCandidate]]


class VictimSelection(NamedTuple):
    """The ids of the nodes that a waiting job claims, and the candidates that must leave them."""

    nodes: tuple[str, ...]
    candidates: tuple[PreemptionCandidate, ...]


class _EvictionPrice(NamedTuple):
    """The sort key of a set of candidates. The lowest is the best to evict."""

    free_at: float
    cost: float
    victim_count: int
    negated_created_at: float  # of the oldest victim, so that younger jobs go first
    first_victim_id: str  # only breaks ties


_FREE = _EvictionPrice(0.0, 0.0, 0, 0.0, "")  # the price of evicting no job


def list_candidates(
    capped: CappedRequest, accounts: QuotaAccounts, now: float
) -> list[list[PreemptionCandidate]]:
    """Return the candidates that ``capped`` may take, in tiers.

    The order is: idle spares, borrowers, jobs within the quota, jobs in their minimum run.
    Borrowers and jobs within the quota have one tier per priority and level.
    """
    tiers: dict[tuple[int, ...], list[PreemptionCandidate]] = {}
    requester_account = accounts.account_of(capped.request.project)
    for account in accounts.accounts.values():
        # The jobs that rank behind the request, each with the nodes that it may lose.
        behind: Iterable[tuple[RunningJob, tuple[str, ...]]]
        if account is requester_account:
            behind = [
                (running_job, running_job.training_nodes)
                for running_job in _find_jobs_behind(capped, account)
            ]
        else:
            behind = _find_preemptible_borrowers(capped, accounts, account)
        for running_job, nodes in behind:
            if not running_job.preemptible or running_job.cannot_yield:
                continue
            # This is when the job's minimum run ends, or 0 if it has ended already.
            free_at = running_job.protected_until if running_job.protected_until > now else 0.0
            if free_at:
                tier = tiers.setdefault((_MINIMUM_RUN_TIER,), [])
            else:
                kind = _BORROWERS_TIER if account.borrows(running_job) else _IN_QUOTA_TIER
                # A priority means nothing outside its project, so other projects' jobs get the
                # request's. Tiers sort by their keys: low priorities and high levels go first.
                priority = (
                    running_job.priority
                    if account is requester_account
                    else capped.request.priority
                )
                tier = tiers.setdefault((kind, priority, -running_job.level), [])
            cost = running_job.cost
            tier += [PreemptionCandidate(running_job, node, cost, free_at) for node in nodes]
    for running_job in accounts.jobs_with_spares:
        account = accounts.account_of(running_job.project)
        # A running job that is a victim already has been removed from its account.
        if running_job in account.running_jobs and _must_give_up_spares(
            capped, requester_account, account, running_job
        ):
            tiers.setdefault((_SPARES_TIER,), []).extend(
                PreemptionCandidate(running_job, node, cost=0.0, free_at=0.0)
                for node in sorted(running_job.spare_nodes)
            )
    return [candidates for _, candidates in sorted(tiers.items())]


def _must_give_up_spares(
    capped: CappedRequest,
    requester_account: QuotaAccount,
    owner_account: QuotaAccount,
    running_job: RunningJob,
) -> bool:
    """Return whether ``capped`` may take the idle spares of ``running_job``."""
    request = capped.request
    is_same_project = owner_account is requester_account
    if request.is_replacement:  # urgent, because it keeps all its other nodes waiting
        return not is_same_project or running_job.priority <= request.priority
    if is_same_project:
        return running_job.key > request.key  # the running job is behind it in the queue's order
    if capped.in_quota or request.overdue:
        # It beats all that no quota covers: a project that borrows, or a job without GPUs.
        return owner_account.share() > 0 or not running_job.gpus
    # Among borrowers, its project must still have the lower share afterward.
    return (
        0 < requester_account.share(capped.requirements.gpus * capped.nodes) < owner_account.share()
    )


def _find_jobs_behind(capped: CappedRequest, account: QuotaAccount) -> Iterator[RunningJob]:
    """Return the running jobs of the request's own project that rank behind it, the last first."""
    key = capped.request.key
    # If the queue has levels, a job of the same priority and level is not behind just for being
    # younger. It soon reaches the next level anyway.
    if key.level:
        key = key._replace(created_at=math.inf)
    first_behind = bisect_right(account.running_jobs, key, key=attrgetter("key"))
    behind = account.running_jobs[first_behind:]
    if account.project.quota and not capped.in_quota:  # a borrower displaces only borrowers
        behind = list(filter(account.borrows, behind))
    return reversed(behind)


def _find_preemptible_borrowers(
    capped: CappedRequest, accounts: QuotaAccounts, other: QuotaAccount
) -> Iterator[tuple[RunningJob, tuple[str, ...]]]:
    """Yield the borrowers of the ``other`` project that must make room, the last first.

    Each comes with the nodes that it may lose. A request within its quota beats every borrower. An
    overdue request beats all but those that are overdue too, and older. Any other request takes
    only so much that the other project keeps at least as high a share as its own.
    """
    request = capped.request
    # This is the share that the request's project would have with the requested GPUs.
    share_if_granted = accounts.account_of(capped.request.project).share(
        capped.requirements.gpus * capped.nodes
    )
    # The other project can lose this many GPUs, and still have no lower share.
    excess_gpus = (other.share() - share_if_granted) * other.project.weight + ROUNDING
    if not (capped.in_quota or request.overdue or 0 < share_if_granted <= other.share()):
        return
    for running_job in filter(other.borrows, reversed(other.running_jobs)):
        nodes = running_job.training_nodes
        is_more_overdue = request.overdue and (
            not running_job.overdue
            or running_job.key.submission_order > request.key.submission_order
        )
        if capped.in_quota or is_more_overdue:
            yield running_job, nodes
        # The remaining branches compete by share, and take nodes until ``excess_gpus`` is used up.
        elif excess_gpus < 1:
            return
        elif running_job.preemptible and not running_job.overdue:
            gpus = running_job.requirements.gpus * len(nodes)
            if 0 < gpus <= excess_gpus:
                excess_gpus -= gpus
                yield running_job, nodes


def find_victims_over_limit(
    capped: CappedRequest, account: QuotaAccount
) -> list[RunningJob] | None:
    """Return the project's jobs that must end so that ``capped`` stays within the limit.

    None: too few are behind it.
    """
    assert account.project.limit is not None
    excess_gpus = (
        account.used_gpus + capped.requirements.gpus * capped.nodes - account.project.limit
    )
    chosen = list[RunningJob]()
    # A request within the quota also beats jobs ahead of it whose GPU types have no quota.
    borrowers = (
        filter(account.has_no_quota_for, reversed(account.running_jobs)) if capped.in_quota else ()
    )
    candidates = dict.fromkeys((*borrowers, *_find_jobs_behind(capped, account)))  # each only once
    for running_job in candidates:
        if (
            excess_gpus > 0
            and running_job.preemptible
            and not running_job.cannot_yield
            and running_job.requirements.gpus
        ):
            excess_gpus -= running_job.gpus
            chosen.append(running_job)
    return chosen if excess_gpus <= 0 else None


def choose_victims(
    before: NodePool,
    after: NodePool,
    capped: CappedRequest,
    count: int,
    tiers: Callable[[], CandidateTiers],
    barred: Collection[str],
) -> VictimSelection | None:
    """Return ``count`` nodes and the candidates to evict there; None if ``capped`` won't fit.

    Frees one tier of candidates after the other in the pool ``after``, until the request fits. Then
    it picks the cheapest nodes. The pool ``before`` starts out equal, and is not changed. Both come
    from ``NodePool.outlook``.
    """
    offered: list[PreemptionCandidate] = []
    # The first round frees nothing, so a request that fits already never builds the costly tiers.
    for tier in _yield_empty_tier_first(tiers):
        offered += tier
        after.give_back((candidate.running_job.requirements, candidate.node) for candidate in tier)
        fitting = after.nodes_with_capacity(capped.requirements, barred)
        if after.count_in_largest_domain(fitting, capped.requirements.selector) >= count:
            candidates_by_node: dict[str, list[PreemptionCandidate]] = {}
            for candidate in offered:
                candidates_by_node.setdefault(candidate.node, []).append(candidate)
            # All nodes of a job must be in one domain, such as a rack. Price each domain that has
            # enough nodes.
            domains = after.split_by_domain(fitting, capped.requirements.selector, count)
            return min(
                (
                    _choose_cheapest(before, capped, count, nodes, candidates_by_node)
                    for nodes in domains
                ),
                key=lambda choice: _compute_price(choice.candidates),
            )
    return None


def _yield_empty_tier_first(
    tiers: Callable[[], CandidateTiers],
) -> Iterator[Sequence[PreemptionCandidate]]:
    """Yield an empty tier, and call ``tiers`` only if the caller goes on after that.

    So the costly list of candidates is not built for a job that fits without new victims.
    """
    yield ()
    yield from tiers()


def _choose_cheapest(
    pool: NodePool,
    capped: CappedRequest,
    count: int,
    nodes: list[str],
    candidates_by_node: dict[str, list[PreemptionCandidate]],
) -> VictimSelection:
    """Choose the ``count`` nodes of one domain that are the cheapest to free for ``capped``.

    A victim that frees several useful nodes spreads its cost over them.
    """
    to_evict = {
        node: _choose_on_node(pool, capped.requirements, node, candidates_by_node.get(node, []))
        for node in nodes
    }
    nodes_freed_by = Counter(
        candidate.running_job.id for candidates in to_evict.values() for candidate in candidates
    )

    def rank_node(node: str) -> tuple[object, ...]:
        free_at, _whole_cost, *tie_breakers = _compute_price(to_evict[node])
        spread_cost = sum(
            candidate.cost / min(count, nodes_freed_by[candidate.running_job.id])
            for candidate in to_evict[node]
        )
        return free_at, node in capped.request.avoided_nodes, spread_cost, *tie_breakers

    chosen = sorted(nodes, key=rank_node)[:count]
    evicted = tuple(candidate for node in chosen for candidate in to_evict[node])
    return VictimSelection(tuple(chosen), evicted)


def _compute_price(candidates: Sequence[PreemptionCandidate]) -> _EvictionPrice:
    """Return the price of evicting these candidates together."""
    if not candidates:
        return _FREE
    # A candidate's cost is that of interrupting its whole job, or 0 for a spare. So each job counts
    # once, with its highest cost, which comes last and overwrites the others.
    cheapest_first = sorted(candidates, key=attrgetter("cost"))
    cost_by_job = {candidate.running_job.id: candidate.cost for candidate in cheapest_first}
    return _EvictionPrice(
        free_at=max(candidate.free_at for candidate in candidates),
        cost=sum(cost_by_job.values()),
        victim_count=len(cost_by_job),
        negated_created_at=-min(candidate.running_job.created_at for candidate in candidates),
        first_victim_id=candidates[0].running_job.id,
    )


def _choose_on_node(
    pool: NodePool, requirements: NodeRequirements, node: str, candidates: list[PreemptionCandidate]
) -> list[PreemptionCandidate]:
    """Return cheap candidates on one node whose eviction makes room for ``requirements``.

    All of them together must be enough. Amounts have one value per resource of the pool.
    """
    lacking = [
        wanted - free - ROUNDING
        for wanted, free in zip(pool.vector(requirements), pool.free_on(node), strict=True)
    ]
    if max(lacking) <= 0:
        return []
    if len(candidates) == 1:
        return candidates
    candidates = sorted(
        candidates, key=lambda one: (one.free_at, one.cost, -one.running_job.created_at)
    )
    amounts = [pool.vector(candidate.running_job.requirements) for candidate in candidates]
    # One option is the cheapest candidate that is enough by itself.
    single_victim = None
    for candidate, freed in zip(candidates, amounts, strict=True):
        if all(map(ge, freed, lacking)):
            single_victim = [candidate]
            break
    if single_victim == candidates[:1]:  # it is the cheapest of all, so nothing beats it
        return candidates[:1]
    # The other option starts by evicting all. Then it lets the dearest ones stay, one by one, as
    # long as the rest frees enough.
    freed_by_all = map(sum, zip(*amounts, strict=True))
    surplus = list(map(sub, freed_by_all, lacking))
    evicted = []
    for candidate, freed in zip(reversed(candidates), reversed(amounts), strict=True):
        if all(map(ge, surplus, freed)):
            surplus = list(map(sub, surplus, freed))
        else:
            evicted.append(candidate)
    if single_victim is None:
        return evicted
    return min(evicted, single_victim, key=_compute_price)


def plan_evictions(choice: VictimSelection) -> list[tuple[RunningJob, PlannedEviction]]:
    """Return each victim with its eviction. It is suspended unless it loses only spares."""
    nodes_by_victim: dict[RunningJob, list[str]] = {}
    for candidate in choice.candidates:
        nodes_by_victim.setdefault(candidate.running_job, []).append(candidate.node)
    return [(victim, _plan_eviction(victim, nodes)) for victim, nodes in nodes_by_victim.items()]


def _plan_eviction(victim: RunningJob, nodes: list[str]) -> PlannedEviction:
    if victim.spare_nodes.issuperset(nodes):
        return PlannedEviction(victim.id, victim.attempt, EvictionKind.SPARE, tuple(nodes))
    return plan_suspension(victim)


def plan_suspension(running_job: RunningJob) -> PlannedEviction:
    return PlannedEviction(
        running_job.id, running_job.attempt, EvictionKind.SUSPEND, running_job.nodes
    )
