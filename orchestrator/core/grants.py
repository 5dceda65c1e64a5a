"""Gives running jobs the nodes that their coordinators ask for, and tells them which nodes to leave. PURE.

Invariants
- A node is saved with the attempt before its coordinator hears of it. It stays there until the coordinator has released it.
- Running jobs come before the queue, because they hold other nodes while they wait. Replacements come before spares.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from keepstep.reasons import EventReason
from orchestrator.core.actions import GrantNodes, JobStep
from orchestrator.core.group_spec import Roots, group_spec
from orchestrator.core.model import Attempt, Event, Wish, World
from orchestrator.core.scheduling import Pool, need_per_node, order, rooms
from orchestrator.core.states import AttemptState
from workers.contract.messages import Grant, NodePlace, NodeReport


def grant_nodes(decided: Mapping[str, JobStep], world: World, now: float, roots: Roots) -> dict[str, JobStep]:
    """Return the steps of running jobs by job id, with new nodes and with the actions that tell their coordinators."""
    if world.nodes is None:
        return {}
    reports = {job_id: report for job_id, step in decided.items() if (report := _node_report(step, world)) is not None}
    steps = {job_id: decided[job_id] for job_id in reports}
    asking = sorted((step.job for step in steps.values() if reports[step.job.id].wanted), key=order)
    if asking:
        pool = Pool(rooms(world.nodes, world.attempts.values(), world.groups))
        for job, count in [*((job, reports[job.id].missing) for job in asking), *((job, reports[job.id].wanted) for job in asking)]:
            steps[job.id] = _add_nodes(steps[job.id], reports[job.id], count, pool, now)
    draining = {node.id for node in world.nodes if node.wish is Wish.DRAINING}
    return {job_id: _tell_coordinator(step, reports[job_id], draining, roots) for job_id, step in steps.items()}


def _node_report(step: JobStep, world: World) -> NodeReport | None:
    """Return the newest report of an attempt that should keep running."""
    view, attempt = world.groups.get((step.job.id, step.job.attempt)), step.attempt
    if view is None or view.report is None or attempt is None or attempt.state is not AttemptState.ACTIVE:
        return None
    return view.report.nodes if view.report.version == attempt.report_version else None


def _unacknowledged(attempt: Attempt, report: NodeReport) -> tuple[NodePlace, ...]:
    return tuple(place for place in attempt.nodes if place.index >= report.next_index)


def _add_nodes(step: JobStep, report: NodeReport, count: int, pool: Pool, now: float) -> JobStep:
    """Add free nodes until ``count`` are on their way to the coordinator."""
    job, attempt = step.job, step.attempt
    assert attempt is not None
    barred = report.shunned | {place.node_id for place in attempt.nodes}
    chosen = pool.take_some(need_per_node(job.spec.resources), count - len(_unacknowledged(attempt, report)), barred)
    if not chosen:
        return step
    new = pool.places(chosen, job.spec.resources.nodes + attempt.nodes_added)
    event = Event(job.id, now, str(EventReason.NODE_GRANTED), f"warming up {', '.join(p.label for p in new)}", attempt=attempt.number)
    attempt = replace(attempt, nodes=attempt.nodes + new, nodes_added=attempt.nodes_added + len(new))
    return replace(step, attempt=attempt, events=(*step.events, event), changed=True)


def _tell_coordinator(step: JobStep, report: NodeReport, draining: set[str], roots: Roots) -> JobStep:
    attempt = step.attempt
    assert attempt is not None
    grant = Grant(_unacknowledged(attempt, report), frozenset(place.index for place in attempt.nodes if place.node_id in draining))
    if not grant.nodes and grant.draining == report.draining:
        return step
    return replace(step, actions=(*step.actions, GrantNodes(group_spec(step.job, attempt, roots), grant)))
