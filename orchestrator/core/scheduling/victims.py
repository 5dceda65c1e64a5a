"""Chooses the nodes for a waiting job together with the jobs that must leave them. PURE.

Invariants
- A victim is strictly behind the waiting job, as both will stand after the swap. So it cannot take
  the capacity back.
- There are victims only if the job then fits.
- Those furthest behind are offered first. Among them, the cheapest go.

The waiting job's request is the ``bid``. A holder is a job that holds nodes. A project's share is
its borrowed GPUs per weight.

A borrower uses GPUs beyond its project's quota. A holder's ``key`` is its place in its project's
queue: by priority, then level, then age. The level rises with a job's run time, if the queue's
order uses that. A request is overdue after the longest allowed wait. A job cannot be preempted
during its minimum run. A holder ``stays`` if it cannot make room at the moment, ``moves`` if it can
change nodes without losing a step, and can give up ``surplus_nodes`` by shrinking. Its ``idle``
nodes are spares.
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

    ``need`` may name fewer GPU types than the request, and ``nodes`` may be lower. ``in_quota``:
    False if it borrows.
    """

    request: PlacementRequest
    need: NodeRequirements
    nodes: int
    in_quota: bool


class PreemptionCandidate(NamedTuple):
    """The capacity of one holder on one node.

    ``cost``: of interrupting the whole holder; 0 for an idle spare. ``free_at``: the end of the
    holder's minimum run, in Unix seconds; 0 if that is over.
    """

    holder: RunningJob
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
    bid: CappedRequest, shares: QuotaAccounts, now: float
) -> list[list[PreemptionCandidate]]:
    """Return the candidates that ``bid`` may take, in tiers.

    The order is: idle spares, borrowers, jobs within the quota, jobs in their minimum run.
    Borrowers and jobs within the quota have one tier per priority and level.
    """
    tiers: dict[tuple[int, ...], list[PreemptionCandidate]] = {}
    bid_account = shares.account_of(bid.request.project)
    for account in shares.accounts.values():
        behind: Iterable[tuple[RunningJob, tuple[str, ...]]]
        if account is bid_account:
            behind = [(holder, holder.training_nodes) for holder in _find_jobs_behind(bid, account)]
        else:
            behind = _find_preemptible_borrowers(bid, shares, account)
        for holder, nodes in behind:
            if not holder.preemptible or holder.stays:
                continue
            free_at = holder.protected_until if holder.protected_until > now else 0.0
            if free_at:
                tier = tiers.setdefault((_MINIMUM_RUN_TIER,), [])
            else:
                kind = _BORROWERS_TIER if account.borrows(holder) else _IN_QUOTA_TIER
                # A priority means nothing outside its project, so other projects' jobs get the
                # bid's. Tiers sort by their keys: low priorities and high levels go first.
                priority = holder.priority if account is bid_account else bid.request.priority
                tier = tiers.setdefault((kind, priority, -holder.level), [])
            cost = holder.cost
            tier += [PreemptionCandidate(holder, node, cost, free_at) for node in nodes]
    for holder in shares.holders_with_spares:
        account = shares.account_of(holder.project)
        # A holder that is a victim already has been removed from its account.
        if holder in account.holders and _must_give_up_spares(bid, bid_account, account, holder):
            tiers.setdefault((_SPARES_TIER,), []).extend(
                PreemptionCandidate(holder, node, cost=0.0, free_at=0.0)
                for node in sorted(holder.idle)
            )
    return [candidates for _, candidates in sorted(tiers.items())]


def _must_give_up_spares(
    bid: CappedRequest, bid_account: QuotaAccount, holder_account: QuotaAccount, holder: RunningJob
) -> bool:
    """Return whether ``bid`` may take the idle spares of ``holder``."""
    request = bid.request
    is_same_project = holder_account is bid_account
    if request.replaces:  # urgent, because it keeps all its other nodes waiting
        return not is_same_project or holder.priority <= request.priority
    if is_same_project:
        return holder.key > request.key  # the holder is behind it in the queue's order
    if bid.in_quota or request.overdue:
        # It beats all that no quota covers: a project that borrows, or a job without GPUs.
        return holder_account.share() > 0 or not holder.gpus
    # Among borrowers, its project must still have the lower share afterward.
    return 0 < bid_account.share(bid.need.gpus * bid.nodes) < holder_account.share()


def _find_jobs_behind(bid: CappedRequest, account: QuotaAccount) -> Iterator[RunningJob]:
    """Return the holders of the bid's own project that rank behind it, the last first."""
    key = bid.request.key
    # If the queue has levels, a job of the same priority and level is not behind just for being
    # younger. It soon reaches the next level anyway.
    if key.level:
        key = key._replace(created_at=math.inf)
    first_behind = bisect_right(account.holders, key, key=attrgetter("key"))
    behind = account.holders[first_behind:]
    if account.project.quota and not bid.in_quota:  # a borrower displaces only borrowers
        behind = list(filter(account.borrows, behind))
    return reversed(behind)


def _find_preemptible_borrowers(
    bid: CappedRequest, shares: QuotaAccounts, other: QuotaAccount
) -> Iterator[tuple[RunningJob, tuple[str, ...]]]:
    """Yield the borrowers of the ``other`` project that must make room, the last first.

    Each comes with the nodes that it may lose. A bid within its quota beats every borrower. An
    overdue bid beats all but those that are overdue too, and older. Any other bid takes only so
    much that the other project keeps at least as high a share as its own.
    """
    request = bid.request
    bid_share = shares.account_of(bid.request.project).share(bid.need.gpus * bid.nodes)
    # The other project can lose this many GPUs, and still have no lower share.
    excess_gpus = (other.share() - bid_share) * other.project.weight + ROUNDING
    if not (bid.in_quota or request.overdue or 0 < bid_share <= other.share()):
        return
    for holder in filter(other.borrows, reversed(other.holders)):
        nodes = holder.training_nodes
        # A job that can shrink keeps as many nodes as its quota covers. It offers those that it
        # shares with the fewest other jobs, because they are of most use.
        if holder.surplus_nodes:
            most_shared_first = sorted(nodes, key=lambda node: -shares.job_count_by_node[node])
            nodes = tuple(most_shared_first[other.count_covered_nodes(holder) :])
        is_more_overdue = request.overdue and (
            not holder.overdue or holder.key.submission_order > request.key.submission_order
        )
        if bid.in_quota or is_more_overdue:
            yield holder, nodes
        elif excess_gpus < 1:
            return
        elif holder.preemptible and holder.gpus and not holder.overdue:
            excess_nodes = int(excess_gpus // holder.need.gpus)
            if excess_nodes >= len(nodes):
                count = len(nodes)
            else:  # it may only shrink
                count = min(excess_nodes, holder.surplus_nodes, bid.nodes)
            if count:
                excess_gpus -= holder.need.gpus * count
                yield holder, nodes[-count:]


def find_victims_over_limit(bid: CappedRequest, account: QuotaAccount) -> list[RunningJob] | None:
    """Return the project's jobs that must end so that ``bid`` stays within the limit.

    None: too few are behind it.
    """
    assert account.project.limit is not None
    excess_gpus = account.used_gpus + bid.need.gpus * bid.nodes - account.project.limit
    chosen = list[RunningJob]()
    # A bid within the quota also beats jobs ahead of it whose GPU types have no quota.
    borrowers = filter(account.has_no_quota_for, reversed(account.holders)) if bid.in_quota else ()
    candidates = dict.fromkeys((*borrowers, *_find_jobs_behind(bid, account)))  # each only once
    for holder in candidates:
        if excess_gpus > 0 and holder.preemptible and not holder.stays and holder.need.gpus:
            excess_gpus -= holder.gpus
            chosen.append(holder)
    return chosen if excess_gpus <= 0 else None


def choose_victims(
    before: NodePool,
    after: NodePool,
    bid: CappedRequest,
    count: int,
    tiers: Callable[[], CandidateTiers],
    barred: Collection[str],
) -> VictimSelection | None:
    """Return ``count`` nodes for ``bid`` and the candidates to evict there; None if it cannot fit.

    Frees one tier of candidates after the other in the pool ``after``, until the bid fits. Then it
    picks the cheapest nodes. The pool ``before`` starts out equal, and is not changed. Both come
    from ``NodePool.outlook``.
    """
    offered: list[PreemptionCandidate] = []
    for tier in _yield_empty_tier_first(tiers):
        offered += tier
        after.give_back((candidate.holder.need, candidate.node) for candidate in tier)
        fitting = after.nodes_with_capacity(bid.need, barred)
        if after.count_in_largest_domain(fitting, bid.need.selector) >= count:
            candidates_by_node: dict[str, list[PreemptionCandidate]] = {}
            for candidate in offered:
                candidates_by_node.setdefault(candidate.node, []).append(candidate)
            domains = after.split_by_domain(fitting, bid.need.selector, count)
            return min(
                (
                    _choose_cheapest(before, bid, count, nodes, candidates_by_node)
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
    bid: CappedRequest,
    count: int,
    nodes: list[str],
    candidates_by_node: dict[str, list[PreemptionCandidate]],
) -> VictimSelection:
    """Choose the ``count`` nodes of one domain that are the cheapest to free for ``bid``.

    A victim that frees several useful nodes spreads its cost over them.
    """
    to_evict = {
        node: _choose_on_node(pool, bid.need, node, candidates_by_node.get(node, []))
        for node in nodes
    }
    nodes_freed_by = Counter(
        candidate.holder.id for candidates in to_evict.values() for candidate in candidates
    )

    def rank_node(node: str) -> tuple[object, ...]:
        free_at, _whole_cost, *tie_breakers = _compute_price(to_evict[node])
        spread_cost = sum(
            candidate.cost / min(count, nodes_freed_by[candidate.holder.id])
            for candidate in to_evict[node]
        )
        return free_at, node in bid.request.avoided, spread_cost, *tie_breakers

    chosen = sorted(nodes, key=rank_node)[:count]
    evicted = tuple(candidate for node in chosen for candidate in to_evict[node])
    return VictimSelection(tuple(chosen), evicted)


def _compute_price(candidates: Sequence[PreemptionCandidate]) -> _EvictionPrice:
    """Return the price of evicting these candidates together."""
    if not candidates:
        return _FREE
    # Each job counts once, with its dearest candidate.
    cheapest_first = sorted(candidates, key=attrgetter("cost"))
    cost_by_job = {candidate.holder.id: candidate.cost for candidate in cheapest_first}
    return _EvictionPrice(
        free_at=max(candidate.free_at for candidate in candidates),
        cost=sum(cost_by_job.values()),
        victim_count=len(cost_by_job),
        negated_created_at=-min(candidate.holder.created_at for candidate in candidates),
        first_victim_id=candidates[0].holder.id,
    )


def _choose_on_node(
    pool: NodePool, need: NodeRequirements, node: str, candidates: list[PreemptionCandidate]
) -> list[PreemptionCandidate]:
    """Return cheap candidates on one node whose eviction makes room for ``need``.

    All of them together must be enough. Amounts have one value per resource of the pool.
    """
    lacking = [
        wanted - free - ROUNDING
        for wanted, free in zip(pool.vector(need), pool.free_on(node), strict=True)
    ]
    if max(lacking) <= 0:
        return []
    if len(candidates) == 1:
        return candidates
    candidates = sorted(candidates, key=lambda one: (one.free_at, one.cost, -one.holder.created_at))
    amounts = [pool.vector(candidate.holder.need) for candidate in candidates]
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


def plan_evictions(
    pool: NodePool, choice: VictimSelection
) -> list[tuple[RunningJob, PlannedEviction]]:
    """Return the cheapest remedy for each victim. Claims the capacity to which victims move."""
    nodes_by_victim: dict[RunningJob, list[str]] = {}
    for candidate in choice.candidates:
        nodes_by_victim.setdefault(candidate.holder, []).append(candidate.node)
    return [
        (holder, _plan_eviction(pool, holder, tuple(nodes), choice.nodes))
        for holder, nodes in nodes_by_victim.items()
    ]


def _plan_eviction(
    pool: NodePool, holder: RunningJob, nodes: tuple[str, ...], claimed: tuple[str, ...]
) -> PlannedEviction:
    """Return the mildest way for ``holder`` to leave ``nodes``.

    ``claimed``: all nodes of the waiting job, to which the victim must not move.

    In that order, it gives up only spares, moves to other nodes, shrinks, or is suspended.
    """
    lost_training_count = len(set(nodes) - holder.idle)
    if not lost_training_count:
        return PlannedEviction(holder.id, holder.attempt, EvictionKind.SPARE, nodes)
    if holder.moves:
        # New nodes must agree with its old ones in their labels. It uses its own spares first.
        need = holder.need.with_selector(holder.need.selector.agreeing_with(holder.labels))
        elsewhere = pool.nodes_with_capacity(need, {*claimed, *holder.nodes, *holder.barred})
        remaining_spares = holder.idle - set(nodes)
        new_node_count = max(0, lost_training_count - len(remaining_spares))
        if pool.count_in_largest_domain(elsewhere, need.selector) >= new_node_count:
            destinations: list[str] = []
            if new_node_count:  # choose them in a copy of the pool, because they are only claimed
                destinations = pool.outlook().take(need, new_node_count, among=elsewhere) or []
            pool.claim(need, destinations)
            return PlannedEviction(
                holder.id, holder.attempt, EvictionKind.MOVE, nodes, to=tuple(destinations)
            )
        if holder.fewest is not None and len(holder.nodes) - len(nodes) >= holder.fewest:
            return PlannedEviction(holder.id, holder.attempt, EvictionKind.SHRINK, nodes)
    return plan_suspension(holder)


def plan_suspension(holder: RunningJob) -> PlannedEviction:
    return PlannedEviction(holder.id, holder.attempt, EvictionKind.SUSPEND, holder.nodes)
