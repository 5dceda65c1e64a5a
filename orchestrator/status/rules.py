"""Sorts the state of nodes and jobs into what needs a person, and what was handled. PURE.

Invariant: one outage is one item. A node's item also says what became of the jobs that it hit.

Notifications use the same sentences. Times are Unix seconds.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import NamedTuple
from urllib.parse import quote

from keepstep.common.formatting import (
    format_duration,
    format_names,
    format_quantity,
    join_sentences,
)
from keepstep.protocol.reasons import CONTROL, WARNINGS, EventReason, Reason, WarningScope
from keepstep.protocol.report import ProtectionLevel
from keepstep.protocol.sanitizing import cut_text, quote_job_text
from orchestrator.accounts.model import Project
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState, StopCause
from orchestrator.jobs.rules.insights.advice import CURED_BY, advise_after_failure
from orchestrator.nodes.model.records import NodeEventRecord, NodeReason, NodeRecord, RepairState
from orchestrator.nodes.rules.advice import NodeAdvice
from orchestrator.nodes.rules.repairs import choose_remedy
from workers.contract.messages import FollowUp, Incident
from workers.policy.model.causes import FailureCause, publish_cause

MAX_EXCERPT_CHARS = 400  # enough for our own messages, which end with their remedy
# What ends each wait that KeepStep cannot end itself.
REMEDY_BY_WAIT: dict[str, str] = {
    Reason.WAITING_FOR_NODES: "Add or return suitable nodes, or cancel it",
    Reason.STORAGE_UNAVAILABLE: "Repair the storage, and it continues by itself",
    Reason.NEEDS_ACTION: "It continues once you have fixed the cause",
}


class JobNeed(NamedTuple):
    """Why a job needs a person. Needs of the same ``kind`` may be folded into one."""

    kind: str
    at: float
    what: str
    evidence: str = ""
    remedy: str = ""

    @property
    def message(self) -> str:
        fact = ": ".join(filter(None, (self.what, self.evidence)))
        # A full stop would turn `--working-dir .` into the parent folder.
        sentences = filter(None, (fact, self.remedy))
        return " ".join(text if text.endswith(".`") else f"{text}." for text in sentences)


def excerpt(text: str) -> str:
    """Return the start of ``text`` in one line. What it quotes from a job stays in quotes."""
    line = " ".join(cut_text(text, MAX_EXCERPT_CHARS).split()).rstrip(".")
    return line + '"' * (line.count('"') % 2)


def find_job_need(job: Job, warnings: Sequence[JobEvent], now: float) -> JobNeed | None:
    """Return the most urgent thing that a person must do for a job, or None."""
    if job.state in (JobState.CANCELLING, JobState.CANCELLED):
        return _describe_wait(job)
    doubts = (
        describe_warning(job, warning)
        for warning in reversed(warnings)
        if warning.reason in CURED_BY
        or WARNINGS[warning.reason] is WarningScope.EVERY_RESUME
        or warning.reason == EventReason.RESUME_DIFFERS
    )
    return (
        _describe_halt(job)
        or _describe_wait(job)
        or describe_pause(job, now)
        or describe_overdue_saves(job)
        or next(filter(None, doubts), None)
        or _describe_spending(job, now)
    )


def _describe_halt(job: Job) -> JobNeed | None:
    """Return the need of a job that has failed, or that KeepStep has suspended."""
    where = f" at step {job.step:,}" if job.step else ""
    evidence = excerpt(job.message)
    if job.state is JobState.FAILED:
        remedy = advise_after_failure(job) or f"See `keepstep get {job.id}`"
        at = job.ended_at or job.created_at
        return JobNeed(job.reason, at, f"{job.name} failed{where}", evidence, remedy)
    if job.state is not JobState.SUSPENDED or not job.stop or job.stop.cause is StopCause.SUSPEND:
        return None
    if job.stop.cause is not StopCause.NEEDS_ACTION:
        evidence = job.stop.rule.why.format(job=job, stop=job.stop)
    remedy = job.stop.rule.remedy.format(job=job, stop=job.stop)
    what = f"{job.name} is suspended{where}"
    at = job.suspended_at or job.created_at
    return JobNeed(job.stop.cause, at, what, evidence, remedy[:1].upper() + remedy[1:])


def _describe_wait(job: Job) -> JobNeed | None:
    """Return the need of a job that waits for what only a person can give."""
    if job.state.final or job.reason not in REMEDY_BY_WAIT:
        return None
    at = job.pause.since or job.resumed_at or job.created_at
    evidence = excerpt(job.message)
    return JobNeed(job.reason, at, f"{job.name} waits", evidence, REMEDY_BY_WAIT[job.reason])


def describe_pause(job: Job, now: float) -> JobNeed | None:
    """Return the need of a job whose pause has become long."""
    since = job.pause.since
    if since is None or (job.pause.reported_at or 0.0) < since:
        return None
    evidence = excerpt(job.message)
    what = f"{job.name} has made no progress for {format_duration(now - since)}"
    if job.state is JobState.RUNNING and job.unreachable_since is None:
        return JobNeed("pause", since, what, remedy=f"See `keepstep job stacks {job.id}`")
    return JobNeed("pause", since, what, evidence, "It continues once the cause is gone")


def describe_overdue_saves(job: Job) -> JobNeed | None:
    lag = job.save_lag
    if lag.overdue_since is None or job.state is not JobState.RUNNING:
        return None
    if lag.is_storage_full:
        what = f"{job.name} trains, but its storage is full"
        remedy = "Free some space, or raise the quota. KeepStep keeps trying"
        return JobNeed("storage_full", lag.overdue_since, what, excerpt(lag.cause), remedy)
    what = f"{job.name} trains, but has saved no checkpoint for {lag.steps:,} steps"
    remedy = "Check the storage and the nodes' shared memory. KeepStep keeps trying"
    return JobNeed("unsaved", lag.overdue_since, what, excerpt(lag.cause), remedy)


def describe_warning(job: Job, warning: JobEvent) -> JobNeed | None:
    """Return the need that a warning stands for. None if KeepStep has answered it by a rollback."""
    # A rollback follows in the warning's generation. If it does not help, the job stops.
    answered = {(one.attempt, one.generation) for one in job.protection.rollbacks}
    if warning.reason in CURED_BY and (warning.attempt, warning.generation) in answered:
        return None
    is_slow = warning.reason == EventReason.SLOWDOWN
    what = f"{job.name} is slow" if is_slow else f"The results of {job.name} may be wrong"
    remedy = "Act only if it stays slow" if is_slow else "Check its script"
    evidence = excerpt(warning.message)
    if warning.source != CONTROL:  # this goes to chats, where a link could pose as ours
        evidence = quote_job_text(evidence.replace('"', ""))
    return JobNeed(warning.reason, warning.at, what, evidence, remedy)


def _describe_spending(job: Job, now: float) -> JobNeed | None:
    limit = job.cost_limit
    if limit is None or not limit.warned or job.state is not JobState.RUNNING:
        return None
    what = f"{job.name} is close to its max_cost of {limit.amount:,.10g}, which will suspend it"
    remedy = f"To go on, run `keepstep job set {job.id} --max-cost AMOUNT`"
    return JobNeed("spending", now, what, remedy=remedy)


NODE_CAUSES = (FailureCause.HARDWARE, FailureCause.SICK_NODE, FailureCause.NODE_LOST)


@dataclass(frozen=True)
class JobOutage:
    """The incidents of a job with no training between them, oldest first."""

    job: Job
    incidents: tuple[Incident, ...]

    @property
    def at(self) -> float:
        return self.incidents[0].at

    @property
    def cause(self) -> Incident:
        """The incident that explains the others: a node's fault, or else the first one."""
        return max(self.incidents, key=lambda incident: incident.cause in NODE_CAUSES)

    @property
    def node(self) -> str | None:
        """The name of the node whose fault it is."""
        return self.cause.blamed_node_name if self.cause.cause in NODE_CAUSES else None

    @property
    def is_over(self) -> bool:
        return self.incidents[-1].recovered_at is not None


def list_outages(job: Job, incidents: Sequence[Incident]) -> list[JobOutage]:
    """Group a job's incidents, oldest first. One recovery closes all those of an outage."""
    groups = groupby(incidents, key=lambda incident: incident.recovered_at)
    return [JobOutage(job, tuple(group)) for _, group in groups]


def describe_outages(outages: Sequence[JobOutage], nodes: Sequence[str], now: float) -> str:
    """Return a sentence on one job's outages, oldest first. ``nodes``: those that it runs on."""
    last = outages[-1]
    job = last.job
    if not last.is_over:
        if job.state.final or job.state is JobState.SUSPENDED:
            return f"{job.name} stopped, and is {job.state.lower()} now."
        verb = "has been restarting"
        if job.state is JobState.PENDING or last.incidents[-1].action is FollowUp.REPLACE:
            verb = "has been waiting for a node"
        return f"{job.name} {verb} for {_format_seconds(now - last.at)}."
    lost_s = sum(max(one.recovery_seconds or 0.0 for one in each.incidents) for each in outages)
    times = format_times(len(outages))
    protection = job.protection.report
    if protection and protection.level is ProtectionLevel.NONE:
        return f"{job.name} started over{times}, because it has no protection."
    verb = f"resumed{times}"
    if last.node and nodes and last.node not in nodes and not times:
        verb = f"moved to {format_names(nodes)}"
    return f"{job.name} {verb} and lost {_format_seconds(lost_s)}."


def format_times(count: int) -> str:
    """Return what follows a verb that has happened so often."""
    return f" {count} times" if count > 1 else ""


def _format_seconds(seconds: float) -> str:
    return format_duration(max(1, round(seconds)))


MAX_ITEMS = 8  # in each list
MAX_ALIKE = 3  # items of one kind, or jobs in one item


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
    isolation_fault: str | None = None
    blocked_projects: Collection[str] = ()  # whose jobs wait because of that fault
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
    if world.isolation_fault:
        message = f"{world.isolation_fault}."
        alarms.append(StatusItem("isolation", now, "the installation", message, "/projects"))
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


def group_by[T](values: Iterable[T], key: Callable[[T], Hashable]) -> dict[Hashable, list[T]]:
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
    blocked |= {
        job.id
        for job in world.jobs
        if job.project in world.blocked_projects and job.state is JobState.PENDING
    }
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
    """Return the first item, with the names of the other subjects."""
    first = items[0]
    _, *others = dict.fromkeys(item.subject for item in items)
    return replace(
        first,
        message=f"{first.message} {label}: {format_names(others)}." if others else first.message,
        nodes=tuple(dict.fromkeys(node for item in items for node in item.nodes)),
        job_ids=tuple(dict.fromkeys(job_id for item in items for job_id in item.job_ids)),
    )
