"""Answers about jobs and their history."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

from api.http.timestamps import format_optional_utc, format_utc
from keepstep import schemas
from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import StepTimes
from orchestrator.core.insights import job_warnings
from orchestrator.core.insights.bottleneck import mean_step
from orchestrator.core.insights.failure_advice import advise_after_failure
from orchestrator.core.insights.recovery_advice import advise_on_recovery
from orchestrator.core.insights.work_at_risk import (
    WorkAtRisk,
    describe_cost,
    estimate_work_at_risk,
)
from orchestrator.core.lifecycle.lost_attempts import count_budget_use
from orchestrator.core.model.entities import Attempt, Job, JobEvent, TrackedCheckpoint
from orchestrator.core.model.states import JobState
from orchestrator.core.placement.end_time import estimated_end, steps_per_second
from orchestrator.core.scheduling.outcomes import JobPlacement, WaitExplanation
from orchestrator.core.spec.job_spec import JobSpec, dump_redacted_spec
from orchestrator.core.submission.spec_defaults import chosen_values
from workers.contract.messages import Incident, NodePlace, Origin, RankReport
from workers.policy.diagnosis.incidents import describe_doubt

FEWEST_TIMED_STEPS = 5


def serialize_job(job: Job, warnings: Sequence[JobEvent], folder: str, now: float) -> schemas.Job:
    """Return a job as the REST API shows it."""
    # The work that the job would lose now if a rank failed, and if a node failed.
    rank_loss, node_loss = estimate_work_at_risk(job) or (None, None)
    protection = describe_protection(job)
    suspended_at = job.suspended_at if job.state is JobState.SUSPENDED else None
    return schemas.Job(
        project=job.project,
        user=job.user,
        preemptible=job.preemptible,
        max_cost=job.cost_limit.amount if job.cost_limit else None,
        id=job.id,
        name=job.name,
        state=job.state.value,
        reason=job.reason,
        message=job.message,
        spec=dump_redacted_spec(job.spec),
        priority=job.spec.priority,
        labels=job.spec.labels,
        attempt=job.attempt,
        generation=job.generation,
        step=job.step,
        best_step=job.best_step,
        metrics={name: _serialize_number(value) for name, value in job.metrics.items()},
        restarts=job.restarts,
        budgets={
            kind.value: schemas.Budget(used=used, limit=limit)
            for kind, (used, limit) in count_budget_use(job, now).items()
        },
        world_size=job.spec.resources.world_size,
        created_at=format_utc(job.created_at),
        started_at=format_optional_utc(job.started_at),
        ended_at=format_optional_utc(job.ended_at),
        suspended_at=format_optional_utc(suspended_at),
        checkpoint_step=job.checkpoint_step,
        parent=job.parent,
        origin=_serialize_origin(job.origin),
        folder=folder,
        steps_per_second=steps_per_second(job),
        warnings=[
            serialize_event(warning) for warning in job_warnings.select_job_warnings(job, warnings)
        ],
        unreachable_since=format_optional_utc(job.unreachable_since),
        checkpoint_progress=_serialize_progress(job),
        rank_loss=_serialize_loss(rank_loss),
        node_loss=_serialize_loss(node_loss),
        next_step=advise_after_failure(job),
        estimated_end_at=format_optional_utc(estimated_end(job, now)),
        chosen=chosen_values(job.spec, job.chosen),
        caveat=job.spec.caveat,
        message_source=job.message_source,
        protection=protection["protection"],
        protection_reason=protection["protection_reason"],
        protection_cost=protection["protection_cost"],
        protection_remedy=protection["protection_remedy"],
    )


def describe_protection(job: Job) -> dict[str, Any]:
    """Return the fields that say how well the job is protected against failures."""
    report = job.protection.report
    return {
        "protection": report.level.value if report else None,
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
        reason=Reason.PLACED,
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
    return schemas.Event(
        id=event.id,
        at=format_utc(event.at),
        reason=event.reason,
        message=event.message,
        source=event.source,
        attempt=event.attempt,
        generation=event.generation,
        rank=event.rank,
    )


def serialize_attempt(attempt: Attempt) -> schemas.Attempt:
    return schemas.Attempt(
        attempt=attempt.number,
        state=attempt.state.value,
        outcome=attempt.outcome.value if attempt.outcome else None,
        reason=attempt.reason,
        message=attempt.message,
        nodes=_serialize_nodes(attempt.nodes),
        generation=attempt.generation,
        created_at=format_utc(attempt.created_at),
        started_at=format_optional_utc(attempt.started_at),
        ended_at=format_optional_utc(attempt.ended_at),
    )


def serialize_rank(rank: RankReport) -> schemas.Rank:
    step = mean_step(rank.recent_times)
    error = None
    if rank.error is not None:
        error = {
            name: getattr(rank.error, name) for name in ("type", "message", "traceback", "place")
        }
    return schemas.Rank(
        rank=rank.rank,
        role=rank.role,
        local_rank=rank.local_rank,
        node_index=rank.node_index,
        node_id=rank.node_id,
        node_name=rank.place.label,
        generation=rank.generation,
        pid=rank.pid,
        state=rank.state.value,
        phase=rank.phase.value if rank.phase else None,
        phase_at=format_optional_utc(rank.phase_at),
        step=rank.step,
        step_at=format_optional_utc(rank.step_at),
        step_seconds=rank.step_seconds,
        mean_step_seconds=_mean_step_seconds(rank.times),
        exit_code=rank.exit_code,
        signal=rank.signal,
        own_work_seconds=step.own_work if step else None,
        shares=_serialize_shares(rank.recent_times),
        started_at=format_optional_utc(rank.started_at),
        ended_at=format_optional_utc(rank.ended_at),
        error=error,
    )


def serialize_incident(
    incident: Incident, warnings: Sequence[JobEvent], cost: float | None
) -> schemas.Incident:
    """Return an incident as the REST API shows it.

    ``warnings``: all those of the job.
    """
    incident_warnings = job_warnings.select_incident_warnings(incident, warnings)
    # If the incident has warnings, its message ends with "the resume may be wrong: see ...".
    doubt = describe_doubt(warning.reason for warning in incident_warnings)
    return {
        "attempt": incident.attempt,
        "generation": incident.generation,
        "at": format_utc(incident.at),
        "cause": incident.cause,
        "class": incident.kind.value,
        "action": incident.action,
        "warnings": [serialize_event(warning) for warning in incident_warnings],
        "message": "; ".join(text for text in (incident.message, doubt) if text),
        "blamed_rank": incident.blamed_rank,
        "blamed_node": incident.blamed_node,
        "blamed_node_name": incident.blamed_node_name,
        "exit_code": incident.exit_code,
        "signal": incident.signal,
        "excerpt": incident.excerpt,
        "drill": incident.drill,
        "stacks": {str(rank): stack for rank, stack in incident.stacks.items()},
        "last_step": incident.last_step,
        "resumed_step": incident.resumed_step,
        "lost_steps": incident.lost_steps,
        "restored_from": incident.restored_from.value,
        "phases_ms": incident.phases_ms,
        "recovery_seconds": incident.recovery_seconds,
        "recovered_at": format_optional_utc(incident.recovered_at),
        "advice": advise_on_recovery(incident),
        "verification": incident.verification.value if incident.verification else None,
        "verification_detail": incident.verification_detail,
        "at_least": incident.at_least,
        "cost": cost,
    }


def serialize_checkpoint(record: TrackedCheckpoint) -> schemas.Checkpoint:
    return schemas.Checkpoint(
        step=record.step,
        attempt=record.attempt,
        generation=record.generation,
        url=record.url,
        bytes=record.bytes,
        files=record.files,
        world_size=record.world_size,
        committed_at=format_utc(record.committed_at),
        write_seconds=record.write_seconds,
        verified_at=format_optional_utc(record.verified_at),
        problem=record.problem,
        pinned=record.pinned_at is not None,
        finite=record.finite,
        ruined=record.ruined,
    )


def _serialize_number(value: float) -> float | str:
    """Return NaN and infinities as text, because JSON has no such numbers."""
    return value if math.isfinite(value) else str(value)


def _serialize_origin(origin: Origin | None) -> schemas.Origin | None:
    if origin is None:
        return None
    return schemas.Origin(job_id=origin.job_id, step=origin.step, url=origin.url)


def _serialize_nodes(places: Iterable[NodePlace]) -> list[schemas.NodeRef]:
    return [
        schemas.NodeRef(index=place.index, node_id=place.node_id, name=place.label)
        for place in places
    ]


def _serialize_progress(job: Job) -> schemas.CheckpointProgress | None:
    """Return the progress of the checkpoint that a running or recovering job is writing, if any."""
    if job.saving is None or job.state not in (JobState.RUNNING, JobState.RECOVERING):
        return None
    return schemas.CheckpointProgress(
        step=job.saving.step, bytes=job.saving.bytes, total_bytes=job.saving.total_bytes
    )


def _serialize_loss(loss: WorkAtRisk | None) -> schemas.Loss | None:
    if loss is None:
        return None
    return schemas.Loss(
        steps=loss.steps,
        seconds=loss.seconds,
        source=loss.source.value,
        shares_machine=loss.shares_machine,
    )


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
