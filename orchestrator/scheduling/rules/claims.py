"""Books claims: capacity that belongs to a waiting job while its victims leave. PURE.

Invariant: claimed capacity belongs to the job until it starts, stops waiting, or a victim cannot
leave.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from orchestrator.scheduling.model.claims import CapacityClaim, EvictionKind, PlannedEviction
from orchestrator.scheduling.model.workloads import PlacementRequest, RunningJob
from orchestrator.scheduling.rules.pool import NodePool
from orchestrator.scheduling.rules.quota_shares import QuotaAccounts
from orchestrator.scheduling.rules.victims import VictimSelection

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
