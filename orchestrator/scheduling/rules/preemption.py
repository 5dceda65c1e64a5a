"""Makes room for a waiting job: chooses the jobs that must leave, and keeps capacity for it. PURE.

A "claim" is capacity that belongs to a waiting job while its victims leave. A "reservation" keeps
capacity for the first waiting job, so that smaller jobs cannot starve it.

Invariants
- A victim is behind the waiting job in their project, or it borrows GPUs and the waiting job is
  within its quota. That still holds after the swap, so a victim cannot take the capacity back.
- There are victims only if the job then fits.
- Those furthest behind are offered first. Among them, the cheapest go.
- Claimed capacity belongs to the job until it starts, stops waiting, or a victim cannot leave.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import IntEnum, auto
from operator import attrgetter
from typing import NamedTuple

from orchestrator.scheduling.model import (
    ROUNDING,
    CapacityClaim,
    EvictionKind,
    NodeRequirements,
    PlacementRequest,
    PlannedEviction,
    RunningJob,
)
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


class Reservation:
    """The nodes that a waiting job will use, and the free capacity that others must leave there.

    ``candidates``: what the job could preempt. The nodes are those that would then lack least.
    """

    def __init__(
        self, waiting: CappedRequest, pool: NodePool, candidates: Iterable[PreemptionCandidate]
    ) -> None:
        self._waiting = waiting
        later = pool.outlook()
        for candidate in candidates:
            later.give_back(candidate.job.requirements, [candidate.node])
        request = waiting.request
        self.nodes = later.find_closest_to_fitting(
            waiting.requirements, request.min_nodes, request.barred_nodes
        )
        self.capacity = pool.capacity_to_keep(later, waiting.requirements, self.nodes)

    def admits(self, other: CappedRequest) -> bool:
        """Return whether ``other`` may use the capacity, because the waiting job can preempt it."""
        is_same_project = other.request.project == self._waiting.request.project
        is_weaker = is_same_project or (self._waiting.in_quota and not other.in_quota)
        return is_weaker and other.request.preemptible and not other.request.only_spares


CONFIRM_S = 2.0  # before victims are asked: Ray may not list capacity yet that has just become free
CLAIM_TIMEOUT_S = 1200.0  # for victims to leave, or to begin their final save


class _Victim(NamedTuple):
    job: RunningJob
    eviction: PlannedEviction

    @property
    def is_suspended(self) -> bool:
        return self.eviction.remedy is EvictionKind.SUSPEND

    @property
    def leaving_nodes(self) -> list[str]:
        return [node for node in self.job.nodes if self.is_suspended or node in self.eviction.nodes]

    @property
    def can_leave(self) -> bool:
        if self.is_suspended:
            return self.job.preemptible and not self.job.failed_to_yield
        return bool(self.job.spare_nodes) or not self.job.cannot_yield  # else it needs the spare


class ClaimBook:
    """The claims of one pass. It books each in the ``pool`` and in the ``accounts``.

    ``claims`` and ``claimants`` are by job id. A claimant is the job as if it held its claimed
    nodes. Its project pays for them already.
    """

    def __init__(self, pool: NodePool, accounts: QuotaAccounts, now: float) -> None:
        self._pool = pool
        self._accounts = accounts
        self._now = now
        self.claims: dict[str, CapacityClaim] = {}
        self.claimants: dict[str, RunningJob] = {}
        self._free_at: dict[str, float] = {}  # by node id: when its victims' minimum runs end

    def add(
        self,
        request: PlacementRequest,
        selection: VictimSelection,
        over_limit: Iterable[RunningJob],
    ) -> CapacityClaim:
        """Give the request a new claim. The jobs ``over_limit`` are suspended too.

        The claim binds only once no victim is in its minimum run.
        """
        nodes_by_job: defaultdict[RunningJob, list[str]] = defaultdict(list)
        for candidate in selection.candidates:
            nodes_by_job[candidate.job].append(candidate.node)
        victims = [_plan_eviction(job, nodes) for job, nodes in nodes_by_job.items()]
        victims += [_plan_eviction(job, job.nodes) for job in over_limit]
        # A victim that only gives up a spare keeps training, so its minimum run does not matter.
        suspended = [victim.job for victim in victims if victim.is_suspended]
        # The nodes may also depend on the victims of an earlier claim.
        free_at = max(
            *(job.protected_until for job in suspended),
            *(self._free_at.get(node, 0.0) for node in selection.nodes),
            self._now,
        )
        binds = free_at == self._now
        due_at = self._now + CONFIRM_S if binds and suspended else free_at
        for victim in () if binds else victims:
            self._free_at |= dict.fromkeys(victim.eviction.nodes, due_at)
        evictions = tuple(victim.eviction for victim in victims)
        claim = CapacityClaim(selection.nodes, evictions, due_at, binds)
        self._book(request, claim, victims)
        return claim

    def resume(
        self, requests: Sequence[PlacementRequest], running: Mapping[str, RunningJob]
    ) -> None:
        """Book the saved claims that still hold, with the victims that have not left yet."""
        saved = [(one, one.claim) for one in requests if one.claim and one.claim.binds]
        claimed_nodes = {node for _, claim in saved for node in claim.nodes}
        if not claimed_nodes:
            return
        # Judge by our own books, because Ray lists a victim's capacity only a moment after it left.
        books = self._pool.emptied()
        for job in running.values():
            if not claimed_nodes.isdisjoint(job.nodes):
                books.occupy(job.requirements, job.nodes)
        for request, claim in saved:
            victims = _find_remaining_victims(claim, running)
            vacated = books.outlook()
            for victim in victims:
                vacated.give_back(victim.job.requirements, victim.leaving_nodes)
            fitting = vacated.nodes_with_capacity(request.requirements, request.barred_nodes)
            fits = (fitting & books.mask(claim.nodes)).sum() == len(claim.nodes)
            if fits and self._still_holds(request, claim, victims):
                self._book(request, claim, victims)
                vacated.occupy(request.requirements, claim.nodes)
                books = vacated

    def _still_holds(
        self, request: PlacementRequest, claim: CapacityClaim, victims: Sequence[_Victim]
    ) -> bool:
        """Return whether a claim still suits the request, its victims, the quotas and the limit."""
        if not claim.evictions or not request.min_nodes <= len(claim.nodes) <= request.nodes:
            return False
        is_saving = any(victim.job.is_saving_final_state for victim in victims)
        if self._now - claim.due_at > CLAIM_TIMEOUT_S and not is_saving:
            return False
        account = self._accounts[request.project]
        claimed_gpus = request.requirements.gpus * len(claim.nodes)
        gpus_after = account.used_gpus + claimed_gpus
        for victim in victims:
            owner = self._accounts[victim.job.project]
            is_claimed_already = victim.job not in owner.running_jobs
            if is_claimed_already or not victim.can_leave:
                return False
            if owner is account:
                gpus_after -= victim.job.gpus
            elif victim.is_suspended and not owner.borrows(victim.job):
                return False
        limit = account.project.limit
        return not claimed_gpus or limit is None or gpus_after <= limit

    def _book(
        self, request: PlacementRequest, claim: CapacityClaim, victims: Iterable[_Victim]
    ) -> None:
        for victim in victims:
            self._pool.expect_free(victim.job.requirements, victim.leaving_nodes)
            self._accounts[victim.job.project].remove(victim.job, victim.leaving_nodes)
        self._pool.claim(request.requirements, claim.nodes)
        self.claims[request.id] = claim
        self.claimants[request.id] = self._accounts.charge(request, claim.nodes)


def _plan_eviction(job: RunningJob, nodes: Sequence[str]) -> _Victim:
    """Return how a job leaves these nodes. It is suspended unless all of them are spares."""
    if job.spare_nodes.issuperset(nodes):
        return _Victim(job, PlannedEviction(job.id, job.attempt, EvictionKind.SPARE, tuple(nodes)))
    return _Victim(job, PlannedEviction(job.id, job.attempt, EvictionKind.SUSPEND, job.nodes))


def _find_remaining_victims(
    claim: CapacityClaim, running: Mapping[str, RunningJob]
) -> list[_Victim]:
    """Return the victims whose attempt still holds one of the nodes that it must give up."""
    victims = []
    for eviction in claim.evictions:
        job = running.get(eviction.job_id)
        if job and job.attempt == eviction.attempt and set(job.nodes) & set(eviction.nodes):
            victims.append(_Victim(job, eviction))
    return victims
