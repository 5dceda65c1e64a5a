"""Answers about jobs and their history."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

from api.http.timestamps import utc, utc_or_none
from keepstep import schemas
from keepstep.protocol.report import StepTimes
from keepstep.reasons import Reason
from orchestrator.core.insights import job_warnings
from orchestrator.core.insights.bottleneck import mean_step
from orchestrator.core.insights.failure_advice import advise_after_failure
from orchestrator.core.insights.recovery_advice import recovery_advice
from orchestrator.core.insights.work_at_risk import Loss, at_risk, describe_copy, describe_cost, find_copy_holder
from orchestrator.core.ledger.cost_forecast import CostForecast, estimate_stop_time
from orchestrator.core.lifecycle.lost_attempts import budgets
from orchestrator.core.model.entities import Attempt, Checkpoint, Event, Job
from orchestrator.core.model.experiment_state import SetState
from orchestrator.core.model.states import JobState
from orchestrator.core.placement.estimates import estimated_start, steps_per_second
from orchestrator.core.scheduling.outcomes import Placement, Waiting
from orchestrator.core.spec.job_spec import shown
from orchestrator.core.submission.spec_defaults import chosen_values
from workers.contract.messages import Incident, NodePlace, Origin, RankReport
from workers.contract.profiles import Profile
from workers.policy.diagnosis.incidents import doubt


def job_answer(job: Job, warnings: Sequence[Event], folder: str, forecast: CostForecast, now: float) -> schemas.Job:
    rank_loss, node_loss = map(_loss, at_risk(job) or (None, None))
    protection = describe_protection(job)
    suspended_at = job.suspended_at if job.state is JobState.SUSPENDED else None
    return schemas.Job(
        project=job.project, user=job.user, preemptible=job.preemptible, kind=job.kind, members=_members(job.set_state),
        member_of=job.member_of or None, max_cost=job.cost_limit.amount if job.cost_limit else None,
        id=job.id, name=job.name, state=job.state.value, reason=job.reason, message=job.message, spec=shown(job.spec),
        priority=job.spec.priority, labels=job.spec.labels, attempt=job.attempt, generation=job.generation, step=job.step,
        best_step=job.best_step, metrics={name: _number(value) for name, value in job.metrics.items()}, restarts=job.restarts,
        budgets={kind.value: schemas.Budget(used=used, limit=limit) for kind, (used, limit) in budgets(job, now).items()},
        world_size=job.spec.resources.world_size, created_at=utc(job.created_at), started_at=utc_or_none(job.started_at),
        ended_at=utc_or_none(job.ended_at), suspended_at=utc_or_none(suspended_at), checkpoint_step=job.checkpoint_step,
        parent=job.parent, origin=_origin(job.origin), folder=folder, steps_per_second=steps_per_second(job),
        warnings=[event_answer(warning) for warning in job_warnings.of_job(job, warnings)],
        unreachable_since=utc_or_none(job.unreachable_since), checkpoint_progress=_progress(job),
        rank_loss=rank_loss, node_loss=node_loss, cost_stop=_cost_stop(forecast), next_step=advise_after_failure(job),
        copy_holder=find_copy_holder(job), copy_message=describe_copy(job),
        estimated_end_at=utc_or_none(estimate_stop_time(job, forecast, now)), estimated_start_at=utc_or_none(estimated_start(job, now)),
        chosen=chosen_values(job.spec, job.chosen), caveat=job.spec.caveat, message_source=job.message_source,
        protection=protection["protection"], protection_reason=protection["protection_reason"],
        protection_cost=protection["protection_cost"], protection_remedy=protection["protection_remedy"],
    )  # fmt: skip


def describe_protection(job: Job) -> dict[str, Any]:
    report = job.protection.report
    level, reason, remedy = (report.level.value, report.reason, report.remedy or None) if report else (None, None, None)
    return {"protection": level, "protection_reason": reason, "protection_cost": describe_cost(job), "protection_remedy": remedy}


def plan_answer(
    place: Placement | Waiting, origin: Origin | None, caveat: str, chosen: dict[str, Any], warnings: list[str]
) -> schemas.Plan:
    if isinstance(place, Waiting):
        return schemas.Plan(
            fits=False, reason=place.reason, message=place.message, nodes=[], origin=_origin(origin), caveat=caveat, chosen=chosen,
            estimated_start_at=utc_or_none(place.estimated_start_at),
            victims=[eviction.job_id for eviction in place.claim.evictions] if place.claim else [],
            warnings=warnings,
        )  # fmt: skip
    nodes = _nodes(place.nodes)
    message = f"would start at once on {len(nodes)} node{'' if len(nodes) == 1 else 's'}"
    return schemas.Plan(
        fits=True, reason=Reason.PLACED, message=message, nodes=nodes, origin=_origin(origin), caveat=caveat, estimated_start_at=None,
        victims=[], chosen=chosen, warnings=warnings,
    )  # fmt: skip


def event_answer(event: Event) -> schemas.Event:
    return schemas.Event(
        id=event.id, at=utc(event.at), reason=event.reason, message=event.message, source=event.source, attempt=event.attempt,
        generation=event.generation, rank=event.rank,
    )  # fmt: skip


def attempt_answer(attempt: Attempt) -> schemas.Attempt:
    return schemas.Attempt(
        attempt=attempt.number, state=attempt.state.value, outcome=attempt.outcome.value if attempt.outcome else None,
        reason=attempt.reason, message=attempt.message, nodes=_nodes(attempt.nodes), generation=attempt.generation,
        created_at=utc(attempt.created_at), started_at=utc_or_none(attempt.started_at), ended_at=utc_or_none(attempt.ended_at),
    )  # fmt: skip


def rank_answer(rank: RankReport) -> schemas.Rank:
    step = mean_step(rank.recent_times)
    return schemas.Rank(
        rank=rank.rank, role=rank.role, local_rank=rank.local_rank, node_index=rank.node_index, node_id=rank.node_id,
        node_name=rank.place.label, generation=rank.generation, pid=rank.pid, state=rank.state.value,
        phase=rank.phase.value if rank.phase else None, phase_at=utc_or_none(rank.phase_at), step=rank.step,
        step_at=utc_or_none(rank.step_at), step_seconds=rank.step_seconds, exit_code=rank.exit_code, signal=rank.signal,
        own_work_seconds=step.own_work if step else None, shares=_shares(rank.recent_times),
        started_at=utc_or_none(rank.started_at), ended_at=utc_or_none(rank.ended_at),
        error=None if rank.error is None else {name: getattr(rank.error, name) for name in ("type", "message", "traceback", "place")},
    )  # fmt: skip


def incident_answer(incident: Incident, warnings: Sequence[Event]) -> schemas.Incident:
    """``warnings``: all those of the job."""
    doubts = job_warnings.of_incident(incident, warnings)
    return {
        "attempt": incident.attempt, "generation": incident.generation, "at": utc(incident.at), "cause": incident.cause,
        "class": incident.kind.value, "action": incident.action, "warnings": [event_answer(warning) for warning in doubts],
        "message": "; ".join(filter(None, (incident.message, doubt(warning.reason for warning in doubts)))),
        "blamed_rank": incident.blamed_rank, "blamed_node": incident.blamed_node, "blamed_node_name": incident.blamed_node_name,
        "exit_code": incident.exit_code, "signal": incident.signal, "excerpt": incident.excerpt, "drill": incident.drill,
        "stacks": {str(rank): stack for rank, stack in incident.stacks.items()}, "last_step": incident.last_step,
        "resumed_step": incident.resumed_step, "lost_steps": incident.lost_steps, "restored_from": incident.restored_from.value,
        "phases_ms": incident.phases_ms, "recovery_seconds": incident.recovery_seconds, "recovered_at": utc_or_none(incident.recovered_at),
        "advice": recovery_advice(incident), "verification": incident.verification.value if incident.verification else None,
        "verification_detail": incident.verification_detail, "verification_steps": incident.verification_steps,
        "at_least": incident.at_least,
    }  # fmt: skip


def checkpoint_answer(record: Checkpoint) -> schemas.Checkpoint:
    return schemas.Checkpoint(
        step=record.step, attempt=record.attempt, generation=record.generation, url=record.url, bytes=record.bytes,
        files=record.files, world_size=record.world_size, committed_at=utc(record.committed_at), write_seconds=record.write_seconds,
        verified_at=utc_or_none(record.verified_at), problem=record.problem, pinned=record.pinned_at is not None,
        finite=record.finite, ruined=record.ruined,
    )  # fmt: skip


def profile_answer(profile: Profile) -> schemas.Profile:
    return schemas.Profile(
        id=profile.id, rank=profile.rank, generation=profile.generation, requested_at=utc(profile.requested_at),
        state=profile.state.value, steps=profile.steps, file=profile.file, bytes=profile.bytes, problem=profile.problem,
    )  # fmt: skip


def _cost_stop(forecast: CostForecast) -> schemas.CostStop | None:
    stop = forecast.stop
    return None if stop is None else schemas.CostStop(step=stop.step, needed_cost=forecast.cost, message=stop.message)


def _members(state: SetState | None) -> schemas.Members | None:
    if state is None:
        return None
    states = {each.value: count for each, count in state.counts.items()}
    return schemas.Members(total=state.total, started=state.started, states=states, best=state.best.job_id if state.best else None)


def _number(value: float) -> float | str:
    return value if math.isfinite(value) else str(value)


def _origin(origin: Origin | None) -> schemas.Origin | None:
    return None if origin is None else schemas.Origin(job_id=origin.job_id, step=origin.step, url=origin.url)


def _nodes(places: Iterable[NodePlace]) -> list[schemas.NodeRef]:
    return [schemas.NodeRef(index=place.index, node_id=place.node_id, name=place.label) for place in places]


def _progress(job: Job) -> schemas.CheckpointProgress | None:
    if job.saving is None or job.state not in (JobState.RUNNING, JobState.RECOVERING):
        return None
    return schemas.CheckpointProgress(step=job.saving.step, bytes=job.saving.bytes, total_bytes=job.saving.total_bytes)


def _loss(loss: Loss | None) -> schemas.Loss | None:
    if loss is None:
        return None
    return schemas.Loss(steps=loss.steps, seconds=loss.seconds, source=loss.source.value, shares_machine=loss.shares_machine)


def _shares(times: StepTimes | None) -> schemas.StepShares | None:
    if times is None or (step := mean_step(times)) is None:
        return None
    return schemas.StepShares(
        compute=step.compute / step.seconds,
        data_wait=None if times.data_wait is None else step.data_wait / step.seconds,
        communication=None if times.communication is None else step.communication / step.seconds,
        checkpoint=step.checkpoint / step.seconds,
    )
