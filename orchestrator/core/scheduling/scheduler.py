"""One pass of the gang scheduler. PURE.

Invariants
- A job gets at least ``fewest`` nodes of one domain or none, and never more than a node has free.
- Replacements come first. Then come jobs within their project's quota, then borrowers, the project
  with the lowest share first.
- A job that does not fit claims capacity from jobs behind it. If that is not enough, it reserves
  capacity.
- Claimed capacity belongs to the job until it starts, stops waiting, or a victim cannot leave.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from enum import Enum, auto
from functools import cache, partial
from operator import attrgetter

from orchestrator.core.model.claims import CapacityClaim, EvictionKind, PlannedEviction
from orchestrator.core.model.resources import NodeRequirements, has_capacity, subtract_capacity
from orchestrator.core.model.workloads import (
    PlacementRequest,
    RunningJob,
    SchedulerConfig,
    SchedulerWorkload,
)
from orchestrator.core.scheduling import victims
from orchestrator.core.scheduling.pool import NodePool
from orchestrator.core.scheduling.quota_shares import GpuCounts, QuotaAccounts
from orchestrator.core.scheduling.reservations import (
    BackfillReservation,
    find_barred_nodes,
    reserved_capacity,
)
from orchestrator.core.scheduling.victims import CappedRequest

CONFIRM_S = 2.0  # before victims are asked: Ray may not list capacity yet that has just become free
CLAIM_S = 1200.0  # for victims to leave; more than a final checkpoint may take
# These two limit the time of a pass. The next pass does the rest.
MOST_STARTS = 500
MOST_SEATS = 10_000  # that the searches for victims look at
SEARCH_SEATS = 50  # what a search costs besides its seats
_COMMON = [one.name for one in fields(SchedulerWorkload)]
WarmNodesByJob = Mapping[str, Sequence[str]]  # see ``ClusterView.warm_nodes``


class SchedulingObstacle(Enum):
    """Why a request got nothing, if not for lack of capacity."""

    LIMIT = auto()
    QUOTA = auto()  # it cannot be preempted, so it may not borrow
    NEXT_PASS = auto()


@dataclass
class SchedulingResult:
    """The decisions by job id, and the state after them.

    ``queue``: the requests that got no nodes, in their order.
    """

    pool: NodePool
    shares: QuotaAccounts
    placed: dict[str, list[str]] = field(default_factory=dict)
    claims: dict[str, CapacityClaim] = field(default_factory=dict)
    obstacles: dict[str, SchedulingObstacle] = field(default_factory=dict)
    in_quota: set[str] = field(default_factory=set)
    queue: list[PlacementRequest] = field(default_factory=list)
    reservations: list[BackfillReservation] = field(default_factory=list)


def schedule_jobs(
    requests: Sequence[PlacementRequest],
    holders: Sequence[RunningJob],
    pool: NodePool,
    types: Mapping[str, str],
    rules: SchedulerConfig,
    now: float,
    warm: WarmNodesByJob | None = None,
) -> SchedulingResult:
    """Decide about all requests.

    Changes ``pool``. ``types``: the GPU type of each node that has GPUs, also if it takes no jobs.
    """
    return _SchedulerPass(holders, pool, types, rules, now, warm or {}).run(requests)


class _SchedulerPass:
    def __init__(
        self,
        holders: Sequence[RunningJob],
        pool: NodePool,
        types: Mapping[str, str],
        rules: SchedulerConfig,
        now: float,
        warm: WarmNodesByJob,
    ) -> None:
        self._warm = warm
        self.pool = pool
        self.rules = rules
        self.now = now
        self.holders = {holder.id: holder for holder in holders if not holder.leaving}
        for holder in holders:
            if holder.leaving or holder.releasing:
                pool.expect(holder.need, holder.releasing + holder.nodes * holder.leaving)
        self.shares = QuotaAccounts(rules, self.holders.values(), types, pool.gpus_by_type)
        self.result = SchedulingResult(pool, self.shares)
        self._ending = [holder for holder in self.holders.values() if holder.ends_at < math.inf]
        self._claimants: dict[str, RunningJob] = {}
        # Holders and claimants, to check saved claims.
        self._on_node: dict[str, list[RunningJob]] = {}
        self._held: dict[str, SchedulingObstacle] = {}
        self._promised: dict[str, float] = {}  # node: when the minimum run of its victim ends
        self._gone: dict[str, set[str]] = {}  # victim: the nodes that it leaves
        self._full: set[tuple[NodeRequirements, int]] = set()
        self._searched: set[tuple[object, ...]] = set()
        # Shapes that found neither capacity nor victims.
        self._stuck: set[tuple[object, ...]] = set()
        self._seats = 0

    def run(self, requests: Sequence[PlacementRequest]) -> SchedulingResult:
        ordered = sorted(requests, key=attrgetter("key"))
        claims = [
            (request, request.claim)
            for request in ordered
            if request.claim is not None and request.claim.binds
        ]
        claimed = {node for _, claim in claims for node in claim.nodes}
        for holder in (
            [holder for holder in self.holders.values() if not claimed.isdisjoint(holder.nodes)]
            if claimed
            else ()
        ):
            self._index(holder)
        for request, claim in claims:
            if self._is_binding(request, claim):
                self._book(request, claim)
        queues: dict[str, list[PlacementRequest]] = {}
        for request in ordered:
            if not (
                request.replaces
                and self._start(CappedRequest(request, request.need, request.nodes, True), ())
            ):
                queues.setdefault(request.project, []).append(request)
        for name, queue in queues.items():
            if (self.shares.has_quotas or self.rules.project(name).limit is not None) and not all(
                one.preemptible for one in queue
            ):
                self._held |= {
                    job_id: SchedulingObstacle.LIMIT if limit else SchedulingObstacle.QUOTA
                    for job_id, limit in self.shares.held_back(queue).items()
                }
        borrowers = self._serve_quotas(queues) if self.shares.has_quotas else queues
        self._searched = set()
        self._stuck = set()
        for request in self._by_share(borrowers):
            if request.shape in self._stuck and request.claim is None:
                self.result.queue.append(request)
            else:
                self._serve(self._bid(request, None), request)
        return self.result

    # order

    def _serve_quotas(
        self, queues: dict[str, list[PlacementRequest]]
    ) -> dict[str, list[PlacementRequest]]:
        """Serve the requests that fit into their quota, and return the others."""
        rest = {
            name: [] if self.rules.project(name).quota else queue for name, queue in queues.items()
        }
        fitting = [
            self._may_fit(queue, rest[name]) for name, queue in queues.items() if not rest[name]
        ]
        for request in heapq.merge(*fitting, key=lambda one: one.key[1:]):
            account = self.shares.of(request.project)
            claimant = self._claimants.get(request.id)
            if (
                account.untyped
                and request.shape in self._stuck
                and request.claim is None
                and request.id not in self._held
            ):
                self.result.in_quota.add(request.id)
                self.result.queue.append(request)
                continue
            bid = self._bid(request, self.shares.by_type(account, account.quota_left(request.key)))
            if isinstance(bid, CappedRequest) and not (claimant and account.borrows(claimant)):
                self.result.in_quota.add(request.id)
                self._serve(bid, request)
            else:
                rest[request.project].append(request)
        return rest

    def _may_fit(
        self, queue: list[PlacementRequest], rest: list[PlacementRequest]
    ) -> Iterator[PlacementRequest]:
        """Yield the requests of one project that its quota may cover, and add the others to
        ``rest``.

        Less is left with each one.
        """
        account = self.shares.of(queue[0].project)
        most = math.inf
        for request in queue:
            gpus = request.need.gpus * request.fewest
            if gpus <= most:
                most = max(account.quota_left(request.key).values())
            elif request.claim is None:
                rest.append(request)
                continue
            borrows = (
                request.id in self.holders
                and not request.replaces
                and account.borrows(self.holders[request.id])
            )
            if not borrows and (
                request.id in self._claimants or (0 < gpus <= most and not request.only_spares)
            ):
                yield request
            else:
                rest.append(request)

    def _by_share(self, queues: dict[str, list[PlacementRequest]]) -> Iterator[PlacementRequest]:
        """Yield the borrowers.

        Each time, the project goes first that would have the lowest share.
        """
        if len(queues) == 1:
            yield from next(iter(queues.values()))
            return

        def head(project: str, index: int) -> tuple[float, tuple[object, ...], str, int]:
            request = queues[project][index]
            if request.overdue:
                return -1.0, request.key[2:], project, index
            return (
                self.shares.of(project).share(request.need.gpus * request.fewest),
                request.key[1:],
                project,
                index,
            )

        heads = sorted(head(project, 0) for project, queue in queues.items() if queue)
        while heads:
            *_, project, index = heapq.heappop(heads)
            yield queues[project][index]
            if index + 1 < len(queues[project]):
                heapq.heappush(heads, head(project, index + 1))

    def _bid(
        self, request: PlacementRequest, in_quota: GpuCounts | None
    ) -> CappedRequest | SchedulingObstacle:
        """Cut a request down to the GPUs that it may have.

        ``in_quota``: what its quota has left by type; None for a borrower.
        """
        need = request.need
        nodes = request.nodes
        allowed = in_quota
        if request.id in self._claimants:  # the account counts it already
            return CappedRequest(
                request, need, len(self._claimants[request.id].nodes), in_quota is not None
            )
        if request.id in self._held:
            return self._held[request.id]
        if (
            allowed is None
            and need.gpus
            and self.shares.has_quotas
            and not (request.preemptible or request.replaces)
        ):
            allowed = self.shares.firm_left(self.shares.of(request.project))
        if allowed is not None:
            suitable = {
                kind: int(gpus // need.gpus)
                for kind, gpus in allowed.items()
                if need.selector.allows_gpu(kind)
            }
            nodes = min(nodes, max(suitable.values(), default=nodes if in_quota is None else 0))
            if nodes < request.fewest:
                return SchedulingObstacle.QUOTA
            if min(suitable.values(), default=nodes) < nodes:
                need = need.on(
                    need.selector.only(
                        frozenset(kind for kind, most in suitable.items() if most >= nodes)
                    )
                )
        return CappedRequest(request, need, nodes, in_quota is not None)

    # one request

    def _serve(self, bid: CappedRequest | SchedulingObstacle, request: PlacementRequest) -> None:
        obstacle = bid if isinstance(bid, SchedulingObstacle) else self._try(bid)
        if obstacle is not None:
            self.result.obstacles[request.id] = obstacle
        if request.id not in self.result.placed:
            self.result.queue.append(request)

    def _try(self, bid: CappedRequest) -> SchedulingObstacle | None:
        request = bid.request
        account = self.shares.of(bid.request.project)
        if len(self.result.placed) >= MOST_STARTS:
            return SchedulingObstacle.NEXT_PASS
        if request.id in self._claimants:
            if account.below_limit >= 0:  # else its victims in the project must leave first
                self._start(bid, self.result.reservations)
            return None
        if account.below_limit < bid.need.gpus * bid.nodes and bid.need.gpus:
            below_limit = int(account.below_limit // bid.need.gpus)
            bid = bid._replace(nodes=max(request.fewest, min(bid.nodes, below_limit)))
            if below_limit < request.fewest:
                ending = (
                    None if request.only_spares else victims.find_victims_over_limit(bid, account)
                )
                return (
                    None
                    if ending is not None and self._search(bid, ending)
                    else SchedulingObstacle.LIMIT
                )
        if self._start(bid, self.result.reservations) or request.only_spares:
            return None
        if (
            account.project.quota
            and bid.need.gpus
            and not (bid.in_quota or request.preemptible or request.replaces)
        ):
            # It would push jobs ahead of it out of the quota, which only idle GPUs are worth.
            return SchedulingObstacle.QUOTA
        self._search(bid, ())
        return None

    def _start(self, bid: CappedRequest, reservations: Sequence[BackfillReservation]) -> bool:
        """Place a request on free capacity if possible."""
        request = bid.request
        claim = self.result.claims.get(bid.request.id)
        if claim is not None:
            return self._start_claimed(bid, claim, reservations)
        if (bid.need, request.fewest) in self._full:
            return False
        if (
            self.pool.most(self.pool.nodes_with_capacity(bid.need), bid.need.selector)
            < request.fewest
        ):
            self._full.add((bid.need, request.fewest))
            return False
        among = self.pool.nodes_with_capacity(
            bid.need, request.barred, reserved_capacity(bid, reservations, self.now)
        )
        count = min(bid.nodes, self.pool.most(among, bid.need.selector))
        if count < request.fewest:
            return False
        warm = self._warm.get(request.id, ())
        nodes = (
            self.pool.take(
                bid.need,
                count,
                request.avoided,
                request.spares,
                among,
                request.preferred,
                request.machines,
                warm,
            )
            or []
        )
        self.result.placed[request.id] = nodes
        self._count(request, tuple(nodes))
        return True

    def _start_claimed(
        self, bid: CappedRequest, claim: CapacityClaim, reservations: Sequence[BackfillReservation]
    ) -> bool:
        """Start on the claimed nodes, or on others of their types that are free sooner."""
        request = bid.request
        count = len(claim.nodes)
        need = request.need.on(
            request.need.selector.only(frozenset(self.pool.gpu_type(node) for node in claim.nodes))
        )
        self.pool.expect(need, claim.nodes)
        among = self.pool.nodes_with_capacity(need) & self.pool.mask(claim.nodes)
        if among.sum() < count:
            among |= self.pool.nodes_with_capacity(
                need, request.barred, reserved_capacity(bid, reservations, self.now)
            )
        nodes = self.pool.take(need, count, among=among)
        if nodes is None:
            self.pool.claim(need, claim.nodes)
            return False
        self.result.placed[request.id] = nodes
        del self.result.claims[request.id]
        return True

    def _count(self, request: PlacementRequest, nodes: tuple[str, ...]) -> RunningJob:
        """Charge nodes to the project. Nothing takes them away in this pass."""
        holder = RunningJob(
            **{name: getattr(request, name) for name in _COMMON}, nodes=nodes, stays=True
        )
        self.shares.of(request.project).add(holder)
        return holder

    # claims

    def _search(self, bid: CappedRequest, ending: Sequence[RunningJob]) -> bool:
        """Claim capacity, or else reserve it.

        ``ending``: victims in any case. Return whether there is a claim.
        """
        request = bid.request
        if (
            request.shape in self._searched
            or self._seats > MOST_SEATS
            or self.pool.large_enough_in_domain(bid.need) < request.fewest
        ):
            if (request.need, request.fewest) in self._full and not ending:
                self._stuck.add(request.shape)
            return False
        self._seats += SEARCH_SEATS
        # Not needed if earlier victims leave enough capacity.
        tiers = cache(partial(self._offers, bid, ending))
        before = self.pool.outlook()
        before.give_back((holder.need, node) for holder in ending for node in holder.nodes)
        barred = find_barred_nodes(bid, self.result.reservations, self.now)
        for count in dict.fromkeys((bid.nodes, request.fewest)):
            after = before.snapshot()
            choice = victims.choose_victims(before, after, bid, count, tiers, barred)
            if choice is not None:
                if not self._claim(bid, choice, ending).binds:
                    # Jobs behind it would only find victims in their minimum run too.
                    self._searched.add(request.shape)
                return True
        self._searched.add(request.shape)
        preempted = (
            {seat.holder.id for tier in tiers() for seat in tier if seat.cost}
            if self._ending
            else set()
        )
        others = (
            holder
            for holder in self._ending
            if holder.id not in preempted and holder.id not in self._gone
        )
        if not ending:
            self.result.reservations.append(BackfillReservation(bid, self.pool, after, others))
        return False

    def _offers(
        self, bid: CappedRequest, ending: Sequence[RunningJob]
    ) -> list[list[victims.PreemptionCandidate]]:
        tiers = victims.list_candidates(bid, self.shares, self.now)
        self._seats += sum(map(len, tiers))
        return (
            [[seat for seat in tier if seat.holder not in ending] for tier in tiers]
            if ending
            else tiers
        )

    def _claim(
        self, bid: CappedRequest, choice: victims.VictimSelection, ending: Sequence[RunningJob]
    ) -> CapacityClaim:
        chosen = [
            *victims.plan_evictions(self.pool, choice),
            *((holder, victims.plan_suspension(holder)) for holder in ending),
        ]
        interrupted = [
            holder for holder, eviction in chosen if eviction.remedy is not EvictionKind.SPARE
        ]
        protected_until = max(
            *(holder.protected_until for holder in interrupted),
            *(self._promised.get(node, 0.0) for node in choice.nodes),
            0,
        )
        binds = protected_until <= self.now
        due_at = self.now + CONFIRM_S * bool(interrupted) if binds else protected_until
        claim = CapacityClaim(
            choice.nodes, tuple(eviction for _, eviction in chosen), due_at, binds
        )
        for holder, eviction in chosen:
            self._evict(holder, eviction)
            self._promised |= {} if binds else dict.fromkeys(eviction.nodes, due_at)
        self._grant_claim(bid.request, claim)
        return claim

    def _book(self, request: PlacementRequest, claim: CapacityClaim) -> None:
        """Continue a claim of an earlier pass."""
        for holder, eviction in self._staying(claim):
            self._evict(holder, eviction)
            lacking = [
                node
                for node in eviction.to
                if node not in holder.nodes and node not in holder.barred and node in self.pool
            ]
            among = self.pool.nodes_with_capacity(holder.need) & self.pool.mask(lacking)
            if (
                lacking
                and claim.due_at <= self.now
                and (taken := self.pool.take(holder.need, len(lacking), among=among))
            ):
                self.result.placed[holder.id] = taken
            else:
                self.pool.claim(holder.need, lacking)
        self._grant_claim(request, claim)

    def _grant_claim(self, request: PlacementRequest, claim: CapacityClaim) -> None:
        self.pool.claim(request.need, claim.nodes)
        self.result.claims[request.id] = claim
        self._claimants[request.id] = self._count(request, claim.nodes)
        self._index(self._claimants[request.id])

    def _index(self, holder: RunningJob) -> None:
        for node in holder.nodes:
            self._on_node.setdefault(node, []).append(holder)

    def _evict(self, holder: RunningJob, eviction: PlannedEviction) -> None:
        leaving = (
            set(holder.nodes)
            if eviction.remedy is EvictionKind.SUSPEND
            else set(holder.nodes) & set(eviction.nodes)
        )
        self._gone[holder.id] = leaving
        self.pool.expect(holder.need, leaving)
        moving = len(set(eviction.to) - set(holder.nodes))
        self.shares.of(holder.project).remove(holder, sorted(leaving)[moving:])

    def _staying(self, claim: CapacityClaim) -> Iterator[tuple[RunningJob, PlannedEviction]]:
        """Yield the victims that have not left yet."""
        for eviction in claim.evictions:
            holder = self.holders.get(eviction.job_id)
            if (
                holder is not None
                and holder.attempt == eviction.attempt
                and not set(holder.nodes).isdisjoint(eviction.nodes)
            ):
                yield holder, eviction

    def _is_binding(self, request: PlacementRequest, claim: CapacityClaim) -> bool:
        """Return whether a saved claim still holds."""
        if self.now - claim.due_at > CLAIM_S or not claim.evictions:
            return False
        if not request.fewest <= len(claim.nodes) <= request.nodes or not all(
            node in self.pool for node in claim.nodes
        ):
            return False
        staying = list(self._staying(claim))
        if any(
            holder.id in self._gone or _cannot_leave(holder, eviction)
            for holder, eviction in staying
        ):
            return False
        return self._is_entitled(request, claim, staying) and self._has_capacity(
            request, claim, {holder.id: set(eviction.nodes) for holder, eviction in staying}
        )

    def _is_entitled(
        self,
        request: PlacementRequest,
        claim: CapacityClaim,
        staying: Sequence[tuple[RunningJob, PlannedEviction]],
    ) -> bool:
        """Return whether the claim still follows from the projects' quotas and limits, which may
        have changed.
        """
        freed = sum(holder.gpus for holder, _ in staying if holder.project == request.project)
        account = self.shares.of(request.project)
        gpus = request.need.gpus * len(claim.nodes)
        if (
            gpus
            and account.project.limit is not None
            and account.used - freed + gpus > account.project.limit
        ):
            return False
        others = (
            holder
            for holder, eviction in staying
            if holder.project != request.project and eviction.remedy is not EvictionKind.SPARE
        )
        return all(self.shares.of(holder.project).borrows(holder) for holder in others)

    def _has_capacity(
        self, request: PlacementRequest, claim: CapacityClaim, leaving: Mapping[str, set[str]]
    ) -> bool:
        """Judge by our own books, because Ray lists the capacity of a victim a moment after it has
        left.
        """
        capacities = {node: self.pool.node(node).total for node in claim.nodes}
        for node in claim.nodes:
            for holder in self._on_node.get(node, ()):
                if node not in leaving.get(holder.id, self._gone.get(holder.id, ())):
                    capacities[node] = subtract_capacity(capacities[node], holder.need.capacity)
        return all(
            has_capacity(capacity, request.need.capacity) for capacity in capacities.values()
        ) and request.barred.isdisjoint(claim.nodes)


def _cannot_leave(holder: RunningJob, eviction: PlannedEviction) -> bool:
    if eviction.remedy is EvictionKind.SPARE:
        return holder.stays and not holder.idle  # it needs the spare itself by now
    return holder.refused or not holder.preemptible
