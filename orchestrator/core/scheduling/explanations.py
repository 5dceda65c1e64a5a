"""Turns a schedule into an answer for each waiting job: its nodes, or why it waits. PURE.

An explanation names the job's quota, the jobs ahead of it, and its victims.

A claim is capacity that belongs to a waiting job, and its victims are the jobs that must leave it.
An obstacle is a reason to wait other than capacity, such as the project's quota or limit. Requests
with equal needs have the same ``shape`` object. A job borrows if it uses GPUs beyond its project's
quota.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache, partial

from keepstep.protocol.reasons import Reason
from orchestrator.core.model.claims import CapacityClaim, EvictionKind
from orchestrator.core.model.entities import Job
from orchestrator.core.model.resources import format_quantity, node_requirements
from orchestrator.core.model.workloads import PlacementRequest
from orchestrator.core.scheduling.obstacles import describe_requirements, explain_no_placement
from orchestrator.core.scheduling.outcomes import JobPlacement, WaitExplanation
from orchestrator.core.scheduling.pool import NodePool
from orchestrator.core.scheduling.scheduler import SchedulingObstacle, SchedulingResult
from orchestrator.core.spec.sections import Resources

PLANNED_JOB_ID = "job-planned"  # of a job that is not submitted yet
MAX_NAMED_JOBS = 3  # in one message
EXACT_POSITIONS = 100  # further back in the queue, a job's position is rounded
REMEDIES = {
    EvictionKind.SPARE: "gives up a spare",
    EvictionKind.SUSPEND: "saves and waits",
}
NO_BORROWING = {
    "auto": "a job borrows GPUs only after it has shown that it can resume",
    False: "a job with `preemptible: false` cannot borrow GPUs",
}


def explain_schedule(
    schedule: SchedulingResult, jobs: Mapping[str, Job], pending: Collection[str], any_grows: bool
) -> dict[str, JobPlacement | WaitExplanation]:
    """Return by id the nodes of each ``pending`` job, or the reason why it waits.

    Those that wait are in the order of the queue. ``any_grows``: running jobs have asked for nodes
    too.
    """
    answers: dict[str, JobPlacement | WaitExplanation] = {
        job_id: JobPlacement(schedule.pool.places(nodes, first_index=0))
        for job_id, nodes in schedule.placed.items()
        if job_id in pending
    }
    queue = (
        [request for request in schedule.queue if request.id in pending]
        if any_grows
        else schedule.queue
    )
    first_ids = [request.id for request in queue[:MAX_NAMED_JOBS]]
    with_claim_or_obstacle = schedule.claims.keys() | schedule.obstacles.keys()
    explainer = _WaitExplainer(schedule, jobs)
    for ahead, end in _split_by_position(len(queue)):
        position = _describe_position(first_ids, ahead)
        # Requests of one shape share their answer, which keeps a long queue fast.
        answers_in_quota: dict[int, WaitExplanation] = {}
        answers_borrowing: dict[int, WaitExplanation] = {}
        for request in queue[ahead:end]:
            job_id = request.id
            if job_id in with_claim_or_obstacle:
                answers[job_id] = explainer.answer_special(request, position)
                continue
            cached = answers_in_quota if job_id in schedule.in_quota else answers_borrowing
            shape_id = id(request.shape)  # equal shapes are one object
            if shape_id not in cached:
                cached[shape_id] = explainer.answer(request, position)
            answers[job_id] = cached[shape_id]
    return answers


class _WaitExplainer:
    """Explains why jobs wait.

    Words each reason once, because many jobs wait for the same one.
    """

    def __init__(self, schedule: SchedulingResult, jobs: Mapping[str, Job]) -> None:
        self._schedule = schedule
        self._jobs = jobs
        self._cached_reasons: dict[tuple[object, ...], tuple[Reason, str]] = {}
        self._explain_no_placement = cache(partial(explain_no_placement, schedule.pool))

    def answer(
        self, request: PlacementRequest, position: str, obstacle: SchedulingObstacle | None = None
    ) -> WaitExplanation:
        """Return why a request without a claim waits. ``position``: its place, in words."""
        # The text depends only on these. The setting `preemptible` matters only with an obstacle.
        key = (
            id(request.shape),
            request.id in self._schedule.in_quota,
            obstacle,
            obstacle and self._jobs[request.id].spec.preemptible,
        )
        if key not in self._cached_reasons:
            self._cached_reasons[key] = _explain_wait(
                self._schedule,
                request,
                self._jobs[request.id],
                *self._explain_no_placement(request.requirements, request.min_nodes),
            )
        reason, text = self._cached_reasons[key]
        return WaitExplanation(reason, f"{text}; {position}")

    def answer_special(self, request: PlacementRequest, position: str) -> WaitExplanation:
        """Answer a request that has a claim or an obstacle."""
        claim = self._schedule.claims.get(request.id)
        if claim is not None:
            text = (
                f"{describe_requirements(request.requirements, len(claim.nodes))}; "
                f"{describe_victims(claim, self._jobs)}{_describe_quota(self._schedule, request)}"
            )
            return WaitExplanation(
                Reason.WAITING_FOR_ROOM,
                f"{text}; {position}",
                # The saved claim is the record of a preemption, so save it only if it has victims.
                claim=claim if claim.evictions else None,
            )
        obstacle = self._schedule.obstacles[request.id]
        answer = self.answer(request, position, obstacle)
        # Borrowing gets a job past its project's quota, but not past the project's limit.
        if answer.reason is Reason.WAITING_FOR_QUOTA and obstacle is not SchedulingObstacle.LIMIT:
            return WaitExplanation(
                answer.reason, f"{answer.message}; {_advise_borrowing(self._jobs[request.id])}"
            )
        return answer


def _advise_borrowing(job: Job) -> str:
    """Return the advice on how to let a job borrow GPUs, and what it risks by that."""
    offer = (
        "a borrower stops when the owner needs the GPUs, and starts over if its script cannot "
        "resume. To borrow anyway"
    )
    # A planned job is not submitted yet, so `keepstep set` cannot change it.
    if job.id == PLANNED_JOB_ID:
        return f"{offer}, add `--set preemptible=true`"
    # For a member of a sweep or a study, the command names that whole set.
    return f"{offer}, run `keepstep set {job.member_of or job.id} --preemptible`"


def _split_by_position(length: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges of a queue that share a position.

    Far back it is rounded, or each start would change every job's message.
    """
    ahead = 0
    while ahead < length:
        end = ahead + 1
        if ahead >= EXACT_POSITIONS:  # keep one significant digit: 100, 200, ..., 1000, 2000
            end = ahead + 10 ** (len(str(ahead)) - 1)
        yield ahead, end
        ahead = end


def _describe_position(first_ids: Sequence[str], ahead: int) -> str:
    """Describe the position of a job with ``ahead`` jobs before it, naming the queue's first."""
    if ahead >= EXACT_POSITIONS:
        return f"at least {ahead:,} jobs are ahead of it in the queue"
    position = f"position {ahead + 1} in the queue"
    if not ahead:
        return position
    return f"behind {_format_list(first_ids[:ahead], ahead)}; {position}"


def describe_victims(claim: CapacityClaim, jobs: Mapping[str, Job]) -> str:
    """Name the victims of a claim."""
    later = ""
    # A claim does not bind yet while a victim is in its minimum run, the time for which a job is
    # safe from preemption.
    if not claim.binds:
        later = (
            " after the minimum run, which ends "
            f"{datetime.fromtimestamp(claim.due_at, UTC):%b %-d at %H:%M:%S} UTC"
        )
    # A claim has no victims of its own if other jobs free the capacity anyway.
    if not claim.evictions:
        return (
            "jobs that are ending free that room"
            if claim.binds
            else f"a job ahead of it frees that room{later}"
        )
    victims = [
        f"{eviction.job_id}{_describe_project(jobs.get(eviction.job_id))} "
        f"{REMEDIES[eviction.remedy]}"
        for eviction in claim.evictions[:MAX_NAMED_JOBS]
    ]
    return f"to make room, {_format_list(victims, len(claim.evictions))}{later}"


def _describe_project(job: Job | None) -> str:
    return "" if job is None else f" of project {job.project}"


def _explain_wait(
    schedule: SchedulingResult, request: PlacementRequest, job: Job, reason: Reason, text: str
) -> tuple[Reason, str]:
    """Return the reason and the message for a request that got neither nodes nor a claim.

    ``reason`` and ``text`` say why the nodes have no capacity for it. An obstacle such as the quota
    takes their place, unless the cluster has too few suitable nodes anyway.
    """
    account = schedule.accounts.account_of(request.project)
    wanted = describe_requirements(request.requirements, request.min_nodes)
    project = account.project
    obstacle = schedule.obstacles.get(request.id)
    if reason is Reason.WAITING_FOR_NODES or obstacle is None:
        return reason, text + _describe_quota(schedule, request)
    if obstacle is SchedulingObstacle.NEXT_PASS:
        return reason, f"{wanted}; KeepStep is starting the jobs ahead of it"
    if obstacle is SchedulingObstacle.LIMIT:
        return (
            Reason.WAITING_FOR_QUOTA,
            (
                f"{wanted}; project {project.name} uses "
                f"{format_quantity(account.used_gpus, 'GPU')}, and its limit is {project.limit}"
            ),
        )
    if project.quota:
        text = (
            f"project {project.name} has a quota of {project.quota_in_words()}, "
            "which has no room left for this job"
        )
        text += "" if account.has_untyped_quota else " on the types of GPU that it can get"
    else:
        text = (
            f"project {project.name} has no quota, and too few GPUs are outside the quotas of "
            "other projects"
        )
    return Reason.WAITING_FOR_QUOTA, f"{wanted}; {text}; {NO_BORROWING[job.spec.preemptible]}"


def _describe_quota(schedule: SchedulingResult, request: PlacementRequest) -> str:
    """Return the clause on whether a job fits its quota or borrows; empty if none applies."""
    if not (schedule.accounts.has_quotas and request.requirements.gpus):
        return ""
    project = schedule.accounts.account_of(request.project).project
    if request.id in schedule.in_quota:
        return (
            f"; it fits into the quota of project {project.name}, "
            f"which is {project.quota_in_words()}"
        )
    quota = f"a quota of {project.quota_in_words()}" if project.quota else "no quota"
    return f"; project {project.name} has {quota}, so the job borrows"


def _format_list(first: Sequence[str], count: int) -> str:
    """Return "a, b and 5 more", given the ``first`` of ``count`` items."""
    return ", ".join(first) + (f" and {count - len(first)} more" if count > len(first) else "")


def explain_unschedulable(resources: Resources, pool: NodePool) -> WaitExplanation | None:
    """Return why these nodes cannot run a job, however long it waits; None if they can."""
    requirements = node_requirements(resources)
    count = resources.min_nodes or resources.nodes
    if pool.count_large_enough_in_domain(requirements) >= count:
        return None
    return WaitExplanation(*explain_no_placement(pool, requirements, count))
