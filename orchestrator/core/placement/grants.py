"""Gives running jobs the nodes that the scheduler chose for them, and tells their coordinators
which nodes to leave.

PURE.

Invariants
- A node is saved with the attempt before its coordinator hears of it. It stays there until the
  coordinator has released it.
- A victim hears of a claim only after that claim was saved. When the claim ends, the request to
  vacate is withdrawn.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from datetime import UTC, datetime

from keepstep.reasons import EventReason
from orchestrator.core.actions import GrantNodes, JobUpdate
from orchestrator.core.lifecycle.group_spec import StorageLayout, build_group_spec
from orchestrator.core.lifecycle.preemptibility import asks_again_at
from orchestrator.core.lifecycle.trial_moves import find_unwanted_node
from orchestrator.core.model.claims import EvictionKind, PlannedEviction
from orchestrator.core.model.entities import Attempt, ClusterView, Job, JobEvent, Node, Wish
from orchestrator.core.model.holds import find_hold
from orchestrator.core.placement.queue import QueueDecision
from orchestrator.core.placement.requests import can_vacate, node_report, unacknowledged_nodes
from orchestrator.core.scheduling.explanations import describe_victims
from workers.contract.messages import Grant, NodeReport, Vacate

MOVE_S = 300.0  # a victim that has neither moved nor shrunk by then saves and waits instead
DEADLINE_MARGIN_S = 10.0  # besides two saves and three steps
# This close to a deadline, a job does not wait for a replacement that is not even granted.
HOPELESS_S = 150.0


def grant_nodes(
    steps: Mapping[str, JobUpdate],
    world: ClusterView,
    decided: QueueDecision,
    now: float,
    roots: StorageLayout,
) -> dict[str, JobUpdate]:
    """Return by job id the steps of running jobs that get new nodes, a claim, or actions that tell
    their coordinators.
    """
    if world.nodes is None:
        return {}
    nodes = {node.id: node for node in world.nodes}
    evictions = _find_due_evictions(decided, now)
    granted = dict[str, JobUpdate]()
    closing = {
        node.id
        for node in world.nodes
        if node.wish is not Wish.SCHEDULABLE or node.deadline is not None
    }.union(world.sick)
    scheduled = {*decided.claims, *(decided.schedule.placed if decided.schedule else ())}
    for job_id, before in steps.items():
        report = node_report(before.job, before.attempt, world)
        if report is None:
            continue
        step = before
        if job_id in scheduled or before.job.turn.claim is not None:
            step = granted[job_id] = _with_claim(_with_nodes(before, decided, now), decided, now)
        assert step.attempt is not None
        held = find_hold(step.job, world.sets, world.rules.projects, now)
        if (
            not held
            and job_id not in evictions
            and _is_undisturbed(step.job, step.attempt, report, closing)
        ):
            continue
        grant = _grant(step.attempt, report, nodes, world.sick)
        site = step.job.copy_site
        copy_holder = site.holder if site else None
        grant = replace(
            grant, unwanted=find_unwanted_node(step.job, step.attempt, now), copy_holder=copy_holder
        )
        if job_id in evictions:
            grant = _apply_eviction(grant, step.attempt, *evictions[job_id], now)
        if held and can_vacate(before.job, world):
            # Without a request in between, a job that could not save would never try again.
            grant = replace(
                grant,
                vacate=None
                if now < asks_again_at(step.job.turn)
                else Vacate(held.why, whole=True, urgent=True),
            )
        if (
            can_vacate(before.job, world)
            and (late := _before_deadline(step.job, step.attempt, report, nodes, now)) is not None
        ):
            grant = replace(grant, vacate=late)
        if grant != _echoed_grant(report):
            granted[job_id] = replace(
                step,
                actions=(
                    *step.actions,
                    GrantNodes(build_group_spec(step.job, step.attempt, roots), grant),
                ),
            )
    return granted


def with_claim_event(step: JobUpdate, before: Job, decided: QueueDecision, now: float) -> JobUpdate:
    """Record a preemption in the history of the job that gains from it, once the claim binds."""
    claim = step.job.turn.claim
    if claim is None or not claim.binds or claim == before.turn.claim:
        return step
    event = JobEvent(
        step.job.id, now, str(EventReason.PREEMPTING), describe_victims(claim, decided.jobs)
    )
    return replace(step, events=(*step.events, event), changed=True)


def _with_claim(step: JobUpdate, decided: QueueDecision, now: float) -> JobUpdate:
    claim = decided.claims.get(step.job.id)
    claim = claim if claim is not None and claim.evictions else None
    if claim == step.job.turn.claim:
        return step
    return with_claim_event(
        replace(
            step, job=replace(step.job, turn=replace(step.job.turn, claim=claim)), changed=True
        ),
        step.job,
        decided,
        now,
    )


def _with_nodes(step: JobUpdate, decided: QueueDecision, now: float) -> JobUpdate:
    job = step.job
    attempt = step.attempt
    if decided.schedule is None or attempt is None or job.id not in decided.schedule.placed:
        return step
    new = decided.schedule.pool.places(
        decided.schedule.placed[job.id], job.spec.resources.nodes + attempt.nodes_added
    )
    text = f"the job was granted more nodes; warming up {', '.join(p.label for p in new)}"
    event = JobEvent(job.id, now, str(EventReason.NODES_CHANGING), text, attempt=attempt.number)
    attempt = replace(
        attempt, nodes=attempt.nodes + new, nodes_added=attempt.nodes_added + len(new)
    )
    return replace(step, attempt=attempt, events=(*step.events, event), changed=True)


def _find_due_evictions(
    decided: QueueDecision, now: float
) -> dict[str, tuple[PlannedEviction, Job]]:
    """Return by victim the evictions of saved claims that are due, each with the job that
    claims.
    """
    claims = (
        (decided.jobs[job_id], claim)
        for job_id, claim in decided.claims.items()
        if claim.binds and claim.due_at <= now
    )
    return {
        eviction.job_id: (eviction, job)
        for job, claim in claims
        if claim == job.turn.claim
        for eviction in claim.evictions
    }


def _is_undisturbed(
    job: Job, attempt: Attempt, report: NodeReport, closing: Collection[str]
) -> bool:
    """Return whether neither the job's nodes nor an earlier request call for a grant, as for most
    jobs in most passes.
    """
    if (
        report.draining
        or report.sick
        or report.vacate
        or report.unwanted is not None
        or job.turn.node_history.move
    ):
        return False
    if report.copy_holder != (site.holder if (site := job.copy_site) else None):
        return False
    return all(
        place.index < report.next_index and place.node_id not in closing for place in attempt.nodes
    )


def _grant(
    attempt: Attempt, report: NodeReport, nodes: Mapping[str, Node], sick: Mapping[str, str]
) -> Grant:
    wishes = {
        place.index: nodes[place.node_id].wish for place in attempt.nodes if place.node_id in nodes
    }
    return Grant(
        nodes=unacknowledged_nodes(attempt, report),
        draining=frozenset(index for index, wish in wishes.items() if wish is Wish.DRAINING),
        sick={place.index: sick[place.node_id] for place in attempt.nodes if place.node_id in sick},
        recalled=frozenset(index for index in report.idle if wishes.get(index) is Wish.CORDONED),
    )


def _echoed_grant(report: NodeReport) -> Grant:
    return Grant(
        draining=report.draining,
        sick=report.sick,
        vacate=report.vacate,
        unwanted=report.unwanted,
        copy_holder=report.copy_holder,
    )


def _apply_eviction(
    grant: Grant, attempt: Attempt, eviction: PlannedEviction, claimant: Job, now: float
) -> Grant:
    indexes = frozenset(place.index for place in attempt.nodes if place.node_id in eviction.nodes)
    if eviction.attempt != attempt.number or not indexes:
        return grant
    if eviction.remedy is EvictionKind.SPARE:
        return replace(grant, recalled=grant.recalled | indexes)
    is_slow = claimant.turn.claim is not None and now - claimant.turn.claim.due_at > MOVE_S
    vacate = Vacate(
        f"{claimant.id} of project {claimant.project} needs the room",
        whole=eviction.remedy is EvictionKind.SUSPEND or is_slow,
    )
    return replace(
        grant, vacate=vacate, draining=grant.draining if vacate.whole else grant.draining | indexes
    )


def _before_deadline(
    job: Job, attempt: Attempt, report: NodeReport, nodes: Mapping[str, Node], now: float
) -> Vacate | None:
    """Return the request to save and end, if a node goes away before the job can have moved."""
    training = (
        {rank.node_index for rank in attempt.ranks} or report.held - report.idle
    ) - report.gone
    ending = [
        (nodes[p.node_id].deadline, p.label)
        for p in attempt.nodes
        if p.index in training and p.node_id in nodes
    ]
    deadline, name = min(((at, name) for at, name in ending if at is not None), default=(None, ""))
    if deadline is None:
        return None
    vacate = Vacate(
        f"node {name} goes away {datetime.fromtimestamp(deadline, UTC):%b %-d at %H:%M:%S} UTC",
        whole=True,
        urgent=True,
    )
    needed_s = (
        DEADLINE_MARGIN_S
        + 2 * job.turn.save_s
        + 3 * max((rank.step_seconds or 0.0 for rank in attempt.ranks), default=0.0)
    )
    lacking = report.missing - len(unacknowledged_nodes(attempt, report))
    can_shrink = job.turn.elastic and job.spec.resources.nodes - lacking >= (
        job.spec.resources.min_nodes or job.spec.resources.nodes
    )
    is_hopeless = lacking > 0 and not can_shrink and job.turn.claim is None
    return (
        vacate
        if report.vacate == vacate or deadline - now <= needed_s + HOPELESS_S * is_hopeless
        else None
    )
