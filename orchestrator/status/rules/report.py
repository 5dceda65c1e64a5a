"""Sorts the state of nodes and jobs into what needs a person, and what was handled. PURE.

Invariant: one outage is one item. A node's item also says what became of the jobs that it hit.
Times are Unix seconds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar
from urllib.parse import quote

from keepstep.common.formatting.units import format_names, format_quantity, join_sentences
from keepstep.protocol.reasons import Reason
from orchestrator.accounts.model.projects import Project
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.nodes.model.records import NodeEventRecord, NodeReason, NodeRecord
from orchestrator.nodes.model.repairs import RepairState
from orchestrator.nodes.rules.advice import NodeAdvice
from orchestrator.nodes.rules.repairs import choose_remedy
from orchestrator.status.rules.job_needs import JobNeed, excerpt, find_job_need
from orchestrator.status.rules.outages import (
    JobOutage,
    describe_outages,
    format_times,
    list_outages,
)
from workers.contract.messages import Incident
from workers.policy.model.causes import publish_cause

MAX_ITEMS = 8  # in each list
MAX_ALIKE = 3  # items of one kind, or jobs in one item
T = TypeVar("T")


@dataclass(frozen=True)
class StatusItem:
    """One thing that needs a person, or that was handled.

    ``kind``: equal for items that may be folded. ``subject``: the name of what it is about.
    """

    kind: str
    at: float
    subject: str
    message: str
    link: str
    nodes: tuple[str, ...] = ()
    job_ids: tuple[str, ...] = ()


@dataclass(frozen=True)
class StatusInput:
    """All that the reader may see. Mappings are by job id.

    ``jobs``: those that are active, or have ended after ``since``. ``node_faults``: the events with
    which nodes recently went out of service, oldest first.
    """

    since: float
    nodes: Sequence[tuple[NodeRecord, NodeAdvice]] = ()
    node_faults: Sequence[NodeEventRecord] = ()
    alarms: Sequence[tuple[str, str, float]] = ()
    projects: Sequence[Project] = ()
    jobs: Sequence[Job] = ()
    incidents: Sequence[Incident] = ()
    warnings: Mapping[str, Sequence[JobEvent]] = field(default_factory=dict)
    node_names: Mapping[str, Sequence[str]] = field(default_factory=dict)


def link_to(node: str | None, job_id: str | None) -> str:
    """Return the path of the page about a node, else a job, else the cluster."""
    if node:
        return f"/nodes/{quote(node, safe='')}"
    return f"/jobs/{job_id}" if job_id else "/jobs"


def sum_up(world: StatusInput, now: float) -> tuple[list[StatusItem], list[StatusItem]]:
    """Return what needs a person, the most urgent first, and what was handled, the newest first."""
    incidents = group_by(world.incidents, lambda incident: incident.job_id)
    outages = [one for job in world.jobs for one in list_outages(job, incidents.get(job.id, ()))]
    by_node = group_by(outages, lambda outage: outage.node)
    faults = group_by(world.node_faults, lambda event: event.node)
    needs: list[StatusItem] = []
    handled: list[StatusItem] = []
    for record, advice in world.nodes:
        hit = by_node.pop(record.name, [])
        item = _report_node(record, advice, faults.get(record.name, []))
        if item is None and hit:
            item = _report_outages(hit, world, now)
        elif item and hit:
            item = _add_jobs(item, hit, world, now)
        if item:
            (needs if advice.needs_action else handled).append(item)
    # The nodes' own items say why none is left.
    alarms = [
        StatusItem(reason, at, "the cluster", message, "/nodes")
        for reason, message, at in world.alarms
        if reason != NodeReason.NO_NODE_LEFT
    ]
    job_needs = _list_job_needs(world, outages, now)
    needing = {job.id for job, _ in job_needs}
    stopped_by = {
        (outage.job.id, outage.cause.cause)
        for outage in outages
        if not outage.is_over and (outage.job.id in needing or outage.job.state is JobState.FAILED)
    }
    others = (outage for group in by_node.values() for outage in group)
    for key, alike in group_by(others, lambda outage: (outage.job.id, outage.cause.cause)).items():
        if key not in stopped_by:  # the job's own item says that
            handled.append(_report_outages(alike, world, now))
    needs = [*alarms, *needs, *(_report_job(*pair) for pair in job_needs)]
    needs += _report_spending(world.projects, now)
    return _fold(needs), _fold(sorted(handled, key=lambda item: -item.at))


def group_by(values: Iterable[T], key: Callable[[T], Hashable]) -> dict[Hashable, list[T]]:
    groups = defaultdict(list)
    for value in values:
        groups[key(value)].append(value)
    return dict(groups)


def _report_node(
    record: NodeRecord, advice: NodeAdvice, faults: Sequence[NodeEventRecord]
) -> StatusItem | None:
    """Return the item of a node that needs a person, is being restored, or has had faults."""
    if advice.needs_action or record.automatic:
        kind = f"{advice.status} {choose_remedy(record)} {record.repair_state}"
        at = advice.since
        message = advice.summary
    elif faults:
        kind = "returned"
        at = faults[0].at
        state = "is back in service" if record.takes_jobs else f"is {advice.status} now"
        message = f"{record.name} {state}. {_describe_past_faults(record, faults)}"
    else:
        return None
    return StatusItem(kind, at, record.name, message, link_to(record.name, None), (record.name,))


def _describe_past_faults(record: NodeRecord, faults: Sequence[NodeEventRecord]) -> str:
    """Return sentences on a node's repairs or else its newest fault, and on its losses."""
    cured = [
        repair.fault
        for repair in record.repairs
        if repair.state is RepairState.SUCCEEDED and repair.entered_at > faults[0].at
    ]
    cordons = [event for event in faults if event.reason != NodeReason.LOST]
    loss_count = len(faults) - len(cordons)
    fault = loss = ""
    if cured:
        labels = format_names([*dict.fromkeys(cured)])
        fault = f"KeepStep repaired it{format_times(len(cured))} ({labels})"
    elif cordons:
        fault = f"this fault is over: {cordons[-1].message}"
    if loss_count:
        loss = f"it {'also ' if fault else ''}dropped out of the cluster{format_times(loss_count)}"
    return join_sentences(fault, loss)


def _add_jobs(
    item: StatusItem, outages: Sequence[JobOutage], world: StatusInput, now: float
) -> StatusItem:
    """Add to an item what became of the jobs that had these outages."""
    by_job = [*group_by(outages, lambda outage: outage.job.id).values()]
    by_job.sort(key=lambda own: own[-1].is_over)
    sentences = [
        describe_outages(own, _list_nodes_after(own[-1], world), now) for own in by_job[:MAX_ALIKE]
    ]
    if len(by_job) > MAX_ALIKE:
        sentences.append(f"It hit {format_quantity(len(by_job) - MAX_ALIKE, 'more job')}.")
    job_ids = tuple(own[0].job.id for own in by_job)
    return replace(item, message=" ".join([item.message, *sentences]), job_ids=job_ids)


def _list_nodes_after(outage: JobOutage, world: StatusInput) -> Sequence[str]:
    """Return the job's nodes, unless a later failure may have moved it again."""
    job_id, at = outage.job.id, outage.incidents[-1].at
    has_failed_again = any(one.job_id == job_id and one.at > at for one in world.incidents)
    return () if has_failed_again else world.node_names.get(job_id, ())


def _report_outages(outages: Sequence[JobOutage], world: StatusInput, now: float) -> StatusItem:
    """Return the item for alike outages that no node's item explains."""
    last = outages[-1]
    label = "Drill" if last.cause.drill else "Failure"
    message = f"{label}: {excerpt(last.cause.evidence)}."
    link = link_to(None, last.job.id)
    item = StatusItem(publish_cause(last.cause.cause), last.at, last.job.name, message, link)
    return _add_jobs(item, outages, world, now)


def _list_job_needs(
    world: StatusInput, outages: Sequence[JobOutage], now: float
) -> list[tuple[Job, JobNeed]]:
    """Return the jobs that need a person for their own sake, those that have stopped first."""
    out = {record.name for record, advice in world.nodes if advice.needs_action or record.automatic}
    blocked = {outage.job.id for outage in outages if not outage.is_over and outage.node in out}
    retried = {job.parent for job in world.jobs}
    by_age = sorted(world.jobs, key=lambda job: job.created_at)
    resubmitted_at = {_identify_work(job): job.created_at for job in by_age}
    needs = []
    for job in world.jobs:
        is_replaced = job.id in retried or (
            job.ended_at and resubmitted_at[_identify_work(job)] > job.ended_at
        )
        if is_replaced or (job.id in blocked and job.stop is None and not job.state.final):
            continue
        warnings = [one for one in world.warnings.get(job.id, ()) if one.at > world.since]
        need = find_job_need(job, warnings, now)
        if need:
            needs.append((job, need))
    return sorted(needs, key=lambda pair: (pair[0].state is JobState.RUNNING, -pair[1].at))


def _identify_work(job: Job) -> Hashable:
    """Return what a job has in common with one that was submitted in its place."""
    return job.project, job.user, job.name, job.spec.command, frozenset(job.spec.env.items())


def _report_job(job: Job, need: JobNeed) -> StatusItem:
    link = link_to(None, job.id)
    return StatusItem(need.kind, need.at, job.name, need.message, link, job_ids=(job.id,))


def _report_spending(projects: Sequence[Project], now: float) -> Iterator[StatusItem]:
    """Yield the projects that are close to their limit. At the limit, their jobs have items."""
    for project in projects:
        limit = project.cost_limit and project.cost_limit.in_month(now)
        if limit and limit.warned and not limit.reached:
            message = (
                f"Project {project.name} is close to its monthly max_cost of "
                f"{limit.amount:,.10g}, which will suspend its jobs. To go on, ask an admin to run "
                f"`keepstep project set {project.name} --max-cost AMOUNT`."
            )
            yield StatusItem("project spending", now, project.name, message, "/projects")


def _fold(items: Sequence[StatusItem]) -> list[StatusItem]:
    """Fold items of one kind if there are many, and then all that exceed the list's length."""
    most = MAX_ALIKE if len(items) <= MAX_ITEMS else 1
    folded = []
    for kind, alike in group_by(items, lambda item: item.kind).items():
        label = "Also see" if kind == Reason.USER_ERROR else "Likewise"  # each has its own error
        folded += [_merge(alike, label)] if len(alike) > most else alike
    position = {(item.kind, item.subject): number for number, item in enumerate(items)}
    folded.sort(key=lambda item: position[item.kind, item.subject])
    if len(folded) > MAX_ITEMS:
        folded[MAX_ITEMS - 1 :] = [_merge(folded[MAX_ITEMS - 1 :], "Also see")]
    return folded


def _merge(items: Sequence[StatusItem], label: str) -> StatusItem:
    """Return the first item, with the names of the others."""
    first, *others = items
    return replace(
        first,
        message=f"{first.message} {label}: {format_names([item.subject for item in others])}.",
        nodes=tuple(dict.fromkeys(node for item in items for node in item.nodes)),
        job_ids=tuple(dict.fromkeys(job_id for item in items for job_id in item.job_ids)),
    )
