"""A cluster that exists only as numbers, around the real scheduler. Traces and property tests run on it.

A preemption costs ``switch_s``: the victim keeps its nodes for a third of that to save, and needs the rest to restore when it continues.
Growing costs the same. Speed does not depend on the placement, and is proportional to the number of nodes.
"""

import heapq
import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from orchestrator.nodes.model.node import GPU_TYPE
from orchestrator.scheduling.model import (
    GPUS,
    LEVELS_S,
    CapacityClaim,
    Obstacle,
    PlacementRequest,
    PlannedEviction,
    RunningJob,
    SchedulerConfig,
)
from orchestrator.scheduling.rules.pool import NodeCapacity, NodePool
from orchestrator.scheduling.rules.scheduler import SchedulingResult, schedule_jobs


@dataclass(eq=False)
class Job:
    """``duration_s``: its run time at full size, without waits. The fields below it are the replay's."""

    request: PlacementRequest
    duration_s: float
    done_s: float = 0.0
    holder: RunningJob | None = None
    trains_from: float = math.inf
    ends_at: float = math.inf
    switching: bool = False
    run_s: float = 0.0  # until ``since``
    waited_s: float = 0.0
    since: float = 0.0  # when it last got its first node, or lost its last
    attempts: int = 0
    preemptions: int = 0
    first_start_at: float | None = None
    ended_at: float | None = None
    claim: CapacityClaim | None = None
    asks: PlacementRequest | None = None

    @property
    def wait_s(self) -> float:
        """Its completion time less its duration, so switches count too."""
        assert self.ended_at is not None
        return self.ended_at - self.request.created_at - self.duration_s


@dataclass
class Replay:
    """``tick_s``: the least time between two passes that nothing in the previous pass has caused."""

    nodes: Sequence[NodeCapacity]
    rules: SchedulerConfig
    switch_s: float = 20.0
    tick_s: float = 0.0
    after_pass: Callable[[Replay, SchedulingResult], None] | None = None
    now: float = 0.0
    passes: int = 0
    wasted_gpu_s: float = 0.0
    asking: dict[str, Job] = field(default_factory=dict)
    running: dict[str, Job] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._pool = NodePool(self.nodes)
        self._types = {node.id: node.labels.get(GPU_TYPE, "") for node in self.nodes if node.total[GPUS]}
        self._events: list[tuple[float, int, Callable[[], bool]]] = []
        self._numbers = itertools.count()

    def submit(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            self._at(job.request.created_at, lambda job=job: self._queue(job, job.request))  # type: ignore[misc]

    def run(self, until: float = math.inf) -> None:
        """Run until nothing more happens, or until a time."""
        while self._events and self._events[0][0] <= until:
            self.now = max(self.now + self.tick_s, self._events[0][0])
            changed = False
            while self._events and self._events[0][0] <= self.now:
                changed |= heapq.heappop(self._events)[2]()
            while changed and self.asking:
                changed = self._pass()

    def _at(self, moment: float, event: Callable[[], bool]) -> None:
        """``event`` returns whether the scheduler should look."""
        heapq.heappush(self._events, (moment, next(self._numbers), event))

    def _standing(self, job: Job) -> dict[str, Any]:
        run_s = job.run_s + (self.now - job.since) * (job.request.id in self.running)
        waited_s = job.waited_s + (self.now - job.since) * (job.request.id not in self.running)
        return {"level": self.rules.level(run_s, waited_s), "overdue": waited_s >= self.rules.max_wait_s}

    def _age(self, job: Job) -> bool:
        """Update a job's level. Return whether it has changed."""
        standing, known = self._standing(job), job.holder or job.asks
        if known is None or standing == {"level": known.level, "overdue": known.overdue}:
            return False
        job.holder, job.asks = job.holder and replace(job.holder, **standing), job.asks and replace(job.asks, **standing)
        return True

    def _queue(self, job: Job, request: PlacementRequest) -> bool:
        if job.holder is None:
            job.since = self.now
            for edge_s in (self.rules.max_wait_s / 2, self.rules.max_wait_s):
                if edge_s > job.waited_s:
                    self._at(self.now + edge_s - job.waited_s + 0.001, lambda: self._age(job))
        job.asks, job.claim, self.asking[request.id] = replace(request, **self._standing(job)), None, job
        return True

    def _pass(self) -> bool:
        self.passes += 1
        requests = [job.asks if job.claim is None else replace(job.asks, claim=job.claim) for job in self.asking.values() if job.asks]
        holders = [job.holder for job in self.running.values() if job.holder]
        decided = schedule_jobs(requests, holders, self._pool.outlook(), self._types, self.rules, self.now)
        self._keep_claims(decided)
        for job_id, nodes in decided.placed.items():
            self._give(self.asking[job_id], nodes)
        for claim in decided.claims.values():
            for eviction in claim.evictions if claim.binds and claim.due_at <= self.now else ():
                self._evict(eviction)
        if self.after_pass:
            self.after_pass(self, decided)
        return any(waiting.obstacle is Obstacle.NEXT_PASS for waiting in decided.waiting)

    def _keep_claims(self, decided: SchedulingResult) -> None:
        for job_id, job in self.asking.items():
            claim = decided.claims.get(job_id)
            if claim is not None and claim.due_at > self.now and (job.claim is None or job.claim.due_at != claim.due_at):
                self._at(claim.due_at, lambda job=job, due_at=claim.due_at: job.claim is not None and job.claim.due_at == due_at)  # type: ignore[misc]
            job.claim = claim

    def _give(self, job: Job, nodes: Sequence[str]) -> None:
        request = job.request
        assert self._pool.take(
            request.requirements, len(nodes), among=self._pool.nodes_with_capacity(request.requirements) & self._pool.mask(nodes)
        ), "no room"
        job.asks, job.claim = None, None
        self.asking.pop(request.id, None)
        if job.holder is not None:
            job.holder = replace(job.holder, nodes=(*job.holder.nodes, *nodes))
            self._switch(job, ())  # it grows
            return
        job.attempts, job.waited_s, job.since = job.attempts + 1, job.waited_s + self.now - job.since, self.now
        job.first_start_at = self.now if job.first_start_at is None else job.first_start_at
        job.holder = RunningJob(
            id=request.id, requirements=request.requirements, project=request.project, priority=request.priority,
            created_at=request.created_at,
            **self._standing(job), preemptible=request.preemptible,
            nodes=tuple(nodes), attempt=job.attempts, switch_s=self.switch_s,
        )  # fmt: skip
        self.running[request.id] = job
        self._train(job, self.switch_s * 2 / 3 if job.attempts > 1 else 0.0)

    def _train(self, job: Job, restore_s: float) -> None:
        assert job.holder is not None
        request, size = job.request, len(job.holder.nodes)
        self.wasted_gpu_s += restore_s * request.requirements.gpus * size
        job.switching, job.trains_from = False, self.now + restore_s
        ends_at = job.ends_at = job.trains_from + (job.duration_s - job.done_s) * request.nodes / size
        holder = job.holder = replace(
            job.holder, cannot_yield=False, protected_until=job.trains_from + self.rules.min_run_for(self.switch_s)
        )
        self._at(ends_at, lambda: job.ends_at == ends_at and self._end(job))
        for edge_s in LEVELS_S if self.rules.order == "least_run_time" else ():
            if self.now < (moment := job.since + edge_s - job.run_s + 0.001) < ends_at:
                self._at(moment, lambda: self._age(job))
        if size < request.nodes:
            labels = tuple(self._pool.node(node).labels for node in holder.nodes)
            need = request.requirements.with_selector(request.requirements.selector.agreeing_with(labels))
            self._queue(
                job, replace(request, requirements=need, nodes=request.nodes - size, min_nodes=1, barred_nodes=frozenset(holder.nodes))
            )

    def _evict(self, eviction: PlannedEviction) -> None:
        job = self.running.get(eviction.job_id)
        if job is None or job.holder is None or job.switching or job.holder.attempt != eviction.attempt:
            return
        job.preemptions += 1
        self._switch(job, eviction.nodes)

    def _switch(self, job: Job, leaving: Sequence[str]) -> None:
        """Stop training, save, and then leave these nodes."""
        assert job.holder is not None
        job.done_s = job.duration_s - (job.ends_at - max(self.now, job.trains_from)) * self._speed(job)
        job.switching, job.ends_at, job.asks, job.holder = True, math.inf, None, replace(job.holder, cannot_yield=True)
        self.asking.pop(job.request.id, None)
        self.wasted_gpu_s += self.switch_s / 3 * job.request.requirements.gpus * len(job.holder.nodes)
        self._at(self.now + self.switch_s / 3, lambda: self._leave(job, leaving))

    def _speed(self, job: Job) -> float:
        return (job.duration_s - job.done_s) / (job.ends_at - job.trains_from) if job.ends_at > job.trains_from else 0.0

    def _leave(self, job: Job, leaving: Sequence[str]) -> bool:
        holder = job.holder
        assert holder is not None
        self._pool.give_back(holder.requirements, leaving)
        if rest := tuple(node for node in holder.nodes if node not in leaving):
            job.holder = replace(holder, nodes=rest)
            self._train(job, self.switch_s * 2 / 3)
            return True
        job.holder, job.run_s = None, job.run_s + self.now - job.since
        del self.running[holder.id]
        return self._queue(job, job.request)

    def _end(self, job: Job) -> bool:
        holder = job.holder
        assert holder is not None
        self._pool.give_back(holder.requirements, holder.nodes)
        job.ended_at, job.holder, job.asks = job.ends_at, None, None
        del self.running[holder.id]
        self.asking.pop(holder.id, None)
        return True
