"""One pass of the gang scheduler. PURE.

Invariants
- A job gets at least ``min_nodes`` nodes of one domain or none, and never more than a node has
  free.
- Replacements come first. Then come jobs within their project's quota, then borrowers, the project
  that borrows least first.
- A job that does not fit claims capacity from jobs behind it. The first job for which that is not
  enough gets the reservation.
"""

import heapq
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from typing import NamedTuple

from orchestrator.nodes.model.node import GPU_TYPE, get_label
from orchestrator.scheduling.model import (
    CapacityClaim,
    Obstacle,
    PlacementRequest,
    RequestShape,
    RunningJob,
    SchedulerConfig,
)
from orchestrator.scheduling.rules import preemption
from orchestrator.scheduling.rules.pool import NodeMask, NodePool
from orchestrator.scheduling.rules.preemption import ClaimBook, Reservation
from orchestrator.scheduling.rules.quota_shares import CappedRequest, QuotaAccounts, cap_request

# These two limit the time of a pass. The next pass does the rest.
MOST_STARTS = 500
MAX_CANDIDATES_PER_PASS = 10_000  # preemption candidates that the searches for victims may look at
SEARCH_COST_IN_CANDIDATES = 50  # each search costs as much as looking at this many more candidates
Queues = dict[str, list[PlacementRequest]]  # by project, each in the project's order


class WaitingRequest(NamedTuple):
    request: PlacementRequest
    obstacle: Obstacle
    in_quota: bool


@dataclass(frozen=True)
class SchedulingResult:
    """The decisions of one pass, and the nodes and quota accounts after them.

    ``placed`` (ids of nodes) and ``claims`` are by job id. ``waiting``: the requests that got no
    nodes, in their order, including those with a claim.
    """

    pool: NodePool
    accounts: QuotaAccounts
    placed: dict[str, list[str]]
    claims: dict[str, CapacityClaim]
    waiting: list[WaitingRequest]


def schedule_jobs(
    requests: Sequence[PlacementRequest],
    running_jobs: Sequence[RunningJob],
    pool: NodePool,
    gpu_types: Mapping[str, str],
    config: SchedulerConfig,
    now: float,
) -> SchedulingResult:
    """Decide which requests get nodes, which claim them from other jobs, and which must wait.

    Changes ``pool``. ``gpu_types``: the GPU type of each node that has GPUs, also if it takes no
    jobs.
    """
    for job in running_jobs:
        pool.expect_free(job.requirements, job.releasing_nodes + (job.nodes if job.leaving else ()))
    running = {job.id: job for job in running_jobs if not job.leaving}
    accounts = QuotaAccounts(config, running.values(), gpu_types, pool.gpus_by_type)
    return _SchedulerPass(running, pool, accounts, now).run(requests)


class _SchedulerPass:
    """The working state of one call of ``schedule_jobs``. Start with ``run``."""

    def __init__(
        self, running: Mapping[str, RunningJob], pool: NodePool, accounts: QuotaAccounts, now: float
    ) -> None:
        self._running = running
        self._pool = pool
        self._accounts = accounts
        self._now = now
        self._book = ClaimBook(pool, accounts, now)
        self._placed: dict[str, list[str]] = {}
        self._waiting: list[WaitingRequest] = []
        self._reservation: Reservation | None = None
        self._held_back: dict[str, Obstacle] = {}  # by job id
        # Equal requests further back meet the same obstacle, which keeps a long queue fast.
        self._refused_shapes: dict[RequestShape, Obstacle] = {}
        self._search_budget = MAX_CANDIDATES_PER_PASS

    def run(self, requests: Sequence[PlacementRequest]) -> SchedulingResult:
        ordered = sorted(requests, key=attrgetter("key"))
        self._book.resume(ordered, self._running)
        queues = self._serve_replacements(ordered)
        for queue in queues.values():
            self._held_back |= self._accounts.find_held_back(queue)
        borrowers = self._serve_quotas(queues)
        self._refused_shapes.clear()  # a borrower may use other GPU types than its quota's
        for request in self._order_by_share(borrowers):
            self._serve_borrower(request)
        return SchedulingResult(
            self._pool, self._accounts, self._placed, self._book.claims, self._waiting
        )

    # the order

    def _serve_replacements(self, requests: Sequence[PlacementRequest]) -> Queues:
        """Give free nodes to the jobs that must replace some, whatever their quota and limit.

        Return the requests that still need nodes.
        """
        queues: Queues = {}
        for request in requests:
            if not (request.is_replacement and self._place(_uncapped(request, in_quota=True))):
                queues.setdefault(request.project, []).append(request)
        return queues

    def _serve_quotas(self, queues: Queues) -> Queues:
        """Serve the requests that fit into their project's quota, and return the others."""
        with_quota = [name for name in queues if self._accounts[name].project.quota]
        borrowers: Queues = queues | {name: [] for name in with_quota}
        for request in heapq.merge(
            *(queues[name] for name in with_quota), key=attrgetter("key.across_projects")
        ):
            if capped := self._fit_into_quota(request):
                self._serve(capped)
            else:
                borrowers[request.project].append(request)
        return borrowers

    def _fit_into_quota(self, request: PlacementRequest) -> CappedRequest | None:
        """Return as much of a request as its project's quota covers; None if that is too little."""
        account = self._accounts[request.project]
        growing = None if request.is_replacement else self._running.get(request.id)
        if growing and account.borrows(growing):
            return None
        if claimant := self._book.claimants.get(request.id):  # the account counts it already
            return None if account.borrows(claimant) else _uncapped(request, in_quota=True)
        if not request.requirements.gpus or request.only_spares or request.id in self._held_back:
            return None
        return cap_request(request, account.quota_left(request.key), in_quota=True)

    def _order_by_share(self, queues: Queues) -> Iterator[PlacementRequest]:
        """Merge the projects' queues of borrowers into one fair order.

        Next is always the project that would borrow least for its weight if its first request were
        served. Overdue requests go before all others.
        """

        def rank(request: PlacementRequest) -> tuple[object, ...]:
            if request.overdue:
                return 0, request.created_at
            gpus = request.requirements.gpus * request.min_nodes
            return 1, self._accounts[request.project].share(gpus), request.key.across_projects

        # ``merge`` ranks a project's next request only after the one before it was served.
        return heapq.merge(*queues.values(), key=rank)

    def _serve_borrower(self, request: PlacementRequest) -> None:
        is_claimant = request.id in self._book.claimants
        may_borrow = request.preemptible or request.is_replacement or not request.requirements.gpus
        capped: CappedRequest | None = _uncapped(request, in_quota=False)
        if request.id in self._held_back:
            capped = None
        elif self._accounts.has_quotas and not may_borrow and not is_claimant:
            allowed = self._accounts.left_for_unpreemptible(request.project)
            capped = cap_request(request, allowed, in_quota=False)
        if capped:
            self._serve(capped)
        else:
            obstacle = self._held_back.get(request.id, Obstacle.QUOTA)
            self._waiting.append(WaitingRequest(request, obstacle, in_quota=False))

    # one request

    def _serve(self, capped: CappedRequest) -> None:
        """Try to get nodes for a request. If it gets none, it waits."""
        request = capped.request
        obstacle = None
        if len(self._placed) >= MOST_STARTS:
            obstacle = Obstacle.NEXT_PASS
        elif request.id in self._book.claimants:
            # At the limit, its victims in the project must leave first.
            if self._accounts[request.project].gpus_below_limit >= 0:
                self._place(capped)
        elif obstacle := self._refused_shapes.get(request.shape) or self._place_or_claim(capped):
            self._refused_shapes[request.shape] = obstacle
        if request.id not in self._placed:
            self._waiting.append(
                WaitingRequest(request, obstacle or Obstacle.CAPACITY, capped.in_quota)
            )

    def _place_or_claim(self, capped: CappedRequest) -> Obstacle | None:
        """Return what is in a request's way; None if it has got nodes or a claim that binds."""
        request = capped.request
        account = self._accounts[request.project]
        gpus = capped.requirements.gpus
        if gpus and account.gpus_below_limit < gpus * capped.nodes:
            nodes = int(account.gpus_below_limit // gpus)
            if nodes < request.min_nodes:
                return self._claim_within_limit(capped._replace(nodes=request.min_nodes))
            capped = capped._replace(nodes=nodes)
        if self._place(capped):
            return None
        if request.only_spares:  # no job makes room for spares
            return Obstacle.CAPACITY
        may_preempt = capped.in_quota or request.preemptible or request.is_replacement
        if account.project.quota and gpus and not may_preempt:
            # This job cannot be preempted, so it would push jobs ahead of it out of the quota. That
            # is allowed for GPUs that are idle, but not by preempting or reserving.
            return Obstacle.QUOTA
        if not self._pool.can_ever_fit(capped.requirements, request.min_nodes):
            return Obstacle.CAPACITY
        claim = self._claim(capped, over_limit=())
        if claim is None and self._reservation is None:
            tiers = preemption.list_candidates(capped, self._accounts, self._now)
            self._reservation = Reservation(capped, self._pool, chain(*tiers))
        return None if claim and claim.binds else Obstacle.CAPACITY

    def _claim_within_limit(self, capped: CappedRequest) -> Obstacle | None:
        """Preempt jobs of the request's own project, so that it fits under the project's limit."""
        request = capped.request
        over_limit = preemption.find_victims_over_limit(capped, self._accounts[request.project])
        if request.only_spares or over_limit is None:
            return Obstacle.LIMIT
        claim = self._claim(capped, over_limit)
        return None if claim and claim.binds else Obstacle.LIMIT

    def _place(self, capped: CappedRequest) -> bool:
        """Place a request on free capacity, and return whether that has worked.

        It gets as many nodes as it wants and can have, but never fewer than ``min_nodes``.
        """
        request = capped.request
        if request.id in self._book.claims:
            return self._place_claimant(capped)
        free = self._find_free_nodes(capped)
        available = self._pool.count_in_largest_domain(free, capped.requirements.selector)
        if available < request.min_nodes:
            return False
        self._placed[request.id] = self._pool.take(
            capped.requirements,
            request.round_down(min(capped.nodes, available)),
            avoided=request.avoided_nodes,
            spares=request.spares,
            among=free,
            machines=request.machines,
            warm=request.warm_nodes,
        )
        self._accounts.charge(request, self._placed[request.id])
        return True

    def _place_claimant(self, capped: CappedRequest) -> bool:
        """Place a claimant on its claimed nodes, or on others if those are free sooner."""
        request = capped.request
        claimed = self._book.claims[request.id].nodes
        # Its project is charged for the claimed nodes, so it must stay with their GPU types.
        gpu_types = frozenset(get_label(self._pool.node(node).labels, GPU_TYPE) for node in claimed)
        selector = request.requirements.selector.only_gpu_types(gpu_types)
        requirements = request.requirements.with_selector(selector)
        self._pool.drop_claim(requirements, claimed)
        free = self._pool.nodes_with_capacity(requirements) & self._pool.mask(claimed)
        if free.sum() < len(claimed):
            free |= self._find_free_nodes(capped._replace(requirements=requirements))
        if self._pool.count_in_largest_domain(free, selector) < len(claimed):
            self._pool.claim(requirements, claimed)
            return False
        self._placed[request.id] = self._pool.take(requirements, len(claimed), among=free)
        del self._book.claims[request.id]
        return True

    def _find_free_nodes(self, capped: CappedRequest) -> NodeMask:
        reservation = self._find_reservation_against(capped)
        return self._pool.nodes_with_capacity(
            capped.requirements,
            capped.request.barred_nodes,
            reservation.capacity if reservation else 0.0,
        )

    def _find_reservation_against(self, capped: CappedRequest) -> Reservation | None:
        reservation = self._reservation
        return reservation if reservation and not reservation.admits(capped) else None

    def _claim(
        self, capped: CappedRequest, over_limit: Sequence[RunningJob]
    ) -> CapacityClaim | None:
        """Search for victims, and claim their capacity. The jobs ``over_limit`` end in any case."""
        if self._search_budget < 0:
            return None
        self._search_budget -= SEARCH_COST_IN_CANDIDATES
        request = capped.request
        outlook = self._pool.outlook()
        for job in over_limit:
            outlook.give_back(job.requirements, job.nodes)
        reservation = self._find_reservation_against(capped)
        barred = request.barred_nodes.union(reservation.nodes if reservation else ())
        # Try for all wanted nodes first, then for the fewest that it can use.
        for count in sorted({request.round_down(capped.nodes), request.min_nodes}, reverse=True):
            tiers = self._offer_candidates(capped, over_limit)
            if selection := preemption.choose_victims(outlook, capped, count, tiers, barred):
                return self._book.add(request, selection, over_limit)
        return None

    def _offer_candidates(
        self, capped: CappedRequest, over_limit: Sequence[RunningJob]
    ) -> Iterator[list[preemption.PreemptionCandidate]]:
        yield []  # jobs that leave anyway may free enough, which saves the costly list
        tiers = preemption.list_candidates(capped, self._accounts, self._now)
        self._search_budget -= sum(map(len, tiers))
        for tier in tiers:
            yield [candidate for candidate in tier if candidate.job not in over_limit]


def _uncapped(request: PlacementRequest, in_quota: bool) -> CappedRequest:
    return CappedRequest(request, request.requirements, request.nodes, in_quota)
