"""Turns a schedule into an answer for each waiting job: its nodes, or why it waits. PURE.

An obstacle is what keeps a job from its nodes. Each has one message.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from typing import NamedTuple

from keepstep.common.formatting import format_quantity
from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.spec.sections import Resources
from orchestrator.nodes.model.node import GPU_TYPE, RAY_GPU_TYPE, NodeSelector
from orchestrator.scheduling.model import (
    CapacityClaim,
    EvictionKind,
    JobPlacement,
    NodeRequirements,
    Obstacle,
    RequestShape,
    WaitExplanation,
    describe_capacity,
    node_requirements,
)
from orchestrator.scheduling.rules.pool import NodePool
from orchestrator.scheduling.rules.quota_shares import QuotaAccount
from orchestrator.scheduling.rules.scheduler import SchedulingResult

LISTED = 8  # a message lists at most this many values or labels


class WaitMessage(NamedTuple):
    """In ``template``, ``nodes`` is a ``NodeOffer``. The other names describe the project."""

    reason: Reason
    template: str


MESSAGES = {
    Obstacle.NO_GPUS: WaitMessage(
        Reason.WAITING_FOR_NODES, "the nodes that take jobs have no GPUs"
    ),
    Obstacle.TOO_FEW_NODES: WaitMessage(Reason.WAITING_FOR_NODES, "{nodes.ready:is/are} ready"),
    Obstacle.WRONG_LABELS: WaitMessage(
        Reason.WAITING_FOR_NODES, "{nodes.matching:matches/match}{nodes.label_values}"
    ),
    Obstacle.SMALL_NODES: WaitMessage(
        Reason.WAITING_FOR_NODES,
        "{nodes.large:is/are} large enough, even when idle; the largest has {nodes.largest}"
        "{nodes.label_values}",
    ),
    Obstacle.SMALL_DOMAINS: WaitMessage(
        Reason.WAITING_FOR_NODES,
        "{nodes.large_in_domain:is/are} suitable{nodes.domain}{nodes.label_values}"
        "{nodes.mixing_advice}",
    ),
    Obstacle.CAPACITY: WaitMessage(
        Reason.WAITING_FOR_ROOM,
        "the emptiest {nodes.noun} has only {nodes.most_free} free",
    ),
    Obstacle.TOO_FEW_FREE: WaitMessage(
        Reason.WAITING_FOR_ROOM, "{nodes.free_in_domain:has/have} enough free{nodes.domain}"
    ),
    Obstacle.RESERVED: WaitMessage(
        Reason.WAITING_FOR_ROOM, "the free nodes are reserved for a job that is ahead in the queue"
    ),
    Obstacle.NEXT_PASS: WaitMessage(
        Reason.WAITING_FOR_ROOM, "KeepStep is starting the jobs ahead of it"
    ),
    Obstacle.LIMIT: WaitMessage(
        Reason.WAITING_FOR_QUOTA,
        "project {project.name} uses {used}, and its limit is {project.limit}",
    ),
    Obstacle.QUOTA: WaitMessage(
        Reason.WAITING_FOR_QUOTA,
        "project {project.name} has a quota of {quota}, which has no room left for this job",
    ),
    Obstacle.NO_QUOTA: WaitMessage(
        Reason.WAITING_FOR_QUOTA,
        "project {project.name} has no quota, and too few GPUs are outside the quotas of other "
        "projects",
    ),
}


@dataclass(frozen=True)
class NodeCount:
    """Formats as "no node is" or "only 2 nodes are". The format spec is the verb: ``is/are``."""

    count: int
    noun: str = "node"

    def __format__(self, verb: str) -> str:
        singular, plural = verb.split("/")
        if not self.count:
            return f"no {self.noun} {singular}"
        nodes = format_quantity(self.count, self.noun)
        return f"only {nodes} {singular if self.count == 1 else plural}"


class NodeOffer:
    """What the nodes offer a job that needs ``count`` of them, in numbers and in clauses."""

    def __init__(self, pool: NodePool, requirements: NodeRequirements, count: int) -> None:
        self._pool = pool
        self._requirements = requirements
        self._count = count
        self._selector = selector = requirements.selector
        is_picky = selector.gpu_types or selector.labels or set(selector.same) - {GPU_TYPE}
        self.noun = "matching node" if is_picky else "node"
        large = pool.large_enough_nodes(requirements)
        free = pool.free_enough_nodes(requirements)
        self.ready = NodeCount(len(pool.nodes))
        self.matching = NodeCount(int(pool.matching_nodes(selector).sum()))
        self.large = NodeCount(int(large.sum()), self.noun)
        self.large_in_domain = NodeCount(pool.count_in_largest_domain(large, selector))
        self.free_in_domain = NodeCount(pool.count_in_largest_domain(free, selector), self.noun)

    def find_lasting_obstacle(self) -> Obstacle | None:
        """Return why the job would not fit even if all nodes were idle; None if it would."""
        if self.large_in_domain.count >= self._count:
            return None
        if self._requirements.gpus and self._pool.nodes and not self._pool.gpus_by_type:
            return Obstacle.NO_GPUS
        if self.large.count >= self._count:
            return Obstacle.SMALL_DOMAINS
        if self.large.count == self.ready.count:
            return Obstacle.TOO_FEW_NODES
        if self.large.count == self.matching.count:
            return Obstacle.WRONG_LABELS
        return Obstacle.SMALL_NODES

    def find_current_obstacle(self) -> Obstacle:
        """Return why the job does not fit now, although the cluster has enough suitable nodes."""
        if self.free_in_domain.count >= self._count:
            return Obstacle.RESERVED
        return Obstacle.TOO_FEW_FREE if self.free_in_domain.count else Obstacle.CAPACITY

    def explain(self, obstacle: Obstacle, **project_facts: object) -> WaitExplanation:
        message = MESSAGES[obstacle]
        wanted = describe_requirements(self._requirements, self._count)
        text = message.template.format(nodes=self, **project_facts)
        return WaitExplanation(message.reason, f"{wanted}; {text}")

    @property
    def largest(self) -> str:
        capacity = self._pool.largest_capacity(self._selector, free=False)
        return describe_capacity(capacity, self._requirements.capacity)

    @property
    def most_free(self) -> str:
        capacity = self._pool.largest_capacity(self._selector, free=True)
        return describe_capacity(capacity, self._requirements.capacity)

    @property
    def domain(self) -> str:
        """The clause on the labels in which the job's nodes must agree, if the nodes differ."""
        names = [name for name in self._selector.same if self._pool.splits_nodes(name)]
        words = " and ".join("GPU type" if name == GPU_TYPE else name for name in names)
        return f" with the same {words}" if names else ""

    @property
    def mixing_advice(self) -> str:
        may_help = GPU_TYPE in self._selector.same and len(self._selector.gpu_types) < 2
        return "; to mix GPU types, list them in resources.gpu_type" if may_help else ""

    @property
    def label_values(self) -> str:
        """The clauses on the values that the nodes have for each label that matters to the job."""
        names = self._selector.label_names
        return "".join(_describe_label(self._pool, self._selector, name) for name in names)


def explain_obstacle(
    offer: NodeOffer, obstacle: Obstacle, account: QuotaAccount
) -> WaitExplanation:
    """Return the message for what the scheduler has found. A lack of suitable nodes goes first."""
    project = account.project
    if obstacle is Obstacle.CAPACITY:
        obstacle = offer.find_current_obstacle()
    elif obstacle is Obstacle.QUOTA and not project.quota:
        obstacle = Obstacle.NO_QUOTA
    return offer.explain(
        offer.find_lasting_obstacle() or obstacle,
        project=project,
        quota=project.quota_in_words(),
        used=format_quantity(account.used_gpus, "GPU"),
    )


def explain_unschedulable(resources: Resources, pool: NodePool) -> WaitExplanation | None:
    """Return why these nodes cannot run a job, however long it waits; None if they can."""
    offer = NodeOffer(pool, node_requirements(resources), resources.min_nodes or resources.nodes)
    obstacle = offer.find_lasting_obstacle()
    return offer.explain(obstacle) if obstacle else None


def describe_requirements(requirements: NodeRequirements, count: int) -> str:
    nodes = f"{count} nodes, each" if count > 1 else "1 node"
    capacity = describe_capacity(requirements.capacity, requirements.capacity)
    return f"needs {nodes} with {capacity}{requirements.selector.in_words()}"


def format_list(items: Sequence[str], most: int) -> str:
    """Return "a, b and 5 more", with at ``most`` this many items."""
    return ", ".join(items[:most]) + (f" and {len(items) - most} more" if len(items) > most else "")


def _describe_label(pool: NodePool, selector: NodeSelector, name: str) -> str:
    counts = sorted(pool.count_label_values(name).items())
    if counts:
        values = [f"{value} ({format_quantity(count, 'node')})" for value, count in counts]
        title = "GPU types" if name == GPU_TYPE else f"values of {name}"
        return f"; {title}: {format_list(values, LISTED)}"
    if name != GPU_TYPE:
        known = sorted({label for node in pool.nodes for label in node.labels} - {RAY_GPU_TYPE})
        return f"; no node has the label {name}; labels: {format_list(known, LISTED) or 'none'}"
    if selector.gpu_types:  # a missing GPU type matters only if the job asks for one
        return (
            f"; no node reports a GPU type; an operator can set it with the node label {GPU_TYPE}"
        )
    return ""


PLANNED_JOB_ID = "job-planned"  # of a job that is not submitted yet
MAX_NAMED_JOBS = 3  # in one message
EXACT_POSITIONS = 100  # further back in the queue, a job's position is rounded
REMEDIES = {EvictionKind.SPARE: "gives up a spare", EvictionKind.SUSPEND: "saves and waits"}
NO_BORROWING = {
    "auto": "a job borrows GPUs only after it has shown that it can resume",
    False: "a job with `preemptible: false` cannot borrow GPUs",
}


def explain_schedule(
    schedule: SchedulingResult, jobs: Mapping[str, Job], pending: Collection[str]
) -> dict[str, JobPlacement | WaitExplanation]:
    """Return by id the nodes of each ``pending`` job, or the reason why it waits."""
    answers: dict[str, JobPlacement | WaitExplanation] = {
        job_id: JobPlacement(schedule.pool.places(nodes, first_index=0))
        for job_id, nodes in schedule.placed.items()
        if job_id in pending
    }

    @cache  # a long queue has only a few different requests
    def explain_shape(shape: RequestShape, obstacle: Obstacle, in_quota: bool) -> WaitExplanation:
        offer = NodeOffer(schedule.pool, shape.requirements, shape.min_nodes)
        reason, text, _ = explain_obstacle(offer, obstacle, schedule.accounts[shape.project])
        if reason is not Reason.WAITING_FOR_QUOTA:
            text += _describe_quota(schedule, shape, in_quota)
        return WaitExplanation(reason, text)

    queue = [waiting for waiting in schedule.waiting if waiting.request.id in pending]
    positions = _describe_positions([waiting.request.id for waiting in queue])
    for (request, obstacle, in_quota), position in zip(queue, positions, strict=True):
        if claim := schedule.claims.get(request.id):
            wanted = describe_requirements(request.requirements, len(claim.nodes))
            quota = _describe_quota(schedule, request.shape, in_quota)
            text = f"{wanted}; {describe_victims(claim, jobs)}{quota}{position}"
            # The saved claim is the record of a preemption, so save it only if it has victims.
            saved = claim if claim.evictions else None
            answers[request.id] = WaitExplanation(Reason.WAITING_FOR_ROOM, text, saved)
            continue
        reason, text, _ = explain_shape(request.shape, obstacle, in_quota)
        text += position
        if obstacle is Obstacle.QUOTA and reason is Reason.WAITING_FOR_QUOTA:
            text += _advise_borrowing(jobs[request.id])
        answers[request.id] = WaitExplanation(reason, text)
    return answers


def describe_victims(claim: CapacityClaim, jobs: Mapping[str, Job]) -> str:
    """Name the victims of a claim, and say when they leave if that is not now."""
    due = f"{datetime.fromtimestamp(claim.due_at, UTC):%b %-d at %H:%M:%S} UTC"
    later = "" if claim.binds else f" after the minimum run, which ends {due}"
    if not claim.evictions:
        who = "jobs that are ending free" if claim.binds else "a job ahead of it frees"
        return f"{who} that room{later}"
    victims = [
        f"{one.job_id} of project {jobs[one.job_id].project} {REMEDIES[one.remedy]}"
        if one.job_id in jobs
        else f"{one.job_id} {REMEDIES[one.remedy]}"
        for one in claim.evictions
    ]
    return f"to make room, {format_list(victims, MAX_NAMED_JOBS)}{later}"


def _describe_positions(queue: Sequence[str]) -> list[str]:
    """Return the clause on each job's position in the queue. The first needs none.

    Far back it has one significant digit, or each start would change every job's message.
    """
    positions = [""]
    for ahead in range(1, min(len(queue), EXACT_POSITIONS)):
        behind = format_list(queue[:ahead], MAX_NAMED_JOBS)
        positions.append(f"; position {ahead + 1} in the queue, behind {behind}")
    while (ahead := len(positions)) < len(queue):
        step = 10 ** (len(str(ahead)) - 1)
        positions += [f"; at least {ahead:,} jobs are ahead of it in the queue"] * step
    return positions[: len(queue)]


def _describe_quota(schedule: SchedulingResult, shape: RequestShape, in_quota: bool) -> str:
    """Return the clause on whether a job fits its quota or borrows; empty if none applies."""
    if not (schedule.accounts.has_quotas and shape.requirements.gpus):
        return ""
    project = schedule.accounts[shape.project].project
    quota = project.quota_in_words()
    if in_quota:
        return f"; it fits into the quota of project {project.name}, which is {quota}"
    has = f"a quota of {quota}" if project.quota else "no quota"
    return f"; project {project.name} has {has}, so the job borrows"


def _advise_borrowing(job: Job) -> str:
    """Return the clauses on why a job does not borrow GPUs, and how to let it."""
    # A planned job is not submitted yet, so `keepstep job set` cannot change it.
    how = (
        "add `--set preemptible=true`"
        if job.id == PLANNED_JOB_ID
        else f"run `keepstep job set {job.id} --preemptible`"
    )
    return (
        f"; {NO_BORROWING[job.spec.preemptible]}; a borrower stops when the owner needs the GPUs, "
        f"and starts over if its script cannot resume. To borrow anyway, {how}"
    )
