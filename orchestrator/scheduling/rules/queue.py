"""Runs the scheduler on the observed cluster, and answers each waiting job. PURE.

A job stays out of the queue while ``max_parallel`` others with its label have a turn.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.actions import guard_rule
from orchestrator.jobs.model.entities import ClusterView, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.nodes.model.node import DesiredNodeState, Node, NodeState
from orchestrator.nodes.rules.availability import name_closed_nodes
from orchestrator.scheduling.model import (
    CapacityClaim,
    JobPlacement,
    PlacementRequest,
    WaitExplanation,
)
from orchestrator.scheduling.rules.explanations import explain_schedule
from orchestrator.scheduling.rules.pool import NodePool
from orchestrator.scheduling.rules.requests import (
    build_running_job,
    build_running_request,
    build_waiting_request,
    list_node_capacities,
)
from orchestrator.scheduling.rules.scheduler import SchedulingResult, schedule_jobs


def explain_parallel_limits(jobs: Iterable[Job]) -> dict[str, WaitExplanation]:
    """Return by id the pending jobs that must wait for their turn.

    ``jobs``: all that have not ended. Those with nodes keep their turn, and the oldest pending ones
    get the rest. Only jobs of one project that name the same label in ``max_parallel`` count.
    """
    competing = [job for job in jobs if job.spec.max_parallel and _wants_turn(job)]
    competing.sort(key=lambda job: (job.state is JobState.PENDING, job.created_at, job.id))
    turns = Counter[tuple[str, str]]()
    waiting = {}
    for job in competing:
        limit = job.spec.max_parallel
        assert limit is not None
        label = f"{limit.label}={job.spec.labels[limit.label]}"
        if job.state is JobState.PENDING and turns[job.project, label] >= limit.jobs:
            text = f"waits for its turn, because jobs with {label} run {limit.jobs} at a time"
            waiting[job.id] = WaitExplanation(Reason.WAITING_FOR_QUOTA, text)
        else:
            turns[job.project, label] += 1
    return waiting


def _wants_turn(job: Job) -> bool:
    if job.state is JobState.PENDING:
        return job.stop is None and not job.awaits
    return job.state is not JobState.SUSPENDED and not job.state.final


SCHEDULER_REASONS = (Reason.WAITING_FOR_ROOM, Reason.WAITING_FOR_NODES, Reason.WAITING_FOR_QUOTA)
QueueResponses = dict[str, JobPlacement | WaitExplanation]  # by job id


@dataclass(frozen=True)
class QueueDecision:
    """The result of one scheduling pass over the queue.

    ``answers``: for waiting jobs, by id. ``schedule``: None if the scheduler did not run.
    ``broken``: the errors of the jobs that it had to leave out.
    """

    answers: dict[str, JobPlacement | WaitExplanation]
    schedule: SchedulingResult | None = None
    jobs: dict[str, Job] = field(default_factory=dict)
    broken: dict[str, str] = field(default_factory=dict)

    @property
    def claims(self) -> dict[str, CapacityClaim]:
        return self.schedule.claims if self.schedule else {}


def decide_queue(cluster: ClusterView, waiting: Sequence[Job], now: float) -> QueueDecision:
    """Schedule the queue, and return for each waiting job its nodes or why it must wait.

    The scheduler sees the ``waiting`` jobs, and the running jobs of ``cluster`` that want more
    nodes. A job that cannot start for another reason gets its answer here.
    """
    # A job must not get a second group while a stray one exists.
    orphaned = {job_id for job_id, _ in cluster.orphaned_groups}
    jobs = {job.id: job for job in (*cluster.jobs, *waiting)}
    without_turn = explain_parallel_limits(jobs.values())
    answers: QueueResponses = {}
    queue = []
    for job in waiting:
        if job.id in orphaned:
            continue
        if job.id in without_turn:
            answers[job.id] = without_turn[job.id]
        elif problem := cluster.blocked_projects.get(job.project) or cluster.secret_problems.get(
            job.id
        ):
            answers[job.id] = WaitExplanation(Reason.NEEDS_ACTION, problem)
        else:
            queue.append(job)
    # Ray does not answer, so nothing can be scheduled. A job that has a reason from the scheduler
    # keeps it, because that says more.
    if cluster.nodes is None:
        no_answer = WaitExplanation(
            Reason.UNREACHABLE, "the cluster does not answer, so no job can start"
        )
        answers |= {
            job.id: no_answer._replace(claim=job.scheduling.claim)
            for job in queue
            if job.reason not in SCHEDULER_REASONS
        }
        return QueueDecision(answers, jobs=jobs)
    broken: dict[str, str] = {}
    requests = {}
    for job in queue:
        with guard_rule(broken, job.id, "schedule this job"):
            requests[job.id] = build_waiting_request(
                job, cluster.attempts.get(job.id), cluster.scheduler_config, now
            )
    decision = _run_scheduler(cluster, jobs, requests, broken, now)
    return replace(decision, answers=answers | decision.answers, broken=broken)


def _run_scheduler(
    cluster: ClusterView,
    jobs: dict[str, Job],
    pending: dict[str, PlacementRequest],
    broken: dict[str, str],
    now: float,
) -> QueueDecision:
    """Build the scheduler's input, run it, and turn its result into answers.

    ``pending``: the requests of the waiting jobs, by job id. Running jobs that want more nodes add
    theirs.
    """
    nodes = {node.id: node for node in cluster.nodes or ()}
    running = [
        (job, cluster.attempts[job.id])
        for job in cluster.jobs
        if job.id in cluster.attempts and cluster.attempts[job.id].state is not AttemptState.ENDED
    ]
    growing = []
    for job, attempt in running:
        with guard_rule(broken, job.id, "schedule this job"):
            if request := build_running_request(job, attempt, cluster, nodes, now):
                growing.append(request)
    if not pending and not growing:
        return QueueDecision({}, jobs=jobs)
    pool = NodePool(
        list_node_capacities(_list_pool_nodes(cluster), cluster.attempts.values(), cluster.groups)
    )
    requests = list(pending.values())
    running_jobs = []
    for job, attempt in running:
        with guard_rule(broken, job.id, "schedule this job"):
            running_jobs.append(build_running_job(job, attempt, cluster, nodes, now))
    gpu_types = {node.id: node.gpu_type or "" for node in nodes.values() if node.gpus}
    schedule = schedule_jobs(
        requests + growing,
        running_jobs,
        pool,
        gpu_types,
        cluster.scheduler_config,
        now,
    )
    answers = explain_schedule(schedule, jobs, pending)
    return QueueDecision(
        answers=name_closed_nodes(answers, requests, cluster),
        schedule=schedule,
        jobs=jobs,
    )


def _list_pool_nodes(cluster: ClusterView) -> Iterator[Node]:
    """Yield the nodes. Those in a check or a repair count as full, not as missing.

    So a large job keeps its reservation, and no later job takes its other nodes meanwhile.
    """
    for node in cluster.nodes or ():
        yield replace(node, free_cpus=0) if node.id in cluster.nodes_in_check else node
    for node in cluster.returning_nodes:
        yield replace(
            node,
            id=f"future {node.id}",  # so that the jobs which leave it free nothing
            state=NodeState.READY,
            desired=DesiredNodeState.SCHEDULABLE,
            free_cpus=0,
        )


def with_newest_reports(cluster: ClusterView) -> ClusterView:
    """Return the cluster as if each attempt had already saved its group's newest report.

    The scheduler uses a report only if the attempt has recorded its version. So without this, a
    job whose report is not saved yet could not be asked to make room for another.
    """
    attempts = dict(cluster.attempts)
    for attempt in cluster.attempts.values():
        view = cluster.groups.get((attempt.job_id, attempt.number))
        if view and view.report:
            attempts[attempt.job_id] = replace(attempt, report_version=view.report.version)
    return replace(cluster, attempts=attempts)
