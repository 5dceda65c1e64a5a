"""One pass of the gang scheduler. PURE.

Invariants
- A job gets at least ``min_nodes`` nodes of one domain or none, and never more than a node has
  free.
- Replacements come first. Then come jobs within their project's quota, then borrowers, the project
  with the lowest share first.
- A job that does not fit claims capacity from jobs behind it. If that is not enough, it reserves
  capacity.
- Claimed capacity belongs to the job until it starts, stops waiting, or a victim cannot leave.

A victim is a running job that must make room. A claimant is a
job whose claim waits for its victims to leave. A ``capped`` request is cut down to the GPUs that it
may have. A borrower uses GPUs beyond its project's quota.

A quota guarantees a project some GPUs, and its limit caps all its GPUs. A share is a project's
borrowed GPUs per weight. A request wants ``nodes`` nodes, and can start with ``min_nodes``.
Requests with equal needs have the same ``shape``. A replacement takes the place of a running job's
lost or draining node, and a spare is a node that a job holds in reserve. A job cannot be preempted
during its minimum run, and a claim binds only once that is over for all its victims. A reservation
preempts no job, but keeps later jobs from delaying a waiting one.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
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
CLAIM_TIMEOUT_S = 1200.0  # for victims to leave, or to begin their final save
# These two limit the time of a pass. The next pass does the rest.
MOST_STARTS = 500
MAX_CANDIDATES_PER_PASS = 10_000  # preemption candidates that the searches for victims may look at
SEARCH_COST_IN_CANDIDATES = 50  # each search costs as much as looking at this many more candidates
_OVERDUE_SHARE = -1.0  # sorts before every real share
_WORKLOAD_FIELDS = [one.name for one in fields(SchedulerWorkload)]
ReservesByJob = Mapping[str, Sequence[str]]  # see ``Attempt.reserves``


class SchedulingObstacle(Enum):
    """Why a request got nothing, if not for lack of capacity."""

    LIMIT = auto()
    QUOTA = auto()  # it cannot be preempted, so it may not borrow
    NEXT_PASS = auto()


@dataclass
class SchedulingResult:
    """The decisions of one pass by job id, and the nodes and quota accounts after them.

    ``placed``: the ids of the nodes that each job gets. ``in_quota``: the ids of the requests that
    fit into their project's quota. ``queue``: the requests that got no nodes, in their order.
    """

    pool: NodePool
    accounts: QuotaAccounts
    placed: dict[str, list[str]] = field(default_factory=dict)
    claims: dict[str, CapacityClaim] = field(default_factory=dict)
    obstacles: dict[str, SchedulingObstacle] = field(default_factory=dict)
    in_quota: set[str] = field(default_factory=set)
    queue: list[PlacementRequest] = field(default_factory=list)
    reservations: list[BackfillReservation] = field(default_factory=list)


def schedule_jobs(
    requests: Sequence[PlacementRequest],
    running_jobs: Sequence[RunningJob],
    pool: NodePool,
    gpu_types: Mapping[str, str],
    config: SchedulerConfig,
    now: float,
    reserves: ReservesByJob | None = None,
) -> SchedulingResult:
    """Decide which requests get nodes, which claim them from other jobs, and which must wait.

    Changes ``pool``. ``gpu_types``: the GPU type of each node that has GPUs, also if it takes no
    jobs. ``reserves``: by job id, the ids of the free nodes that already have its agent.
    """
    return _SchedulerPass(running_jobs, pool, gpu_types, config, now, reserves or {}).run(requests)


class _SchedulerPass:
    """The working state of one call of ``schedule_jobs``. Start with ``run``."""

    def __init__(
        self,
        running_jobs: Sequence[RunningJob],
        pool: NodePool,
        gpu_types: Mapping[str, str],
        config: SchedulerConfig,
        now: float,
        reserves: ReservesByJob,
    ) -> None:
        self._reserves = reserves
        self.pool = pool
        self.config = config
        self.now = now
        # A job whose attempt is ending (``leaving``) no longer counts as running. Its nodes will be
        # free soon, and so will those that any job has left already (``releasing_nodes``).
        self.running_jobs = {
            running_job.id: running_job for running_job in running_jobs if not running_job.leaving
        }
        for running_job in running_jobs:
            if running_job.leaving:
                pool.expect_free(
                    running_job.requirements, running_job.releasing_nodes + running_job.nodes
                )
            elif running_job.releasing_nodes:
                pool.expect_free(running_job.requirements, running_job.releasing_nodes)
        self.accounts = QuotaAccounts(
            config, self.running_jobs.values(), gpu_types, pool.gpus_by_type
        )
        self.result = SchedulingResult(pool, self.accounts)
        self._jobs_with_known_end = [
            running_job
            for running_job in self.running_jobs.values()
            if running_job.ends_at < math.inf
        ]
        # By job id: each claimant as if it held its claimed nodes. Its project pays for them
        # already.
        self._claimants: dict[str, RunningJob] = {}
        # The running jobs and claimants on each claimed node. Saved claims are checked against
        # them.
        self._jobs_by_node: dict[str, list[RunningJob]] = {}
        # By job id: requests that must wait, so that a larger one ahead of them gets its turn.
        self._held_back: dict[str, SchedulingObstacle] = {}
        # By node id: when the minimum run of the victims on that node ends.
        self._node_free_at: dict[str, float] = {}
        self._vacated_nodes: dict[str, set[str]] = {}  # by victim's id: the nodes it leaves
        # Pairs of need and node count for which too few nodes are free.
        self._needs_without_capacity: set[tuple[NodeRequirements, int]] = set()
        # Shapes of requests for which another search for victims would be useless.
        self._searched_shapes: set[tuple[object, ...]] = set()
        # Shapes that found neither capacity nor victims.
        self._hopeless_shapes: set[tuple[object, ...]] = set()
        self._candidates_examined = 0

    def run(self, requests: Sequence[PlacementRequest]) -> SchedulingResult:
        """Serve the requests: replacements first, then those within a quota, then borrowers."""
        ordered = sorted(requests, key=attrgetter("key"))
        self._continue_saved_claims(ordered)
        queues = self._serve_replacements(ordered)
        self._hold_back_requests(queues)
        borrowers = self._serve_quotas(queues) if self.accounts.has_quotas else queues
        # Borrowers may preempt other jobs than requests within a quota, so search afresh.
        self._searched_shapes = set()
        self._hopeless_shapes = set()
        for request in self._order_by_share(borrowers):
            # An equal request has just found neither capacity nor victims, so skip the search.
            if request.shape in self._hopeless_shapes and request.claim is None:
                self.result.queue.append(request)
            else:
                self._serve(self._cap_request(request, quota_left=None), request)
        return self.result

    def _continue_saved_claims(self, requests: Sequence[PlacementRequest]) -> None:
        """Take over the claims of earlier passes that still hold."""
        claims = [
            (request, request.claim)
            for request in requests
            if request.claim is not None and request.claim.binds
        ]
        claimed_nodes = {node for _, claim in claims for node in claim.nodes}
        # ``_is_binding`` needs to know which jobs are on the claimed nodes.
        if claimed_nodes:
            for running_job in self.running_jobs.values():
                if not claimed_nodes.isdisjoint(running_job.nodes):
                    self._index_by_node(running_job)
        for request, claim in claims:
            if self._is_binding(request, claim):
                self._continue_claim(request, claim)

    def _serve_replacements(
        self, requests: Sequence[PlacementRequest]
    ) -> dict[str, list[PlacementRequest]]:
        """Give free nodes to the jobs that must replace some, whatever their quota and limit.

        Return all requests that still need nodes, by project.
        """
        queues: dict[str, list[PlacementRequest]] = {}
        for request in requests:
            if request.is_replacement:
                capped = CappedRequest(request, request.requirements, request.nodes, in_quota=True)
                if self._place(capped, reservations=()):
                    continue
            queues.setdefault(request.project, []).append(request)
        return queues

    def _hold_back_requests(self, queues: dict[str, list[PlacementRequest]]) -> None:
        """Note the requests that would take the quota or limit that one ahead of them waits for."""
        for project, queue in queues.items():
            is_capped = self.accounts.has_quotas or self.config.project(project).limit is not None
            # Preemptible jobs are never held back, because they can make room later.
            if not is_capped or all(request.preemptible for request in queue):
                continue
            for job_id, is_at_limit in self.accounts.find_held_back(queue).items():
                self._held_back[job_id] = (
                    SchedulingObstacle.LIMIT if is_at_limit else SchedulingObstacle.QUOTA
                )

    # order

    def _serve_quotas(
        self, queues: dict[str, list[PlacementRequest]]
    ) -> dict[str, list[PlacementRequest]]:
        """Serve the requests that fit into their quota, and return the others by project."""
        # In a project without a quota, every request must borrow.
        borrowers = {
            name: [] if self.config.project(name).quota else queue for name, queue in queues.items()
        }
        # These generators are lazy, so each sees the quota that earlier placements have left. They
        # append to ``borrowers`` while the merge runs.
        quota_queues = [
            self._filter_by_quota(queue, borrowers[name])
            for name, queue in queues.items()
            if not borrowers[name]
        ]
        for request in heapq.merge(*quota_queues, key=lambda request: request.key.across_projects):
            account = self.accounts.account_of(request.project)
            claimant = self._claimants.get(request.id)
            # This shortcut keeps long queues fast: an equal request has just got nothing. It needs
            # a quota without GPU types. With types, only ``_cap_request`` can tell whether the
            # quota covers the request.
            if (
                account.has_untyped_quota
                and request.shape in self._hopeless_shapes
                and request.claim is None
                and request.id not in self._held_back
            ):
                self.result.in_quota.add(request.id)
                self.result.queue.append(request)
                continue
            quota_left = self.accounts.by_type(account, account.quota_left(request.key))
            capped = self._cap_request(request, quota_left)
            # Anything but a CappedRequest means that the quota does not cover the request. A
            # claimant's request is never capped, so its account must say whether it borrows.
            if isinstance(capped, CappedRequest) and not (claimant and account.borrows(claimant)):
                self.result.in_quota.add(request.id)
                self._serve(capped, request)
            else:
                borrowers[request.project].append(request)
        return borrowers

    def _filter_by_quota(
        self, queue: list[PlacementRequest], borrowers: list[PlacementRequest]
    ) -> Iterator[PlacementRequest]:
        """Yield the requests of one project that its quota may cover.

        Append the others to ``borrowers``.
        """
        account = self.accounts.account_of(queue[0].project)
        # The quota that is left only shrinks along the queue. So a request that exceeds the last
        # figure must borrow, without a new lookup, unless it has a claim.
        most_gpus_left = math.inf
        for request in queue:
            gpus = request.requirements.gpus * request.min_nodes
            if gpus <= most_gpus_left:
                most_gpus_left = max(account.quota_left(request.key).values())
            elif request.claim is None:
                borrowers.append(request)
                continue
            # A running job that borrows already can grow only as a borrower.
            is_growing_borrower = (
                request.id in self.running_jobs
                and not request.is_replacement
                and account.borrows(self.running_jobs[request.id])
            )
            fits_quota = 0 < gpus <= most_gpus_left and not request.only_spares
            # The account has deducted a claimant's GPUs already, so the caller checks those.
            if not is_growing_borrower and (request.id in self._claimants or fits_quota):
                yield request
            else:
                borrowers.append(request)

    def _order_by_share(
        self, queues: dict[str, list[PlacementRequest]]
    ) -> Iterator[PlacementRequest]:
        """Merge the projects' queues of borrowers into one fair order.

        Next is always the project that would have the lowest share of borrowed GPUs if its first
        request were served. An overdue request goes before any share.
        """
        if len(queues) == 1:
            (only_queue,) = queues.values()
            yield from only_queue
            return

        def make_heap_entry(project: str, index: int) -> tuple[float, tuple[object, ...], str, int]:
            """Return (share, tie-breaker, project, index) for one request of a project's queue."""
            request = queues[project][index]
            if request.overdue:
                return _OVERDUE_SHARE, request.key.submission_order, project, index
            share = self.accounts.account_of(project).share(
                request.requirements.gpus * request.min_nodes
            )
            return share, request.key.across_projects, project, index

        # The heap has the first remaining request of each project.
        heads = sorted(make_heap_entry(project, 0) for project, queue in queues.items() if queue)
        while heads:
            _, _, project, index = heapq.heappop(heads)
            yield queues[project][index]
            if index + 1 < len(queues[project]):
                heapq.heappush(heads, make_heap_entry(project, index + 1))

    def _cap_request(
        self, request: PlacementRequest, quota_left: GpuCounts | None
    ) -> CappedRequest | SchedulingObstacle:
        """Cut a request down to the GPUs that it may have, or return why it may have none.

        ``quota_left``: the GPUs that its quota has left, by type; None for a borrower.
        """
        requirements = request.requirements
        nodes = request.nodes
        in_quota = quota_left is not None
        if request.id in self._claimants:  # the account counts it already
            return CappedRequest(
                request, requirements, len(self._claimants[request.id].nodes), in_quota
            )
        if request.id in self._held_back:
            return self._held_back[request.id]
        allowed_gpus = quota_left
        may_borrow = request.preemptible or request.is_replacement
        # A job that cannot be preempted must not borrow. It gets only what is left for such jobs:
        # of its project's quota, or without one, of the GPUs that are in no quota.
        if not in_quota and not may_borrow and requirements.gpus and self.accounts.has_quotas:
            allowed_gpus = self.accounts.left_for_unpreemptible(
                self.accounts.account_of(request.project)
            )
        if allowed_gpus is None:  # no quota restricts it
            return CappedRequest(request, requirements, nodes, in_quota)
        allowed_nodes_by_type = {
            gpu_type: int(gpus // requirements.gpus)
            for gpu_type, gpus in allowed_gpus.items()
            if requirements.selector.allows_gpu(gpu_type)
        }
        if allowed_nodes_by_type:
            nodes = min(nodes, max(allowed_nodes_by_type.values()))
        elif in_quota:  # no node has a GPU type that it accepts
            nodes = 0
        if nodes < request.min_nodes:
            return SchedulingObstacle.QUOTA
        # Keep it off the GPU types of which it may not have that many nodes.
        if min(allowed_nodes_by_type.values(), default=nodes) < nodes:
            gpu_types = frozenset(
                gpu_type for gpu_type, allowed in allowed_nodes_by_type.items() if allowed >= nodes
            )
            requirements = requirements.with_selector(
                requirements.selector.only_gpu_types(gpu_types)
            )
        return CappedRequest(request, requirements, nodes, in_quota)

    # one request

    def _serve(self, capped: CappedRequest | SchedulingObstacle, request: PlacementRequest) -> None:
        """Try to get nodes for a request. If it gets none, queue it and record any obstacle."""
        obstacle = (
            capped if isinstance(capped, SchedulingObstacle) else self._place_or_claim(capped)
        )
        if obstacle is not None:
            self.result.obstacles[request.id] = obstacle
        if request.id not in self.result.placed:
            self.result.queue.append(request)

    def _place_or_claim(self, capped: CappedRequest) -> SchedulingObstacle | None:
        """Place a request on free nodes, or else claim or reserve capacity for it.

        Return the obstacle in its way. None means that it was placed, or only lacks capacity.
        """
        request = capped.request
        account = self.accounts.account_of(capped.request.project)
        if len(self.result.placed) >= MOST_STARTS:
            return SchedulingObstacle.NEXT_PASS
        # A claimant has its victims already, so only see whether it can start now.
        if request.id in self._claimants:
            if account.gpus_below_limit >= 0:  # else its victims in the project must leave first
                self._place(capped, self.result.reservations)
            return None
        # Shrink the request to the project's limit. If even its fewest nodes exceed that, other
        # jobs of the project must end first.
        if (
            account.gpus_below_limit < capped.requirements.gpus * capped.nodes
            and capped.requirements.gpus
        ):
            nodes_within_limit = int(account.gpus_below_limit // capped.requirements.gpus)
            capped = capped._replace(
                nodes=max(request.min_nodes, min(capped.nodes, nodes_within_limit))
            )
            if nodes_within_limit < request.min_nodes:
                return None if self._claim_within_limit(capped) else SchedulingObstacle.LIMIT
        if self._place(capped, self.result.reservations):
            return None
        if request.only_spares:  # no job makes room for spares
            return None
        may_preempt = capped.in_quota or request.preemptible or request.is_replacement
        if account.project.quota and capped.requirements.gpus and not may_preempt:
            # This job cannot be preempted, so it would push jobs ahead of it out of the quota. That
            # is allowed for GPUs that are idle, but not by preempting or reserving.
            return SchedulingObstacle.QUOTA
        self._claim_or_reserve(capped, limit_victims=())
        return None

    def _claim_within_limit(self, capped: CappedRequest) -> bool:
        """Preempt jobs of the request's own project, so that it fits under the project's GPU limit.

        Return whether it has got a claim.
        """
        if capped.request.only_spares:  # no job makes room for spares
            return False
        limit_victims = victims.find_victims_over_limit(
            capped, self.accounts.account_of(capped.request.project)
        )
        return limit_victims is not None and self._claim_or_reserve(capped, limit_victims)

    def _place(self, capped: CappedRequest, reservations: Sequence[BackfillReservation]) -> bool:
        """Place a request on free capacity, and return whether that has worked.

        It gets as many nodes as it wants and can have, but never fewer than ``request.min_nodes``.
        """
        request = capped.request
        claim = self.result.claims.get(capped.request.id)
        if claim is not None:
            return self._place_claimant(capped, claim, reservations)
        # First test without barred nodes and reservations. A failure then holds for all requests
        # with equal needs, and can be remembered.
        if (capped.requirements, request.min_nodes) in self._needs_without_capacity:
            return False
        free_nodes = self.pool.nodes_with_capacity(capped.requirements)
        if (
            self.pool.count_in_largest_domain(free_nodes, capped.requirements.selector)
            < request.min_nodes
        ):
            self._needs_without_capacity.add((capped.requirements, request.min_nodes))
            return False
        reserved = reserved_capacity(capped, reservations, self.now)
        allowed_nodes = self.pool.nodes_with_capacity(
            capped.requirements, request.barred_nodes, reserved
        )
        count = min(
            capped.nodes,
            self.pool.count_in_largest_domain(allowed_nodes, capped.requirements.selector),
        )
        if count < request.min_nodes:
            return False
        taken = self.pool.take(
            capped.requirements,
            count,
            avoided=request.avoided_nodes,
            spares=request.spares,
            among=allowed_nodes,
            machines=request.machines,
            warm=self._reserves.get(request.id, ()),
        )
        nodes = taken or []
        self.result.placed[request.id] = nodes
        self._charge_project(request, tuple(nodes))
        return True

    def _place_claimant(
        self,
        capped: CappedRequest,
        claim: CapacityClaim,
        reservations: Sequence[BackfillReservation],
    ) -> bool:
        """Place a claimant on its claimed nodes, or on others of their GPU types, if free sooner.

        Return whether it was placed. If not, it keeps its claim.
        """
        request = capped.request
        count = len(claim.nodes)
        # Its project is charged for the claimed nodes, so it must stay with their GPU types.
        claimed_types = frozenset(self.pool.gpu_type(node) for node in claim.nodes)
        requirements = request.requirements.with_selector(
            request.requirements.selector.only_gpu_types(claimed_types)
        )
        # Lift the claim for now, or it would keep the capacity from its own job too.
        self.pool.expect_free(requirements, claim.nodes)
        among = self.pool.nodes_with_capacity(requirements) & self.pool.mask(claim.nodes)
        if among.sum() < count:
            among |= self.pool.nodes_with_capacity(
                requirements,
                request.barred_nodes,
                reserved_capacity(capped, reservations, self.now),
            )
        nodes = self.pool.take(requirements, count, among=among)
        if nodes is None:
            self.pool.claim(requirements, claim.nodes)
            return False
        self.result.placed[request.id] = nodes
        del self.result.claims[request.id]
        return True

    def _charge_project(self, request: PlacementRequest, nodes: tuple[str, ...]) -> RunningJob:
        """Count these nodes against the project's quota and limit.

        Return the request as a job that holds them. Nothing takes them away in this pass.
        """
        running_job = RunningJob(
            **{name: getattr(request, name) for name in _WORKLOAD_FIELDS},
            nodes=nodes,
            cannot_yield=True,
        )
        self.accounts.account_of(request.project).add(running_job)
        return running_job

    # claims

    def _claim_or_reserve(self, capped: CappedRequest, limit_victims: Sequence[RunningJob]) -> bool:
        """Search for victims and claim their capacity, or else reserve capacity for the request.

        ``limit_victims``: jobs that must end in any case, because of the project's GPU limit.
        Return whether there is a claim.
        """
        request = capped.request
        # Skip the search if it has been in vain for an equal request, if this pass has searched too
        # much, or if the cluster is too small anyway.
        skips_search = (
            request.shape in self._searched_shapes
            or self._candidates_examined > MAX_CANDIDATES_PER_PASS
            or self.pool.count_large_enough_in_domain(capped.requirements) < request.min_nodes
        )
        if skips_search:
            # If too few nodes are free as well, equal requests can be queued without any try.
            lacks_capacity = (
                request.requirements,
                request.min_nodes,
            ) in self._needs_without_capacity
            if lacks_capacity and not limit_victims:
                self._hopeless_shapes.add(request.shape)
            return False
        self._candidates_examined += SEARCH_COST_IN_CANDIDATES
        # Listed lazily, because earlier victims may already leave enough capacity.
        get_tiers = cache(partial(self._list_candidates, capped, limit_victims))
        # ``before`` is the capacity once the jobs that leave in any case have left. The search
        # frees the candidates in a copy, ``after``.
        before = self.pool.outlook()
        before.give_back(
            (running_job.requirements, node)
            for running_job in limit_victims
            for node in running_job.nodes
        )
        barred = find_barred_nodes(capped, self.result.reservations, self.now)
        # Try for all wanted nodes first, then for the fewest that it can use.
        for count in dict.fromkeys((capped.nodes, request.min_nodes)):
            after = before.snapshot()
            choice = victims.choose_victims(before, after, capped, count, get_tiers, barred)
            if choice is not None:
                claim = self._make_claim(capped, choice, limit_victims)
                if not claim.binds:
                    # Jobs behind it would only find victims in their minimum run too.
                    self._searched_shapes.add(request.shape)
                return True
        self._searched_shapes.add(request.shape)
        # Even all candidates together are not enough. Reserve capacity, counting on them and on the
        # jobs that will end by themselves.
        awaited_jobs = self._find_awaited_jobs(get_tiers)
        if not limit_victims:
            reservation = BackfillReservation(capped, self.pool, after, awaited_jobs)
            self.result.reservations.append(reservation)
        return False

    def _find_awaited_jobs(
        self, get_tiers: Callable[[], victims.CandidateTiers]
    ) -> list[RunningJob]:
        """Return the running jobs with a known end that are neither candidates nor victims already.

        A request can only wait for these. ``get_tiers`` lists its preemption candidates.
        """
        if not self._jobs_with_known_end:
            return []
        # A candidate without a cost is only an idle spare, so its job keeps running.
        preemptible_ids = {
            candidate.running_job.id for tier in get_tiers() for candidate in tier if candidate.cost
        }
        return [
            running_job
            for running_job in self._jobs_with_known_end
            if running_job.id not in preemptible_ids and running_job.id not in self._vacated_nodes
        ]

    def _list_candidates(
        self, capped: CappedRequest, limit_victims: Sequence[RunningJob]
    ) -> list[list[victims.PreemptionCandidate]]:
        """Return the preemption candidates in tiers, and count them against the pass's limit.

        Leave out the ``limit_victims``, which end in any case.
        """
        tiers = victims.list_candidates(capped, self.accounts, self.now)
        self._candidates_examined += sum(map(len, tiers))
        if not limit_victims:
            return tiers
        return [
            [candidate for candidate in tier if candidate.running_job not in limit_victims]
            for tier in tiers
        ]

    def _make_claim(
        self,
        capped: CappedRequest,
        choice: victims.VictimSelection,
        limit_victims: Sequence[RunningJob],
    ) -> CapacityClaim:
        """Plan how each victim leaves, and give the request a claim on the chosen nodes.

        The claim binds only once no victim is in its minimum run.
        """
        evictions = victims.plan_evictions(choice)
        evictions += [
            (running_job, victims.plan_suspension(running_job)) for running_job in limit_victims
        ]
        # A victim that only gives up a spare keeps training, so its minimum run does not matter.
        interrupted = [
            running_job
            for running_job, eviction in evictions
            if eviction.remedy is not EvictionKind.SPARE
        ]
        # Find the end of the last minimum run. The nodes may also depend on the victims of an
        # earlier claim.
        protected_until = max(
            *(running_job.protected_until for running_job in interrupted),
            *(self._node_free_at.get(node, 0.0) for node in choice.nodes),
            0,
        )
        binds = protected_until <= self.now
        if not binds:
            due_at = protected_until
        elif interrupted:
            # Wait a moment before interrupting a job. Ray may not list capacity yet that has just
            # become free.
            due_at = self.now + CONFIRM_S
        else:
            due_at = self.now
        claim = CapacityClaim(
            choice.nodes, tuple(eviction for _, eviction in evictions), due_at, binds
        )
        for running_job, eviction in evictions:
            self._evict(running_job, eviction)
            if not binds:
                self._node_free_at |= dict.fromkeys(eviction.nodes, due_at)
        self._grant_claim(capped.request, claim)
        return claim

    def _continue_claim(self, request: PlacementRequest, claim: CapacityClaim) -> None:
        """Book a claim of an earlier pass again, with the victims that have not left yet."""
        for running_job, eviction in self._find_remaining_victims(claim):
            self._evict(running_job, eviction)
        self._grant_claim(request, claim)

    def _grant_claim(self, request: PlacementRequest, claim: CapacityClaim) -> None:
        """Keep the claimed capacity from other jobs, and count it against the request's project."""
        self.pool.claim(request.requirements, claim.nodes)
        self.result.claims[request.id] = claim
        self._claimants[request.id] = self._charge_project(request, claim.nodes)
        self._index_by_node(self._claimants[request.id])

    def _index_by_node(self, running_job: RunningJob) -> None:
        for node in running_job.nodes:
            self._jobs_by_node.setdefault(node, []).append(running_job)

    def _evict(self, running_job: RunningJob, eviction: PlannedEviction) -> None:
        """Book that a victim will leave nodes: they become free soon, and its project uses less."""
        leaving = set(running_job.nodes)
        if eviction.remedy is not EvictionKind.SUSPEND:
            leaving &= set(eviction.nodes)
        self._vacated_nodes[running_job.id] = leaving
        self.pool.expect_free(running_job.requirements, leaving)
        self.accounts.account_of(running_job.project).remove(running_job, leaving)

    def _find_remaining_victims(
        self, claim: CapacityClaim
    ) -> Iterator[tuple[RunningJob, PlannedEviction]]:
        """Yield the claim's victims that have not left yet, each with its planned eviction.

        A victim has left once it no longer runs, runs a new attempt, or holds none of the nodes
        that it was to give up.
        """
        for eviction in claim.evictions:
            running_job = self.running_jobs.get(eviction.job_id)
            if (
                running_job is not None
                and running_job.attempt == eviction.attempt
                and not set(running_job.nodes).isdisjoint(eviction.nodes)
            ):
                yield running_job, eviction

    def _is_binding(self, request: PlacementRequest, claim: CapacityClaim) -> bool:
        """Return whether a saved claim still holds.

        It must not have expired, and must still suit the request. Its remaining victims must be
        able to leave, the quotas must still allow it, and the job must fit once they have left.
        """
        if not claim.evictions:
            return False
        suits_request = request.min_nodes <= len(claim.nodes) <= request.nodes
        if not suits_request or not all(node in self.pool for node in claim.nodes):
            return False
        remaining_victims = list(self._find_remaining_victims(claim))
        is_leaving = any(
            victim.is_saving_final_state or victim.leaving for victim, _ in remaining_victims
        )
        if self.now - claim.due_at > CLAIM_TIMEOUT_S and not is_leaving:
            return False
        for running_job, eviction in remaining_victims:
            is_victim_of_other_claim = running_job.id in self._vacated_nodes
            if is_victim_of_other_claim or _cannot_leave(running_job, eviction):
                return False
        if not self._is_entitled(request, claim, remaining_victims):
            return False
        leaving = {
            running_job.id: set(eviction.nodes) for running_job, eviction in remaining_victims
        }
        return self._has_capacity(request, claim, leaving)

    def _is_entitled(
        self,
        request: PlacementRequest,
        claim: CapacityClaim,
        staying: Sequence[tuple[RunningJob, PlannedEviction]],
    ) -> bool:
        """Return whether the quotas and limits, which may have changed, still allow a claim.

        The claimant must stay within its project's limit, and its victims in other projects must
        still be borrowers. ``staying``: the victims that have not left yet.
        """
        freed_gpus = sum(
            running_job.gpus for running_job, _ in staying if running_job.project == request.project
        )
        account = self.accounts.account_of(request.project)
        gpus = request.requirements.gpus * len(claim.nodes)
        if (
            gpus
            and account.project.limit is not None
            and account.used_gpus - freed_gpus + gpus > account.project.limit
        ):
            return False
        victims_in_other_projects = (
            running_job
            for running_job, eviction in staying
            if running_job.project != request.project and eviction.remedy is not EvictionKind.SPARE
        )
        return all(
            self.accounts.account_of(running_job.project).borrows(running_job)
            for running_job in victims_in_other_projects
        )

    def _has_capacity(
        self, request: PlacementRequest, claim: CapacityClaim, leaving: Mapping[str, set[str]]
    ) -> bool:
        """Return whether the request can use all claimed nodes once the victims have left.

        ``leaving``: by job id, the nodes that each victim of this claim leaves. We judge by our own
        books, because Ray lists the capacity of a victim only a moment after it has left.
        """
        capacities = {node: self.pool.node(node).total for node in claim.nodes}
        for node in claim.nodes:
            for running_job in self._jobs_by_node.get(node, ()):
                vacated_for_others = self._vacated_nodes.get(running_job.id, ())
                # A running job keeps its capacity unless it leaves this node, for this claim or
                # another.
                if node not in leaving.get(running_job.id, vacated_for_others):
                    capacities[node] = subtract_capacity(
                        capacities[node], running_job.requirements.capacity
                    )
        fits = all(
            has_capacity(free, request.requirements.capacity) for free in capacities.values()
        )
        return fits and request.barred_nodes.isdisjoint(claim.nodes)


def _cannot_leave(running_job: RunningJob, eviction: PlannedEviction) -> bool:
    """Return whether a victim can no longer give up the nodes that ``eviction`` takes from it."""
    if eviction.remedy is EvictionKind.SPARE:
        # It needs the spare itself by now.
        return running_job.cannot_yield and not running_job.spare_nodes
    return running_job.failed_to_yield or not running_job.preemptible
