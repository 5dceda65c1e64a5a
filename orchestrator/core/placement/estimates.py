"""Estimates when a job will be done, and when a waiting job will start.

PURE. Without a basis, there is no estimate.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice

from keepstep.protocol.reasons import Reason
from orchestrator.core.lifecycle.inactive_jobs import run_deadline
from orchestrator.core.model.entities import Attempt, Job, is_training
from orchestrator.core.model.resources import NodeRequirements, node_requirements
from orchestrator.core.model.states import JobState
from orchestrator.core.scheduling.pool import NodePool

HORIZON_S = 10 * 365 * 86400.0  # a later end means that success.steps is not meant to be reached
QUEUE_DEPTH = 100  # jobs further back get no estimate
# A saved estimate stays until it is off by this share of the wait, and by this many seconds.
DRIFT_SHARE = 0.1
DRIFT_S = 5.0


@dataclass(frozen=True, order=True)
class _ExpectedVacancy:
    """At the Unix time ``at``, a job should end and free ``requirements`` on each of ``nodes``."""

    at: float
    requirements: NodeRequirements = field(compare=False)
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
    """Return when a training job will reach ``success.steps`` or its time limit, in Unix seconds.

    None if it is not training, or if the time for its steps is unknown.
    """
    if not is_training(job):
        return None
    seconds = remaining_s(job)
    if seconds is None:
        return None
    done_at = now + seconds
    return min(done_at, run_deadline(job) or done_at)


def estimated_start(job: Job, now: float) -> float | None:
    """Return the saved estimate of a job that still waits for capacity, unless it is overdue.

    Unix seconds.
    """
    saved = job.estimated_start_at
    if saved is None or job.reason != Reason.WAITING_FOR_ROOM:
        return None
    return max(saved, now) if saved > now - DRIFT_S else None


def estimate_starts(
    queue: Iterable[Job], running: Iterable[tuple[Job, Attempt]], pool: NodePool, now: float
) -> dict[str, float]:
    """Return by id when the jobs of ``queue`` will start, for those that have an estimate.

    ``running``: the jobs that will keep their nodes. ``pool``: from ``NodePool.outlook``.
    """
    vacancies = _list_vacancies(running, now)
    if not vacancies:
        return {}
    queue = list(queue)
    starts = dict[str, float]()
    for uses_gpus in (True, False):  # the two kinds rarely wait for each other
        of_this_kind = (job for job in queue if bool(job.spec.resources.gpus_per_node) is uses_gpus)
        queue_front = list(islice(of_this_kind, QUEUE_DEPTH))
        # Simulate each set of jobs that compete for the same nodes by itself, in the queue's order.
        for nodes, rivals in _group_competing_jobs(queue_front, pool):
            rival_ids = {job.id for job in rivals}
            rivals_in_order = [job for job in queue_front if job.id in rival_ids]
            useful = [vacancy for vacancy in vacancies if not nodes.isdisjoint(vacancy.nodes)]
            starts |= _simulate_queue(rivals_in_order, pool.snapshot(), useful, now)
    return starts


def stabilize_estimate(job: Job, at: float, now: float) -> float:
    """Return the job's saved start estimate if the new one, ``at``, is close to it. Else ``at``.

    So the estimate is not saved again in each pass.
    """
    saved = job.estimated_start_at
    tolerance_s = max(DRIFT_S, DRIFT_SHARE * (at - now))
    if saved is not None and abs(saved - at) < tolerance_s:
        return saved
    return at


def _group_competing_jobs(queue: list[Job], pool: NodePool) -> list[tuple[set[str], list[Job]]]:
    """Split the queue into sets of jobs that compete for nodes, each with these nodes.

    A job for A100s never waits for one for H100s.
    """
    # Jobs with equal requirements and an equal number of nodes can use the same nodes. The number
    # matters because a job may need all its nodes to be alike, as in their GPU type.
    jobs_by_need: dict[tuple[NodeRequirements, int], list[Job]] = {}
    for job in queue:
        jobs_by_need.setdefault(
            (node_requirements(job.spec.resources), job.spec.resources.nodes), []
        ).append(job)
    groups: list[tuple[set[str], list[Job]]] = []
    for (requirements, count), jobs in jobs_by_need.items():
        nodes = pool.find_usable_nodes(requirements, count)
        # Merge these jobs with each earlier group that can use one of their nodes.
        separate_groups = []
        for other_nodes, other_jobs in groups:
            if nodes.isdisjoint(other_nodes):
                separate_groups.append((other_nodes, other_jobs))
            else:
                nodes |= other_nodes
                jobs.extend(other_jobs)
        groups = [*separate_groups, (nodes, jobs)]
    return groups


def _simulate_queue(
    queue: list[Job], pool: NodePool, vacancies: list[_ExpectedVacancy], now: float
) -> dict[str, float]:
    """Play the queue forward, and return by id when each job starts.

    A job whose end is unknown keeps its nodes, so the first job that needs them ends the estimates.
    This changes ``pool`` and ``vacancies``, which must be a heap.
    """
    at = now
    starts = dict[str, float]()
    for job in queue:
        resources = job.spec.resources
        requirements = node_requirements(resources)
        # Let the next jobs end until this one fits.
        while (
            nodes := pool.take(requirements, resources.nodes, spares=resources.spare_nodes)
        ) is None:
            if not vacancies:
                return starts
            vacancy = heapq.heappop(vacancies)
            pool.give_back((vacancy.requirements, node) for node in vacancy.nodes)
            at = max(at, vacancy.at)
        starts[job.id] = stabilize_estimate(job, at, now)
        end = _end_if_started(job, at)
        if end is not None:
            heapq.heappush(vacancies, _ExpectedVacancy(end, requirements, nodes))
    return starts


def _end_if_started(job: Job, at: float) -> float | None:
    """Return when a waiting job reaches its steps or its time limit, if it starts at ``at``."""
    durations_s = (remaining_s(job), job.spec.timeouts.run_s)
    ends: list[float | None] = [at + seconds for seconds in durations_s if seconds is not None]
    ends.append(run_deadline(job))  # only a job that has run before has one
    return min((end for end in ends if end), default=None)


def expected_end(job: Job, now: float) -> float | None:
    """Return a running job's estimated end, or else its time limit; None if it has neither."""
    if job.state is not JobState.RUNNING:
        return None
    return estimated_end(job, now) or run_deadline(job)


def _list_vacancies(running: Iterable[tuple[Job, Attempt]], now: float) -> list[_ExpectedVacancy]:
    """Return when the jobs with an expected end will free their nodes, the earliest first."""
    vacancies = []
    for job, attempt in running:
        ends_at = expected_end(job, now)
        if ends_at is not None:
            requirements = node_requirements(job.spec.resources)
            node_ids = [place.node_id for place in attempt.nodes]
            vacancies.append(_ExpectedVacancy(ends_at, requirements, node_ids))
    return sorted(vacancies)
