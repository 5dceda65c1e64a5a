"""Runs the scheduler on the observed world, and answers each waiting job. PURE."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from keepstep.reasons import Reason
from orchestrator.core.claims import Claim
from orchestrator.core.estimates import estimated_starts, steady
from orchestrator.core.model import Attempt, Job, World
from orchestrator.core.nodes.waiting import name_closed_nodes
from orchestrator.core.scheduling.answers import Placement, Waiting
from orchestrator.core.scheduling.contenders import Request
from orchestrator.core.scheduling.demand import Demand, demand
from orchestrator.core.scheduling.explanations import explain
from orchestrator.core.scheduling.pool import Pool
from orchestrator.core.scheduling.requests import holder, running_request, waiting_request
from orchestrator.core.scheduling.returning import Returning
from orchestrator.core.scheduling.rooms import rooms
from orchestrator.core.scheduling.scheduler import Schedule, schedule
from orchestrator.core.states import AttemptState

OUTDATED = "the cluster runs an older KeepStep than the server; an operator must run `keepstep down --save-jobs`, and upgrade its nodes"
KNOWN = (Reason.WAITING_FOR_ROOM, Reason.WAITING_FOR_NODES, Reason.WAITING_FOR_QUOTA)


@dataclass(frozen=True)
class Decided:
    """``answers``: for waiting jobs by id, except those without news. ``schedule``: None if the scheduler did not run."""

    answers: dict[str, Placement | Waiting]
    schedule: Schedule | None = None
    jobs: dict[str, Job] = field(default_factory=dict)
    demand: Demand = ()

    @property
    def claims(self) -> dict[str, Claim]:
        return self.schedule.claims if self.schedule else {}


def decide_queue(world: World, waiting: Iterable[Job], now: float) -> Decided:
    """Decide about the ``waiting`` jobs, and about the running jobs of ``world`` that want more nodes."""
    orphaned = {job_id for job_id, _ in world.orphaned_groups}  # a job must not get a second group while a stray one exists
    waiting = [job for job in waiting if job.id not in orphaned]
    answers: dict[str, Placement | Waiting] = {
        job.id: Waiting(Reason.SECRETS_LOCKED, world.locked[job.id]) for job in waiting if job.id in world.locked
    }
    if any(node.outdated for node in world.nodes or ()):  # running jobs still get nodes, because these have their version
        answers |= dict.fromkeys((job.id for job in waiting), Waiting(Reason.WAITING_FOR_NODES, OUTDATED))
    queue = [job for job in waiting if job.id not in answers]
    if world.nodes is None:  # keep a known reason, which says more than that Ray does not answer
        silent = Waiting(Reason.UNREACHABLE, "the cluster does not answer, so no job can start")
        return Decided(answers | {job.id: silent._replace(claim=job.turn.claim) for job in queue if job.reason not in KNOWN})
    returning = Returning(world, now)
    awaiting = returning.await_nodes(queue)
    answers |= awaiting
    queue = [job for job in queue if job.id not in awaiting]
    nodes = {node.id: node for node in world.nodes}
    running = [(job, a) for job in world.jobs if (a := world.attempts.get(job.id)) is not None and a.state is not AttemptState.ENDED]
    requests = [returning.steer(waiting_request(job, world.attempts.get(job.id), world.rules, now)) for job in queue]
    requests += filter(None, (running_request(job, attempt, world, nodes, now) for job, attempt in running))
    if not requests:
        return Decided(answers)
    # A node in a check counts as full, not as missing, so that a large job keeps its reservation.
    usable = (replace(node, free_cpus=0) if node.id in world.in_check else node for node in world.nodes)
    pool = Pool(rooms(usable, world.attempts.values(), world.groups))
    returning.hold_room(pool, asking={job.id for job in queue})
    pending = {job.id: job for job in queue}
    requests = [_bar_suspect_nodes(one, world, pool) if one.id in pending else one for one in requests]
    holders = [holder(job, attempt, world, nodes, now) for job, attempt in running]
    decided = schedule(requests, holders, pool, {node.id: node.gpu_type or "" for node in world.nodes if node.gpus}, world.rules, now)
    jobs = {job.id: job for job in world.jobs} | pending
    found = _with_estimates(explain(decided, jobs, pending), decided, jobs, running, now)
    found |= {job_id: returning.arrange(job_id, answer) for job_id, answer in found.items() if isinstance(answer, Placement)}
    return Decided(answers | name_closed_nodes(found, queue, world), decided, jobs, demand(decided, holders))


def _bar_suspect_nodes(request: Request, world: World, pool: Pool) -> Request:
    """Keep a new attempt off the nodes on which its project could not start jobs, unless it can run nowhere else."""
    barred = world.barred.get(request.project)
    if barred and pool.nearest(request.need, request.fewest, barred):
        return replace(request, barred=frozenset(barred))
    return request


def as_reported(world: World) -> World:
    """Return the world as if the groups' newest reports were saved. The scheduler asks no job to make room whose report is not."""
    views = ((attempt, world.groups.get((attempt.job_id, attempt.number))) for attempt in world.attempts.values())
    newer = {one.job_id: replace(one, report_version=view.report.version) for one, view in views if view and view.report}
    return replace(world, attempts=world.attempts | newer)


def _with_estimates(
    answers: dict[str, Placement | Waiting], decided: Schedule, jobs: dict[str, Job], running: Sequence[tuple[Job, Attempt]], now: float
) -> dict[str, Placement | Waiting]:
    waiting = {job_id: answer for job_id, answer in answers.items() if isinstance(answer, Waiting)}
    queue = [jobs[job_id] for job_id, answer in waiting.items() if answer.reason is Reason.WAITING_FOR_ROOM and answer.claim is None]
    victims = {eviction.job_id for claim in decided.claims.values() for eviction in claim.evictions}
    staying = ((job, attempt) for job, attempt in running if job.id not in victims and attempt.state is AttemptState.ACTIVE)
    # After a placement, the next pass follows at once.
    starts = {} if len(waiting) < len(answers) else estimated_starts(queue, staying, decided.pool.outlook(), now)
    for job_id, claim in decided.claims.items():
        if job_id in waiting and claim.evictions:
            save_s = max(jobs[each.job_id].turn.save_s if each.job_id in jobs else 0.0 for each in claim.evictions)
            starts[job_id] = steady(jobs[job_id], max(now, claim.due_at + save_s), now)
    return answers | {job_id: waiting[job_id]._replace(estimated_start_at=at) for job_id, at in starts.items()}
