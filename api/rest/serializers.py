"""Turns records into the answers of the REST API. Their types are in ``keepstep.schemas``.

A function that uses ``copy_fields`` lists only the fields that it derives.
"""

import math
from collections.abc import Iterable, Sequence
from enum import Enum
from functools import cache
from typing import Any, cast, get_type_hints

from pydantic import TypeAdapter

from api.http.formats import format_optional_utc, format_utc
from keepstep import schemas
from keepstep.common.formatting import join_sentences
from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import StepTimes
from keepstep.schemas.formats import Time
from orchestrator.accounts.model import AuditRecord, Permission, TokenRecord, UserRecord
from orchestrator.accounts.principal import Principal
from orchestrator.accounts.service.projects import ProjectView
from orchestrator.costs.model import BucketAmounts
from orchestrator.costs.rules.totals import FAILURES, OVERHEAD, LedgerTotals, WasteFinding
from orchestrator.costs.service import JobLedger, UsageSubtotal
from orchestrator.jobs.model.entities import Attempt, Job, JobEvent, TrackedCheckpoint
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.advice import (
    advise_after_failure,
    advise_on_recovery,
    select_incident_warnings,
    select_job_warnings,
)
from orchestrator.jobs.rules.insights.bottleneck import BottleneckVerdict, mean_step
from orchestrator.jobs.rules.insights.work_at_risk import (
    describe_cost,
    describe_rehearsal,
    estimate_work_at_risk,
)
from orchestrator.jobs.rules.lifecycle.lost_attempts import count_budget_use
from orchestrator.jobs.rules.submission import chosen_values
from orchestrator.jobs.spec.job_spec import JobSpec, dump_redacted_spec
from orchestrator.nodes.model.records import FinishedCheck, NodeCordon, NodeEventRecord
from orchestrator.nodes.service.nodes import NodeService, NodeView
from orchestrator.scheduling.model import JobPlacement, WaitExplanation
from orchestrator.scheduling.rules.end_time import estimated_end, steps_per_second
from orchestrator.use_cases import UseCases
from workers.contract.health import Condition, Usage
from workers.contract.messages import Bucket, Incident, NodePlace, Origin, RankReport
from workers.policy.diagnosis.incidents import describe_doubt, is_doubt
from workers.policy.diagnosis.verdict import has_failed
from workers.policy.model.causes import publish_cause


def copy_fields[Answer](shape: type[Answer], source: object, /, **derived: Any) -> Answer:
    """Return an answer of the TypedDict ``shape``.

    Each field comes from ``derived``, or else from the attribute of that name in ``source``. Unix
    seconds in a field of type ``Time`` become text, and the member of an enum becomes its value.
    mypy cannot check the types, so ``tests/api/rest/test_schemas.py`` does.
    """
    answer = {}
    for name, is_time in _list_fields(cast(type, shape)):
        value = derived.pop(name) if name in derived else getattr(source, name)
        if is_time:
            value = format_optional_utc(value)
        answer[name] = value.value if isinstance(value, Enum) else value
    if derived:
        raise TypeError(f"{shape.__name__} has no field {', '.join(derived)}")
    return cast(Answer, answer)


@cache
def _list_fields(shape: type) -> list[tuple[str, bool]]:
    """Return the name of each field, and whether it is a time."""
    hints = get_type_hints(shape, include_extras=True)
    return [(name, hint in (Time, Time | None)) for name, hint in hints.items()]


FEWEST_TIMED_STEPS = 5


def serialize_jobs(use_cases: UseCases, jobs: Sequence[Job]) -> list[schemas.Job]:
    """Read the warnings of jobs, and return the jobs as the REST API shows them."""
    warnings = use_cases.queries.warnings([job.id for job in jobs])
    now = use_cases.clock.now()
    held = use_cases.queries.held_nodes([job.id for job in jobs])
    return [
        serialize_job(job, warnings[job.id], use_cases.folder_of(job), now, held.get(job.id, ()))
        for job in jobs
    ]


def serialize_job(
    job: Job, warnings: Sequence[JobEvent], folder: str, now: float, held: Sequence[NodePlace] = ()
) -> schemas.Job:
    """Return a job as the REST API shows it. ``held``: its nodes."""
    # The work that the job would lose now if a rank failed, and if a node failed.
    rank_loss, node_loss = estimate_work_at_risk(job) or (None, None)
    return copy_fields(
        schemas.Job,
        job,
        max_cost=job.cost_limit.amount if job.cost_limit else None,
        spec=dump_redacted_spec(job.spec),
        priority=job.spec.priority,
        labels=job.spec.labels,
        metrics={name: _serialize_number(value) for name, value in job.metrics.items()},
        budgets={
            kind.value: schemas.Budget(used=used, limit=limit)
            for kind, (used, limit) in count_budget_use(job, now).items()
        },
        world_size=job.spec.resources.world_size,
        nodes=[*dict.fromkeys(place.label for place in held)],
        gpus=job.spec.resources.gpus_per_node * (len(held) or job.spec.resources.nodes),
        suspended_at=job.suspended_at if job.state is JobState.SUSPENDED else None,
        origin=_serialize_origin(job.origin),
        folder=folder,
        git=job.git and copy_fields(schemas.GitCommit, job.git),
        project_secrets=list(job.project_secrets),
        counted_step=job.pace.counted_step,
        steps_per_second=steps_per_second(job),
        last_steps_per_second=job.pace.steps_per_second,
        warnings=[serialize_event(warning) for warning in select_job_warnings(job, warnings)],
        checkpoint_progress=_serialize_progress(job),
        rank_loss=rank_loss and copy_fields(schemas.Loss, rank_loss),
        node_loss=node_loss and copy_fields(schemas.Loss, node_loss),
        next_step=advise_after_failure(job),
        estimated_end_at=estimated_end(job, now),
        chosen=chosen_values(job.spec, job.chosen),
        caveat=job.spec.caveat,
        **describe_protection(job),
        rehearsal=_serialize_rehearsal(job) if job.spec.rehearse else None,
    )


def _serialize_rehearsal(job: Job) -> schemas.Rehearsal:
    rehearsal = job.protection.rehearsal
    verdict: Any = rehearsal.verdict.value if rehearsal and rehearsal.verdict else None
    return schemas.Rehearsal(verdict=verdict, message=describe_rehearsal(job))


def describe_protection(job: Job) -> dict[str, Any]:
    """Return the fields that say how well the job is protected against failures."""
    report = job.protection.report
    return {
        "protection": report.level.value if report else None,
        "protection_tested": job.protection.has_resumed if report else None,
        "protection_reason": report.reason if report else None,
        "protection_cost": describe_cost(job),
        "protection_remedy": report.remedy if report and report.remedy else None,
    }


def serialize_plan(
    place: JobPlacement | WaitExplanation,
    origin: Origin | None,
    spec: JobSpec,
    chosen: dict[str, Any],
    warnings: list[str],
) -> schemas.Plan:
    """Return where a job would start now, or why it would wait.

    ``origin``: the checkpoint that it would start from. ``chosen``: the values that KeepStep has
    chosen for fields that the spec leaves out.
    """
    if isinstance(place, WaitExplanation):
        return schemas.Plan(
            fits=False,
            reason=place.reason,
            message=place.message,
            nodes=[],
            origin=_serialize_origin(origin),
            caveat=spec.caveat,
            spec=dump_redacted_spec(spec),
            chosen=chosen,
            victims=[eviction.job_id for eviction in place.claim.evictions] if place.claim else [],
            warnings=warnings,
        )
    nodes = _serialize_nodes(place.nodes)
    message = f"would start at once on {len(nodes)} node{'' if len(nodes) == 1 else 's'}"
    return schemas.Plan(
        fits=True,
        reason=Reason.STARTING,
        message=message,
        nodes=nodes,
        origin=_serialize_origin(origin),
        caveat=spec.caveat,
        spec=dump_redacted_spec(spec),
        victims=[],
        chosen=chosen,
        warnings=warnings,
    )


def serialize_event(event: JobEvent) -> schemas.Event:
    return copy_fields(schemas.Event, event)


def serialize_attempt(attempt: Attempt) -> schemas.Attempt:
    nodes = _serialize_nodes(attempt.nodes)
    return copy_fields(schemas.Attempt, attempt, attempt=attempt.number, nodes=nodes)


def serialize_rank(rank: RankReport) -> schemas.Rank:
    step = mean_step(rank.recent_times)
    error = None
    if rank.error is not None:
        error = {
            name: getattr(rank.error, name) for name in ("type", "message", "traceback", "place")
        }
    return copy_fields(
        schemas.Rank,
        rank,
        node_name=rank.place.label,
        mean_step_seconds=_mean_step_seconds(rank.times),
        own_work_seconds=step.own_work if step else None,
        shares=_serialize_shares(rank.recent_times),
        failed=has_failed(rank),
        error=error,
    )


def serialize_incidents(
    use_cases: UseCases, job_id: str, incidents: Sequence[Incident]
) -> list[schemas.Incident]:
    """Read the warnings and costs of a job's incidents, and return them as the API shows them."""
    if not incidents:
        return []
    warnings = use_cases.queries.warnings([job_id])[job_id]
    costs = use_cases.costs.price_incidents(job_id)
    return [serialize_incident(one, warnings, costs.get(one.key)) for one in incidents]


def serialize_incident(
    incident: Incident, warnings: Sequence[JobEvent], cost: float | None
) -> schemas.Incident:
    """Return an incident as the REST API shows it.

    ``warnings``: all those of the job.
    """
    incident_warnings = select_incident_warnings(incident, warnings)
    doubts = [one for one in incident_warnings if is_doubt(one.reason, incident.verification)]
    caveat = describe_doubt((one.reason for one in incident_warnings), incident.verification)
    # A resume without doubts shows no warnings, so its verification points to them.
    detail = incident.verification_detail
    if caveat and not doubts:
        detail = join_sentences(detail, caveat)
    return copy_fields(
        schemas.Incident,
        incident,
        cause=publish_cause(incident.cause),
        warnings=[serialize_event(warning) for warning in doubts],
        message=join_sentences(incident.message, caveat),
        verification_detail=detail,
        stacks={str(rank): stack for rank, stack in incident.stacks.items()},
        advice=advise_on_recovery(incident),
        cost=cost,
        **{"class": incident.kind},
    )


def serialize_checkpoint(record: TrackedCheckpoint) -> schemas.Checkpoint:
    return copy_fields(schemas.Checkpoint, record, pinned=record.pinned_at is not None)


def _serialize_number(value: float) -> float | str:
    """Return NaN and infinities as text, because JSON has no such numbers."""
    return value if math.isfinite(value) else str(value)


def _serialize_origin(origin: Origin | None) -> schemas.Origin | None:
    return copy_fields(schemas.Origin, origin) if origin else None


def _serialize_nodes(places: Iterable[NodePlace]) -> list[schemas.NodeRef]:
    return [copy_fields(schemas.NodeRef, place, name=place.label) for place in places]


def _serialize_progress(job: Job) -> schemas.CheckpointProgress | None:
    """Return the progress of the checkpoint that a running or recovering job is writing, if any."""
    if job.saving is None or job.state not in (JobState.RUNNING, JobState.RECOVERING):
        return None
    return copy_fields(schemas.CheckpointProgress, job.saving)


def _mean_step_seconds(times: StepTimes | None) -> float | None:
    if times is None or times.steps < FEWEST_TIMED_STEPS:
        return None
    return (times.seconds - times.compile) / times.steps


def _serialize_shares(times: StepTimes | None) -> schemas.StepShares | None:
    """Return how a rank's mean step divides into fractions; None if no step was measured.

    A fraction is None if KeepStep cannot measure it for this script.
    """
    if times is None or (step := mean_step(times)) is None:
        return None
    return schemas.StepShares(
        compute=step.compute / step.seconds,
        data_wait=None if times.data_wait is None else step.data_wait / step.seconds,
        communication=None if times.communication is None else step.communication / step.seconds,
        checkpoint=step.checkpoint / step.seconds,
    )


DIGITS = 4  # of seconds


def serialize_totals(totals: LedgerTotals, currency: str | None) -> schemas.Totals:
    """Return a ledger's totals for the API.

    A bucket is one use of the nodes' time, such as repeating lost steps. Buckets without time are
    listed too. Without a ``currency``, the total cost and its breakdowns are None.
    """
    buckets = {
        name: round(seconds, DIGITS)
        for name, seconds in _fill_missing_buckets(totals.seconds).items()
    }
    cost = totals.cost() if currency else None
    waste = totals.largest_waste
    return schemas.Totals(
        held_seconds=round(sum(buckets.values()), DIGITS),
        buckets=buckets,
        gpu_hours=sum(totals.gpu_hours.values()),
        cpu_hours=sum(totals.cpu_hours.values()),
        cost=cost,
        currency=currency,
        missing_prices=sorted(totals.missing_prices),
        cost_of_failures=None if cost is None else totals.cost(FAILURES),
        cost_per_1000_steps=totals.cost_per_1000_steps,
        steps=round(totals.steps),
        basis=totals.basis,
        goodput=totals.goodput(),
        failure_share=totals.share(FAILURES),
        overhead_share=totals.share(OVERHEAD),
        share_by_bucket={str(bucket): totals.share([bucket]) for bucket in Bucket},
        cost_by_bucket=None if cost is None else _fill_missing_buckets(totals.costs),
        gpu_hours_by_bucket=_fill_missing_buckets(totals.gpu_hours),
        cpu_hours_by_bucket=_fill_missing_buckets(totals.cpu_hours),
        largest_waste=None if waste is None else _serialize_verdict(waste),
    )


def serialize_ledger(ledger: JobLedger, currency: str | None) -> schemas.Ledger:
    waste = ledger.largest_waste
    return {
        **serialize_totals(ledger.totals, currency),
        # This replaces the entry from ``serialize_totals``, which knows only the sums.
        "largest_waste": None if waste is None else _serialize_verdict(waste),
        "queued_seconds": round(ledger.waits.queued_s, DIGITS),
        "suspended_seconds": round(ledger.waits.suspended_s, DIGITS),
        "verdict": _serialize_verdict(ledger.verdict),
        "attempts": [
            _serialize_attempt(attempt, serialize_totals(totals, currency))
            for attempt, totals in ledger.attempts
        ],
    }


def serialize_usage_group(group: UsageSubtotal, currency: str | None) -> schemas.UsageGroup:
    return {**serialize_totals(group.totals, currency), "key": group.key, "name": group.name}


def _serialize_attempt(attempt: Attempt, totals: schemas.Totals) -> schemas.AttemptTotals:
    outcome = attempt.outcome
    return {
        **totals,
        "attempt": attempt.number,
        "created_at": format_utc(attempt.created_at),
        "outcome": outcome.value if outcome else None,
    }


def _serialize_verdict(finding: WasteFinding | BottleneckVerdict) -> schemas.Verdict:
    return schemas.Verdict(kind=finding.kind, message=finding.message, next_step=finding.next_step)


def _fill_missing_buckets(amounts: BucketAmounts) -> dict[str, float]:
    return {str(bucket): amounts.get(bucket, 0.0) for bucket in Bucket}


MAX_HISTORY_EVENTS = 100  # events in an answer
_USAGE = TypeAdapter(Usage)


def serialize_nodes(service: NodeService, views: Sequence[NodeView]) -> list[schemas.Node]:
    """Return the nodes with their usage, and without their history."""
    usage = service.usage(views)
    return [_serialize_node(view, usage.get(view.record.name), history=None) for view in views]


def serialize_node(service: NodeService, view: NodeView) -> schemas.Node:
    """Return a node with its usage and history."""
    name = view.record.name
    history = service.history(name, MAX_HISTORY_EVENTS)
    return _serialize_node(view, service.usage([view]).get(name), history)


def _serialize_node(
    view: NodeView, usage: Usage | None, history: Sequence[NodeEventRecord] | None
) -> schemas.Node:
    record = view.record
    node = view.record.seen
    advice = view.advice
    return schemas.Node(
        id=node.id,
        name=node.name,
        address=node.address,
        state=node.state.value,
        head=node.head,
        cpus=node.cpus,
        gpus=node.gpus,
        memory_gb=node.memory_gb,
        free_cpus=node.free_cpus,
        free_gpus=node.free_gpus,
        free_memory_gb=node.free_memory_gb,
        gpu_type=node.gpu_type,
        labels=node.labels,
        stale=view.stale,
        wish=record.desired.value,
        cordons=[_serialize_cordon(cordon) for cordon in record.cordons],
        status=advice.status.value,
        since=format_utc(advice.since),
        why=advice.why,
        next_step=advice.next_step,
        remedy=advice.remedy,
        needs_action=advice.needs_action,
        takes_jobs=record.takes_jobs,
        jobs=list(view.jobs),
        conditions=[
            _serialize_condition(condition, by_server=condition in record.server_conditions)
            for condition in record.conditions
        ],
        unavailable_checks=list(record.unavailable_checks),
        commands=list(record.commands),
        repair=cast(Any, record.repair_state),
        pending_check=record.pending_check.level.value if record.pending_check else None,
        last_check=_serialize_check(record.last_check) if record.last_check else None,
        usage=_USAGE.dump_python(usage, mode="json") if usage and record.reachable else None,
        history=None if history is None else _serialize_events(history),
    )


def serialize_alarms(service: NodeService) -> list[schemas.Alarm]:
    return [
        schemas.Alarm(reason=reason, message=message, since=format_utc(since))
        for reason, message, since in service.raised_alarms()
    ]


def serialize_cluster(service: NodeService, failures: int, node_hours: float) -> schemas.Cluster:
    return schemas.Cluster(
        alarms=serialize_alarms(service),
        history=_serialize_events(service.history(None, MAX_HISTORY_EVENTS)),
        failures=failures,
        node_hours=node_hours,
    )


def _serialize_condition(condition: Condition, by_server: bool) -> schemas.Condition:
    return schemas.Condition(
        type=condition.type,
        subject=condition.subject,
        status=condition.status.value,
        reason=condition.reason,
        message=condition.message,
        since=format_utc(condition.since),
        severity=condition.severity.value,
        owner="server" if by_server else "monitor",
        action=condition.action.value,
        evidence=condition.evidence,
        remedy=condition.remedy,
        latched=condition.latched,
    )


def _serialize_check(check: FinishedCheck) -> schemas.Check:
    results = [
        schemas.CheckResult(
            name=r.name, status=r.status.value, message=r.message, seconds=r.seconds
        )
        for r in check.results
    ]
    return schemas.Check(
        level=check.level.value, status=check.status.value, at=format_utc(check.at), results=results
    )


def _serialize_events(history: Sequence[NodeEventRecord]) -> list[schemas.NodeEvent]:
    return [
        schemas.NodeEvent(
            at=format_utc(event.at), reason=event.reason, message=event.message, actor=event.actor
        )
        for event in history
    ]


def _serialize_cordon(cordon: NodeCordon) -> schemas.Cordon:
    deadline = format_optional_utc(cordon.deadline)
    return schemas.Cordon(
        wish=cordon.desired.value,
        owner=cordon.owner,
        reason=cordon.reason,
        at=format_utc(cordon.at),
        deadline=deadline,
    )


def serialize_user(user: UserRecord) -> schemas.User:
    return schemas.User(name=user.name, role=user.role.value, projects=list(user.projects))


def serialize_token(token: TokenRecord) -> schemas.Token:
    return schemas.Token(
        id=token.id,
        user=token.user,
        name=token.name,
        created_at=format_utc(token.created_at),
        expires_at=format_utc(token.expires_at),
        last_used_at=format_optional_utc(token.last_used_at),
    )


def serialize_project(view: ProjectView, principal: Principal, warning: str) -> schemas.Project:
    """Return a project for the REST API. Only its viewers see what its jobs get and cost."""
    project = view.project
    may_view = principal.may(Permission.VIEW, project.name)
    return schemas.Project(
        name=project.name,
        quota=project.quota,
        limit=project.limit,
        weight=project.weight,
        unix_user=project.unix_user,
        uid=project.uid,
        paths=list(project.paths) if may_view else [],
        max_cost=project.cost_limit.amount if project.cost_limit and may_view else None,
        defaults=project.defaults if may_view else {},
        secrets=sorted(project.sealed_secrets) if may_view else [],
        used=dict(view.used),
        borrowed=view.borrowed,
        running=view.running,
        waiting=view.waiting,
        warning=warning,
    )


def serialize_audit_entry(entry: AuditRecord) -> schemas.AuditEntry:
    return schemas.AuditEntry(
        id=entry.id or 0,
        at=format_utc(entry.at),
        user=entry.user,
        action=entry.action,
        target=entry.target,
        project=entry.project,
        reason=entry.reason,
        detail=entry.detail,
        address=entry.address,
        token_id=entry.token,
        status=entry.status,
    )
