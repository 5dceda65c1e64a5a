"""Gives running jobs the nodes that their coordinators ask for, and tells them which nodes to leave. PURE.

Invariants
- A node is saved with the attempt before its coordinator hears of it. It stays there until the coordinator has released it.
- Replacements come before the queue, because their jobs hold other nodes while they wait. Spares wait for their turn in it.
- A job that lacks a node gets the idle spare of another job, unless that one has a higher priority.
- A new node agrees with the nodes that the job holds, in ``same_label`` and the GPU type, just as at its start.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from keepstep.reasons import EventReason, Reason
from orchestrator.core.actions import GrantNodes, JobStep
from orchestrator.core.group_spec import Roots, group_spec
from orchestrator.core.model import Attempt, Event, Wish, World
from orchestrator.core.node_labels import Labels
from orchestrator.core.pool import Pool
from orchestrator.core.resources import holds, need_per_node
from orchestrator.core.scheduling import order, rooms
from orchestrator.core.states import AttemptState
from workers.contract.messages import Grant, NodePlace, NodeReport


def grant_nodes(decided: Mapping[str, JobStep], world: World, now: float, roots: Roots) -> dict[str, JobStep]:
    """Return the steps of running jobs by job id, with new nodes and with the actions that tell their coordinators."""
    if world.nodes is None:
        return {}
    reports = {job_id: report for job_id, step in decided.items() if (report := _node_report(step, world)) is not None}
    steps = {job_id: decided[job_id] for job_id in reports}
    jobs = sorted((step.job for step in steps.values()), key=order)
    labels = {node.id: node.labels for node in world.nodes}
    if any(report.wanted for report in reports.values()):
        pool = Pool(rooms(world.nodes, world.attempts.values(), world.groups))
        first_waiting = min((order(job) for job in world.jobs if job.reason == Reason.WAITING_FOR_ROOM), default=None)
        requests = [(job, reports[job.id].missing) for job in jobs]
        requests += [(job, reports[job.id].wanted) for job in jobs if first_waiting is None or order(job) < first_waiting]
        for job, count in requests:
            if count:
                steps[job.id] = _add_nodes(steps[job.id], reports[job.id], count, pool, labels, now)
    wishes = {node.id: node.wish for node in world.nodes}
    recalled = _recall([steps[job.id] for job in jobs], reports, wishes, labels)
    for job_id, report in reports.items():
        step, attempt = steps[job_id], _attempt(steps[job_id])
        grant = Grant(
            nodes=_unacknowledged(attempt, report),
            draining=frozenset(place.index for place in attempt.nodes if wishes.get(place.node_id) is Wish.DRAINING),
            sick={place.index: world.sick[place.node_id] for place in attempt.nodes if place.node_id in world.sick},
            recalled=frozenset(index for owner, index in recalled if owner == job_id),
        )
        if grant != Grant(draining=report.draining, sick=report.sick):
            steps[job_id] = replace(step, actions=(*step.actions, GrantNodes(group_spec(step.job, attempt, roots), grant)))
    return steps


def _attempt(step: JobStep) -> Attempt:
    assert step.attempt is not None
    return step.attempt


def _node_report(step: JobStep, world: World) -> NodeReport | None:
    """Return the newest report of an attempt that should keep running."""
    view, attempt = world.groups.get((step.job.id, step.job.attempt)), step.attempt
    if view is None or view.report is None or attempt is None or attempt.state is not AttemptState.ACTIVE:
        return None
    return view.report.nodes if view.report.version == attempt.report_version else None


def _unacknowledged(attempt: Attempt, report: NodeReport) -> tuple[NodePlace, ...]:
    return tuple(place for place in attempt.nodes if place.index >= report.next_index)


def _add_nodes(step: JobStep, report: NodeReport, count: int, pool: Pool, labels: Mapping[str, Labels], now: float) -> JobStep:
    """Add free nodes until ``count`` are on their way to the coordinator."""
    job, attempt = step.job, _attempt(step)
    need, chosen = need_per_node(job.spec.resources), list[str]()
    for selector in need.selector.choices():
        beside = need.on(selector.beside(_held(attempt, labels, chosen)))
        chosen += pool.take_some(beside, count - len(_unacknowledged(attempt, report)) - len(chosen), {*_barred(attempt, report), *chosen})
    if not chosen:
        return step
    new = pool.places(chosen, job.spec.resources.nodes + attempt.nodes_added)
    text = f"the job was granted more nodes; warming up {', '.join(p.label for p in new)}"
    event = Event(job.id, now, str(EventReason.NODES_CHANGING), text, attempt=attempt.number)
    attempt = replace(attempt, nodes=attempt.nodes + new, nodes_added=attempt.nodes_added + len(new))
    return replace(step, attempt=attempt, events=(*step.events, event), changed=True)


def _held(attempt: Attempt, labels: Mapping[str, Labels], new: Iterable[str] = ()) -> list[Labels]:
    """Return the labels of the attempt's nodes. One that Ray no longer lists never returns, so it does not count."""
    return [labels[node_id] for node_id in (*(place.node_id for place in attempt.nodes), *new) if node_id in labels]


def _barred(attempt: Attempt, report: NodeReport) -> frozenset[str]:
    return report.shunned | {place.node_id for place in attempt.nodes}


def _recall(
    steps: list[JobStep], reports: Mapping[str, NodeReport], wishes: Mapping[str, Wish], labels: Mapping[str, Labels]
) -> set[tuple[str, int]]:
    """Return (job id, index) of idle spares that are cordoned, or that another job needs. ``steps``: in the order of the queue."""
    idle = [(step.job, place) for step in reversed(steps) for place in _attempt(step).nodes if place.index in reports[step.job.id].idle]
    recalled = {(owner.id, place.index) for owner, place in idle if wishes.get(place.node_id) is Wish.CORDONED}
    for step in (step for step in steps if reports[step.job.id].missing):
        attempt, report, need = _attempt(step), reports[step.job.id], need_per_node(step.job.spec.resources)
        barred, selector = _barred(attempt, report), need.selector.beside(_held(attempt, labels))
        usable = [
            (owner.id, place.index)
            for owner, place in idle
            if owner.spec.priority <= step.job.spec.priority
            and holds(need_per_node(owner.spec.resources).room, need.room)
            and selector.accepts(labels.get(place.node_id, {}))
            and place.node_id not in barred
            and (owner.id, place.index) not in recalled
        ]
        recalled.update(usable[: max(0, report.missing - len(_unacknowledged(attempt, report)))])
    return recalled
