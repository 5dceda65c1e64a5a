"""Gives running jobs the nodes that the scheduler chose for them, and tells their coordinators
which nodes to leave.

PURE. A coordinator acknowledges its ``Assignment`` by repeating it in its ``NodeReport``. While
it adds findings of its own, the two differ, and each pass sends the assignment again.

A "reserve" is an agent without ranks on a free node. It gets ready like a spare, but holds no
capacity and costs the job nothing. If the scheduler grants its node to the job, the same agent goes
on. If another job gets the node, the reserve ends, and that job does not wait for it.

Invariants
- A node is saved with the attempt before its coordinator hears of it. It stays there until the
  coordinator has released it.
- So is a reserve. Only the server ends it or turns it into a node, so these two never cross.
- A victim hears of a claim only after that claim was saved. When the claim ends, the request to
  vacate is withdrawn.

``Vacate`` asks a group to give up healthy nodes, and with ``whole`` to save and end. Assignments
and reports name nodes by their index in the attempt.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.protocol.reasons import EventReason
from orchestrator.jobs.model.actions import NO_JOB, AssignGroup, JobUpdate, guard_rule
from orchestrator.jobs.model.entities import Attempt, ClusterView, Job, JobEvent, is_training
from orchestrator.jobs.model.states import AttemptState
from orchestrator.jobs.rules.lifecycle.avoided_nodes import find_unwanted_node
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout, build_group_spec
from orchestrator.nodes.model.node import DesiredNodeState, Node
from orchestrator.scheduling.model import GPUS, EvictionKind, PlannedEviction, node_requirements
from orchestrator.scheduling.rules.explanations import describe_victims
from orchestrator.scheduling.rules.pool import NodeCapacity, NodePool
from orchestrator.scheduling.rules.queue import QueueDecision
from orchestrator.scheduling.rules.requests import (
    list_node_capacities,
    list_node_labels,
    node_report,
    unacknowledged_nodes,
)
from workers.contract.group_spec import Assignment, Revision
from workers.contract.health import NodeFault
from workers.contract.messages import NodeReport, Vacate

AFTER_S = 20.0  # from an attempt's first step, so that short jobs get no reserve


def choose_reserves(
    updates: Iterable[JobUpdate], cluster: ClusterView, granted: Collection[str], now: float
) -> dict[str, NodeCapacity]:
    """Return by job id the node that should be its reserve. A node serves one job.

    ``granted``: ids of the nodes that the scheduler has given away in this pass.
    """
    jobs = list(_list_gaining_jobs(updates, cluster, now))
    if not jobs:
        return {}
    attempts = [each for each in cluster.attempts.values() if each.state is not AttemptState.ENDED]
    held = {place.node_id for attempt in attempts for place in attempt.nodes}.union(granted)
    in_use = {place.node_id for attempt in attempts for place in attempt.reserves}
    nodes = {node.id: node for node in cluster.nodes or ()}
    free = (node for node in nodes.values() if node.id not in held)
    pool = NodePool(list_node_capacities(free, attempts=(), groups={}))
    chosen: dict[str, NodeCapacity] = {}
    taken: set[str] = set()
    jobs.sort(key=lambda each: (-each[0].spec.priority, each[0].created_at))
    for job, attempt, report in jobs:
        if len(taken) == len(pool.nodes):
            break
        own = {place.node_id for place in attempt.reserves}
        barred = taken.union(
            report.shunned,
            report.unfit,
            job.scheduling.node_history.avoided,
            cluster.nodes_in_check - own,  # imports would disturb a check, but waiting does not
        )
        fitting = _list_fitting_nodes(job, attempt, nodes, pool, barred)
        if fitting:
            # The scheduler gives away low ids first, so a high one stays free for longest.
            best = max(fitting, key=lambda node: (node.id in own, node.id not in in_use, node.id))
            chosen[job.id] = best
            taken.add(best.id)
    return chosen


def _list_gaining_jobs(
    updates: Iterable[JobUpdate], cluster: ClusterView, now: float
) -> Iterator[tuple[Job, Attempt, NodeReport]]:
    """Yield the jobs whose next node would take long to get ready."""
    for update in updates:
        job, attempt = update.job, update.attempt
        report = node_report(job, attempt, cluster)
        if attempt is None or report is None or job.spec.resources.spare_nodes:
            continue
        is_slow_to_start = FRAMEWORKS[job.spec.framework].preload or job.spec.runtime is not None
        is_due = is_training(job) and now - (attempt.started_at or now) >= AFTER_S
        # A job that recovers keeps its reserve.
        if is_slow_to_start and job.spec.restart.enabled and (is_due or attempt.reserves):
            yield job, attempt, report


def _list_fitting_nodes(
    job: Job, attempt: Attempt, nodes: Mapping[str, Node], pool: NodePool, barred: Collection[str]
) -> list[NodeCapacity]:
    """Return the nodes of the ``pool`` that could replace one of the job's."""
    requirements = node_requirements(job.spec.resources)
    selector = requirements.selector.agreeing_with(list_node_labels(attempt, nodes))
    mask = pool.nodes_with_capacity(requirements.with_selector(selector), barred)
    fitting = (pool.nodes[column] for column in mask.nonzero()[0])
    # Ray chooses a job's GPUs only when it holds them. With none or all, there is no choice.
    return [node for node in fitting if attempt.gpus_per_node in (0, node.total.get(GPUS))]


DEADLINE_MARGIN_S = 10.0  # a job leaves this early, plus the time of two saves and three steps
# This close to a deadline, a job does not wait for a replacement that is not even granted.
HOPELESS_S = 150.0


def grant_nodes(
    updates: Mapping[str, JobUpdate],
    broken: dict[str, str],
    cluster: ClusterView,
    queue_decision: QueueDecision,
    now: float,
    layout: StorageLayout,
) -> dict[str, JobUpdate]:
    """Apply the schedule to the running jobs, and return by job id the updates that change.

    Such an update saves new nodes, a reserve or a claim, or sends a new assignment to the job's
    coordinator. Errors go into ``broken``.
    """
    if cluster.nodes is None:
        return {}
    nodes = {node.id: node for node in cluster.nodes}
    evictions = _find_due_evictions(queue_decision, now)
    changed_updates = dict[str, JobUpdate]()
    closing_node_ids = {
        node.id
        for node in cluster.nodes
        if node.desired is not DesiredNodeState.SCHEDULABLE or node.deadline is not None
    }.union(cluster.fault_by_node)
    placed = queue_decision.schedule.placed if queue_decision.schedule else {}
    scheduled_job_ids = {*queue_decision.claims, *placed}
    reserves: dict[str, NodeCapacity] = {}
    with guard_rule(broken, NO_JOB, "choose reserves"):
        granted = [node_id for node_ids in placed.values() for node_id in node_ids]
        reserves = choose_reserves(updates.values(), cluster, granted, now)
    for job_id, update in updates.items():
        with guard_rule(broken, job_id, "change this job's nodes"):
            # Only a job whose coordinator has a current report can take an assignment.
            report = node_report(update.job, update.attempt, cluster)
            if report is None:
                continue
            if job_id in scheduled_job_ids or update.job.scheduling.claim is not None:
                update = _with_claim(_with_new_nodes(update, queue_decision), queue_decision, now)
                changed_updates[job_id] = update
            job = update.job
            assert update.attempt is not None
            attempt = _with_reserve(job, update.attempt, reserves.get(job_id))
            if attempt is not update.attempt:
                update = replace(update, attempt=attempt, changed=True)
                changed_updates[job_id] = update
            is_revised = _has_old_revision(job, cluster)
            unwanted = find_unwanted_node(job, attempt, now)
            has_news = job_id in evictions or is_revised or unwanted is not None
            if not has_news and _is_undisturbed(attempt, report, closing_node_ids):
                continue
            assignment = replace(
                _assign_nodes(attempt, report, nodes, cluster.fault_by_node),
                unwanted=unwanted,
            )
            if job_id in evictions:
                eviction, claimant = evictions[job_id]
                assignment = _apply_eviction(assignment, attempt, eviction, claimant)
            for_deadline = _vacate_before_deadline(job, attempt, report, nodes, now)
            vacate = for_deadline or _vacate_for_repair(attempt, report, cluster.repair_by_node)
            if vacate is not None:
                assignment = replace(assignment, vacate=vacate)
            if is_revised or assignment != _acknowledged_assignment(report):
                action = _plan_assignment(job, attempt, assignment, is_revised, layout)
                changed_updates[job_id] = replace(update, actions=(*update.actions, action))
    return changed_updates


def _has_old_revision(job: Job, cluster: ClusterView) -> bool:
    """Return whether the job's group lacks a change of its restart policy or its secrets."""
    report = cluster.groups[job.id, job.attempt].report
    return report is not None and report.revision < job.scheduling.revision


def _plan_assignment(
    job: Job, attempt: Attempt, assignment: Assignment, is_revised: bool, layout: StorageLayout
) -> AssignGroup:
    spec = build_group_spec(job, attempt, layout)
    if not is_revised:
        return AssignGroup(spec, assignment)
    revised = replace(assignment, revision=Revision(spec.revision, spec.restart))
    return AssignGroup(spec, revised, tuple(job.spec.secrets), job.project_secrets)


def with_claim_event(
    update: JobUpdate, before: Job, queue_decision: QueueDecision, now: float
) -> JobUpdate:
    """Record a preemption in the history of the job that gains from it, once the claim binds."""
    claim = update.job.scheduling.claim
    if claim is None or not claim.binds or claim == before.scheduling.claim:
        return update
    event = JobEvent(
        update.job.id,
        now,
        str(EventReason.PREEMPTING),
        describe_victims(claim, queue_decision.jobs),
    )
    return replace(update, events=(*update.events, event), changed=True)


def _with_claim(update: JobUpdate, queue_decision: QueueDecision, now: float) -> JobUpdate:
    """Return the update with the job's claim from this pass, or without the one that has ended."""
    claim = queue_decision.claims.get(update.job.id)
    if claim is not None and not claim.evictions:  # only a claim with victims is saved
        claim = None
    if claim == update.job.scheduling.claim:
        return update
    job = replace(update.job, scheduling=replace(update.job.scheduling, claim=claim))
    new_update = replace(update, job=job, changed=True)
    return with_claim_event(new_update, before=update.job, queue_decision=queue_decision, now=now)


def _with_new_nodes(update: JobUpdate, queue_decision: QueueDecision) -> JobUpdate:
    """Return the update with the nodes that the running job has just been given, if any."""
    job = update.job
    attempt = update.attempt
    if (
        queue_decision.schedule is None
        or attempt is None
        or job.id not in queue_decision.schedule.placed
    ):
        return update
    node_ids = queue_decision.schedule.placed[job.id]
    # A reserve keeps its index, and so its agent.
    promoted = tuple(place for place in attempt.reserves if place.node_id in node_ids)
    promoted_ids = {place.node_id for place in promoted}
    cold_ids = [node_id for node_id in node_ids if node_id not in promoted_ids]
    new_places = promoted + queue_decision.schedule.pool.places(cold_ids, _next_index(job, attempt))
    attempt = replace(
        attempt,
        nodes=attempt.nodes + new_places,
        reserves=tuple(place for place in attempt.reserves if place not in promoted),
        nodes_added=attempt.nodes_added + len(cold_ids),
    )
    return replace(update, attempt=attempt, changed=True)


def _with_reserve(job: Job, attempt: Attempt, node: NodeCapacity | None) -> Attempt:
    """Return the attempt with this node as its only reserve; the same object if nothing changes."""
    if node is None:
        return replace(attempt, reserves=()) if attempt.reserves else attempt
    if any(place.node_id == node.id for place in attempt.reserves):
        return attempt
    place = node.as_place(_next_index(job, attempt))
    return replace(attempt, reserves=(place,), nodes_added=attempt.nodes_added + 1)


def _next_index(job: Job, attempt: Attempt) -> int:
    return job.spec.resources.nodes + attempt.nodes_added  # an index is never used twice


def _find_due_evictions(
    queue_decision: QueueDecision, now: float
) -> dict[str, tuple[PlannedEviction, Job]]:
    """Return the evictions that are due by the victim's id, each with the job that claims."""
    due = {}
    for job_id, claim in queue_decision.claims.items():
        if not claim.binds or claim.due_at > now:
            continue
        claimant = queue_decision.jobs[job_id]
        if claim == claimant.scheduling.claim:  # a victim hears of a claim only after it was saved
            for eviction in claim.evictions:
                due[eviction.job_id] = eviction, claimant
    return due


def _is_undisturbed(attempt: Attempt, report: NodeReport, closing: Collection[str]) -> bool:
    """Return whether a job's nodes certainly call for no new assignment, as in most passes.

    ``closing``: the ids of the nodes that are cordoned, draining, faulty or about to go away.
    """
    # The coordinator still follows an earlier request to leave nodes, which may have to be
    # withdrawn.
    has_open_request = (
        report.draining or report.sick or report.vacate or report.unwanted is not None
    )
    if has_open_request:
        return False
    return report.reserves == {place.index for place in attempt.reserves} and all(
        report.has_accepted(place.index) and place.node_id not in closing for place in attempt.nodes
    )


def _assign_nodes(
    attempt: Attempt, report: NodeReport, nodes: Mapping[str, Node], sick: Mapping[str, NodeFault]
) -> Assignment:
    """Return the assignment that follows from the attempt's nodes alone.

    It has the new nodes, the draining and the faulty ones. It takes back spares on cordoned nodes,
    and the reserves that the attempt no longer has.
    """
    desired_states = {
        place.index: nodes[place.node_id].desired
        for place in attempt.nodes
        if place.node_id in nodes
    }
    draining = frozenset(
        index for index, state in desired_states.items() if state is DesiredNodeState.DRAINING
    )
    faults = {
        place.index: _weigh_fault(sick[place.node_id], attempt)
        for place in attempt.nodes
        if place.node_id in sick
    }
    cordoned_spares = {
        index for index in report.idle if desired_states.get(index) is DesiredNodeState.CORDONED
    }
    former_reserves = report.reserves - {place.index for place in attempt.nodes + attempt.reserves}
    return Assignment(
        nodes=unacknowledged_nodes(attempt, report),
        reserves=tuple(place for place in attempt.reserves if place.index >= report.next_index),
        draining=draining.union(faults),
        sick=faults,
        recalled=former_reserves | cordoned_spares,
    )


def _weigh_fault(fault: NodeFault, attempt: Attempt) -> NodeFault:
    """Let a job leave in good order if it has no GPUs, or if the fault is another job's drill."""
    is_hit = bool(attempt.gpus_per_node or fault.drill)
    if fault.drilled_job is not None:
        is_hit = fault.drilled_job == attempt.job_id
    return fault if is_hit else replace(fault, is_fatal=False)


def _acknowledged_assignment(report: NodeReport) -> Assignment:
    """Return the assignment that the coordinator follows already, and so need not be sent."""
    return Assignment(
        draining=report.draining,
        sick=report.sick,
        vacate=report.vacate,
        unwanted=report.unwanted,
    )


def _apply_eviction(
    assignment: Assignment, attempt: Attempt, eviction: PlannedEviction, claimant: Job
) -> Assignment:
    """Add to a victim's assignment that it must leave nodes for the job ``claimant``.

    It gives back spares, or saves and ends.
    """
    indexes = frozenset(place.index for place in attempt.nodes if place.node_id in eviction.nodes)
    if eviction.attempt != attempt.number or not indexes:
        return assignment
    if eviction.remedy is EvictionKind.SPARE:
        return replace(assignment, recalled=assignment.recalled | indexes)
    why = f"{claimant.id} of project {claimant.project} needs the room"
    return replace(assignment, vacate=Vacate(why, whole=True))


def _vacate_for_repair(
    attempt: Attempt, report: NodeReport, repair_by_node: Mapping[str, str]
) -> Vacate | None:
    """Return the request to save and end, if a repair may reboot a node that trains."""
    for place in attempt.nodes:
        if place.node_id in repair_by_node and place.index not in report.idle:
            return Vacate(f"KeepStep repairs node {repair_by_node[place.node_id]}", whole=True)
    return None


def _vacate_before_deadline(
    job: Job, attempt: Attempt, report: NodeReport, nodes: Mapping[str, Node], now: float
) -> Vacate | None:
    """Return the request to save and end, if a node goes away before the job can have moved."""
    # Until ranks report, all nodes count as training except the spares.
    active = {rank.node_index for rank in attempt.ranks} or (report.held - report.idle)
    training_indexes = active - report.gone
    deadlines = []
    for place in attempt.nodes:
        node = nodes.get(place.node_id)
        if place.index in training_indexes and node is not None and node.deadline is not None:
            deadlines.append((node.deadline, place.label))
    if not deadlines:
        return None
    deadline, name = min(deadlines)
    vacate = Vacate(
        f"node {name} goes away {datetime.fromtimestamp(deadline, UTC):%b %-d at %H:%M:%S} UTC",
        whole=True,
        urgent=True,
    )
    # The job must leave early enough to finish its steps and to save.
    step_s = max((rank.step_seconds or 0.0 for rank in attempt.ranks), default=0.0)
    lead_time_s = DEADLINE_MARGIN_S + 2 * job.scheduling.save_s + 3 * step_s
    resources = job.spec.resources
    # The nodes that the job still lacks, not counting those that are on their way to its
    # coordinator.
    ungranted_nodes = report.missing - len(unacknowledged_nodes(attempt, report))
    min_nodes = job.spec.node_counts[-1]
    can_shrink = job.scheduling.elastic and resources.nodes - ungranted_nodes >= min_nodes
    if ungranted_nodes > 0 and not can_shrink and job.scheduling.claim is None:
        lead_time_s += HOPELESS_S  # no replacement is in sight, so leave earlier
    # Keep a request that was sent, because an assignment without it would withdraw it.
    is_already_asked = report.vacate == vacate
    if is_already_asked or deadline - now <= lead_time_s:
        return vacate
    return None
