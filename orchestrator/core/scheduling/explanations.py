"""Turns a schedule into an answer for each waiting job: its nodes, or its quota, the jobs ahead and
its victims.

PURE.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache, partial

from keepstep.reasons import Reason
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
NAMED = 3  # jobs in a message
EXACT = 100  # positions
REMEDIES = {
    EvictionKind.SPARE: "gives up a spare",
    EvictionKind.MOVE: "moves",
    EvictionKind.SHRINK: "shrinks",
    EvictionKind.SUSPEND: "saves and waits",
}
NO_BORROWING = {
    "auto": "a job borrows GPUs only after it has shown that it can resume",
    False: "a job with `preemptible: false` cannot borrow GPUs",
}


def explain_schedule(
    decided: SchedulingResult, jobs: Mapping[str, Job], pending: Collection[str], any_grows: bool
) -> dict[str, JobPlacement | WaitExplanation]:
    """Return the answers for the ``pending`` ones of ``jobs``.

    Those that wait are in the order of the queue.

    ``any_grows``: running jobs have asked for nodes too.
    """
    answers: dict[str, JobPlacement | WaitExplanation] = {
        job_id: JobPlacement(decided.pool.places(nodes, 0))
        for job_id, nodes in decided.placed.items()
        if job_id in pending
    }
    queue = (
        [request for request in decided.queue if request.id in pending]
        if any_grows
        else decided.queue
    )
    first = [request.id for request in queue[:NAMED]]
    special = decided.claims.keys() | decided.obstacles.keys()
    reasons = _WaitExplainer(decided, jobs)
    for ahead, end in _split_by_position(len(queue)):
        position = _position(first, ahead)
        # By shape, outside and inside the quota; a long queue shares few answers.
        alike: tuple[dict[int, WaitExplanation], ...] = {}, {}
        for request in queue[ahead:end]:
            job_id = request.id
            if job_id in special:
                answers[job_id] = reasons.answer_special(request, position)
                continue
            known = alike[job_id in decided.in_quota]
            shape = id(request.shape)
            answers[job_id] = known.get(shape) or known.setdefault(
                shape, reasons.answer(request, position)
            )
    return answers


class _WaitExplainer:
    """Explains why jobs wait.

    Words each reason once, because many jobs wait for the same one.
    """

    def __init__(self, decided: SchedulingResult, jobs: Mapping[str, Job]) -> None:
        self._decided = decided
        self._jobs = jobs
        self._known: dict[tuple[object, ...], tuple[Reason, str]] = {}
        self._why_not = cache(partial(explain_no_placement, decided.pool))

    def answer(
        self, request: PlacementRequest, position: str, obstacle: SchedulingObstacle | None = None
    ) -> WaitExplanation:
        key = (
            id(request.shape),
            request.id in self._decided.in_quota,
            obstacle,
            obstacle and self._jobs[request.id].spec.preemptible,
        )
        if key not in self._known:
            self._known[key] = _explain_wait(
                self._decided,
                request,
                self._jobs[request.id],
                *self._why_not(request.need, request.fewest),
            )
        reason, text = self._known[key]
        return WaitExplanation(reason, f"{text}; {position}")

    def answer_special(self, request: PlacementRequest, position: str) -> WaitExplanation:
        """Answer a request that has a claim or an obstacle."""
        claim = self._decided.claims.get(request.id)
        if claim is not None:
            text = (
                f"{describe_requirements(request.need, len(claim.nodes))}; "
                f"{describe_victims(claim, self._jobs)}{_quota(self._decided, request)}"
            )
            return WaitExplanation(
                Reason.WAITING_FOR_ROOM,
                f"{text}; {position}",
                None,
                claim if claim.evictions else None,
            )
        obstacle = self._decided.obstacles[request.id]
        answer = self.answer(request, position, obstacle)
        if answer.reason is Reason.WAITING_FOR_QUOTA and obstacle is not SchedulingObstacle.LIMIT:
            return WaitExplanation(
                answer.reason, f"{answer.message}; {_advise_borrowing(self._jobs[request.id])}"
            )
        return answer


def _advise_borrowing(job: Job) -> str:
    offer = (
        "a borrower stops when the owner needs the GPUs, and starts over if its script cannot "
        "resume. To borrow anyway"
    )
    if job.id == PLANNED_JOB_ID:
        return f"{offer}, add `--set preemptible=true`"
    return f"{offer}, run `keepstep set {job.member_of or job.id} --preemptible`"


def _split_by_position(length: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges of a queue that share a position.

    Far back it is rounded, or each start would change every job's message.
    """
    ahead = 0
    while ahead < length:
        end = ahead + (1 if ahead < EXACT else 10 ** (len(str(ahead)) - 1))
        yield ahead, end
        ahead = end


def _position(first: Sequence[str], ahead: int) -> str:
    if ahead >= EXACT:
        return f"at least {ahead:,} jobs are ahead of it in the queue"
    return (
        f"behind {_format_list(first[:ahead], ahead)}; " if ahead else ""
    ) + f"position {ahead + 1} in the queue"


def describe_victims(claim: CapacityClaim, jobs: Mapping[str, Job]) -> str:
    """Name the victims of a claim."""
    later = (
        ""
        if claim.binds
        else (
            " after the minimum run, which ends "
            f"{datetime.fromtimestamp(claim.due_at, UTC):%b %-d at %H:%M:%S} UTC"
        )
    )
    if not claim.evictions:
        return (
            "jobs that are ending free that room"
            if claim.binds
            else f"a job ahead of it frees that room{later}"
        )
    victims = [
        f"{each.job_id}{_owner(jobs.get(each.job_id))} {REMEDIES[each.remedy]}"
        for each in claim.evictions[:NAMED]
    ]
    return f"to make room, {_format_list(victims, len(claim.evictions))}{later}"


def _owner(job: Job | None) -> str:
    return "" if job is None else f" of project {job.project}"


def _explain_wait(
    decided: SchedulingResult, request: PlacementRequest, job: Job, reason: Reason, text: str
) -> tuple[Reason, str]:
    """``reason``, ``text``: why the nodes have no capacity for it."""
    account = decided.shares.of(request.project)
    wanted = describe_requirements(request.need, request.fewest)
    project = account.project
    obstacle = decided.obstacles.get(request.id)
    if reason is Reason.WAITING_FOR_NODES or obstacle is None:
        return reason, text + _quota(decided, request)
    if obstacle is SchedulingObstacle.NEXT_PASS:
        return reason, f"{wanted}; KeepStep is starting the jobs ahead of it"
    if obstacle is SchedulingObstacle.LIMIT:
        return (
            Reason.WAITING_FOR_QUOTA,
            (
                f"{wanted}; project {project.name} uses {format_quantity(account.used, 'GPU')}, "
                f"and its limit is {project.limit}"
            ),
        )
    if project.quota:
        text = (
            f"project {project.name} has a quota of {project.quota_in_words()}, "
            "which has no room left for this job"
        )
        text += "" if account.untyped else " on the types of GPU that it can get"
    else:
        text = (
            f"project {project.name} has no quota, and too few GPUs are outside the quotas of "
            "other projects"
        )
    return Reason.WAITING_FOR_QUOTA, f"{wanted}; {text}; {NO_BORROWING[job.spec.preemptible]}"


def _quota(decided: SchedulingResult, request: PlacementRequest) -> str:
    if not (decided.shares.has_quotas and request.need.gpus):
        return ""
    project = decided.shares.of(request.project).project
    if request.id in decided.in_quota:
        return (
            f"; it fits into the quota of project {project.name}, "
            f"which is {project.quota_in_words()}"
        )
    quota = f"a quota of {project.quota_in_words()}" if project.quota else "no quota"
    return f"; project {project.name} has {quota}, so the job borrows"


def _format_list(first: Sequence[str], count: int) -> str:
    return ", ".join(first) + (f" and {count - len(first)} more" if count > len(first) else "")


def explain_unschedulable(resources: Resources, pool: NodePool) -> WaitExplanation | None:
    """Return why these nodes cannot run a job, however long it waits; None if they can."""
    need = node_requirements(resources)
    count = resources.min_nodes or resources.nodes
    return (
        WaitExplanation(*explain_no_placement(pool, need, count))
        if pool.large_enough_in_domain(need) < count
        else None
    )
