"""Estimates when a job will be done, and when a waiting job will start.

PURE. Without a basis, there is no estimate.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice

from keepstep.reasons import Reason
from orchestrator.core.lifecycle.inactive_jobs import run_deadline
from orchestrator.core.model.entities import Attempt, Job, is_training
from orchestrator.core.model.resources import NodeRequirements, node_requirements
from orchestrator.core.model.states import JobState
from orchestrator.core.scheduling.pool import NodePool

HORIZON_S = 10 * 365 * 86400.0  # a later end means that success.steps is not meant to be reached
QUEUE_DEPTH = 100  # jobs further back get no estimate
# A saved estimate stays until it is off by this share of the wait, and by this many seconds.
DRIFT = 0.1
DRIFT_S = 5.0


@dataclass(frozen=True, order=True)
class _ExpectedVacancy:
    at: float
    need: NodeRequirements = field(compare=False)
    nodes: Sequence[str] = field(compare=False)


def remaining_s(job: Job) -> float | None:
    """Return how many seconds the job needs for the rest of ``success.steps`` once it runs."""
    goal = job.spec.success.steps
    if goal is None or job.step is None or job.step > goal:
        return None
    seconds = job.pace.seconds_for(goal - job.step)
    return seconds if seconds is not None and seconds < HORIZON_S else None


def steps_per_second(job: Job) -> float | None:
    """Return the recent speed of a job that is training."""
    return job.pace.steps_per_second if is_training(job) else None


def estimated_end(job: Job, now: float) -> float | None:
    """Return when a running job will reach ``success.steps``, or its time limit if that comes
    first.

    Unix seconds.
    """
    if not is_training(job) or (seconds := remaining_s(job)) is None:
        return None
    return min(now + seconds, run_deadline(job) or now + seconds)


def estimated_start(job: Job, now: float) -> float | None:
    """Return the saved estimate of a job that still waits for capacity, unless it is overdue.

    Unix seconds.
    """
    at = job.estimated_start_at
    return (
        max(at, now)
        if at is not None and at > now - DRIFT_S and job.reason == Reason.WAITING_FOR_ROOM
        else None
    )


def estimate_starts(
    queue: Iterable[Job], running: Iterable[tuple[Job, Attempt]], pool: NodePool, now: float
) -> dict[str, float]:
    """Return by id when the jobs of ``queue`` will start.

    ``running``: the jobs that will keep their nodes. ``pool``: an outlook.
    """
    vacancies = _vacancies(running, now)
    starts = dict[str, float]()
    queue = list(queue) if vacancies else []
    for on_gpus in (True, False) if queue else ():  # the two kinds rarely wait for each other
        first = list(
            islice(
                (job for job in queue if bool(job.spec.resources.gpus_per_node) is on_gpus),
                QUEUE_DEPTH,
            )
        )
        for nodes, rivals in _group_competing_jobs(first, pool):
            ids = {job.id for job in rivals}
            own = [vacancy for vacancy in vacancies if not nodes.isdisjoint(vacancy.nodes)]
            starts |= _simulate_queue(
                [job for job in first if job.id in ids], pool.snapshot(), own, now
            )
    return starts


def stabilize_estimate(job: Job, at: float, now: float) -> float:
    """Return the job's saved estimate if ``at`` is close to it, so that it is not saved again in
    each pass.
    """
    saved = job.estimated_start_at
    return saved if saved is not None and abs(saved - at) < max(DRIFT_S, DRIFT * (at - now)) else at


def _group_competing_jobs(queue: list[Job], pool: NodePool) -> list[tuple[set[str], list[Job]]]:
    """Split the queue into sets of jobs that compete for nodes, each with these nodes.

    A job for A100s never waits for one for H100s.
    """
    alike: dict[tuple[NodeRequirements, int], list[Job]] = {}
    for job in queue:
        alike.setdefault(
            (node_requirements(job.spec.resources), job.spec.resources.nodes), []
        ).append(job)
    found: list[tuple[set[str], list[Job]]] = []
    for (need, count), jobs in alike.items():
        nodes = pool.usable(need, count)
        apart = []
        for other_nodes, other_jobs in found:
            if nodes.isdisjoint(other_nodes):
                apart.append((other_nodes, other_jobs))
            else:
                nodes |= other_nodes
                jobs.extend(other_jobs)
        found = [*apart, (nodes, jobs)]
    return found


def _simulate_queue(
    queue: list[Job], pool: NodePool, vacancies: list[_ExpectedVacancy], now: float
) -> dict[str, float]:
    """Play the queue forward.

    A job whose end is unknown keeps its nodes, so the first job that needs them ends the estimates.
    """
    at = now
    starts = dict[str, float]()
    for job in queue:
        need = node_requirements(job.spec.resources)
        while (
            nodes := pool.take(need, job.spec.resources.nodes, (), job.spec.resources.spare_nodes)
        ) is None:
            if not vacancies:
                return starts
            vacancy = heapq.heappop(vacancies)
            pool.give_back((vacancy.need, node) for node in vacancy.nodes)
            at = max(at, vacancy.at)
        starts[job.id] = stabilize_estimate(job, at, now)
        end = _end_if_started(job, at)
        if end is not None:
            heapq.heappush(vacancies, _ExpectedVacancy(end, need, nodes))
    return starts


def _end_if_started(job: Job, at: float) -> float | None:
    """Return when a waiting job reaches its steps or its time limit, if it starts at ``at``."""
    ends = [
        at + seconds
        for seconds in (remaining_s(job), job.spec.timeouts.run_s)
        if seconds is not None
    ]
    return min(filter(None, (*ends, run_deadline(job))), default=None)


def expected_end(job: Job, now: float) -> float | None:
    """Like ``estimated_end``, or else the job's time limit."""
    return (estimated_end(job, now) or run_deadline(job)) if job.state is JobState.RUNNING else None


def _vacancies(running: Iterable[tuple[Job, Attempt]], now: float) -> list[_ExpectedVacancy]:
    return sorted(
        _ExpectedVacancy(
            at, node_requirements(job.spec.resources), [place.node_id for place in attempt.nodes]
        )
        for job, attempt in running
        if (at := expected_end(job, now)) is not None
    )
