"""Answers about jobs and their history.

Each function lists only the fields that it derives. ``copy_fields`` copies all others by name.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

from api.rest.serializers.fields import copy_fields
from keepstep import schemas
from keepstep.common.formatting.units import join_sentences
from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import StepTimes
from orchestrator.jobs.model.entities import Attempt, Job, JobEvent, TrackedCheckpoint
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights import job_warnings
from orchestrator.jobs.rules.insights.bottleneck import mean_step
from orchestrator.jobs.rules.insights.failure_advice import advise_after_failure
from orchestrator.jobs.rules.insights.recovery_advice import advise_on_recovery
from orchestrator.jobs.rules.insights.work_at_risk import (
    describe_cost,
    describe_rehearsal,
    estimate_work_at_risk,
)
from orchestrator.jobs.rules.lifecycle.lost_attempts import count_budget_use
from orchestrator.jobs.rules.submission.spec_defaults import chosen_values
from orchestrator.jobs.spec.job_spec import JobSpec, dump_redacted_spec
from orchestrator.scheduling.model.outcomes import JobPlacement, WaitExplanation
from orchestrator.scheduling.rules.end_time import estimated_end, steps_per_second
from orchestrator.use_cases import UseCases
from workers.contract.messages import Incident, NodePlace, Origin, RankReport
from workers.policy.diagnosis.incidents import describe_doubt
from workers.policy.diagnosis.verdict import has_failed
from workers.policy.model.causes import publish_cause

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
        warnings=[
            serialize_event(warning) for warning in job_warnings.select_job_warnings(job, warnings)
        ],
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
    incident_warnings = job_warnings.select_incident_warnings(incident, warnings)
    # If the incident has warnings, its message ends with "the resume may be wrong: see ...".
    doubt = describe_doubt(warning.reason for warning in incident_warnings)
    return copy_fields(
        schemas.Incident,
        incident,
        cause=publish_cause(incident.cause),
        warnings=[serialize_event(warning) for warning in incident_warnings],
        message=join_sentences(incident.message, doubt),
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
