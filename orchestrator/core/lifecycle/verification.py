"""Adds the verification of a resume to its incidents, and pauses a job whose resume differs. PURE.

Invariant: a recovered incident has a verification at the latest when the attempt that closed it has
ended.

An incident is one failure and its recovery. After a resume, the ranks repeat a step and compare its
result with that of the first run. The verdict may arrive after the incident has closed, so such
incidents wait in ``attempt.intake.awaiting_verdict``. A generation is one start of all ranks.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from keepstep.protocol.report import Source
from keepstep.protocol.verification import Verification
from orchestrator.core.lifecycle.decision import JobDecision
from orchestrator.core.model.states import DesiredJobState
from workers.contract.messages import GroupReport, Incident, Outcome
from workers.policy.model.group import KEPT_INCIDENTS

WHY_PAUSED = "a repeated step had another result, and restart.verification is `pause`"


def record_incidents(
    decision: JobDecision, report: GroupReport, changed: Iterable[Incident]
) -> None:
    """Save the ``changed`` incidents, and those whose verdict has arrived after they closed."""
    # The coordinator adds the verdict to its own incidents, so prefer the report's version of a
    # waiting incident to our stored copy.
    reported = {incident.key: incident for incident in report.incidents}
    previously_waiting = [
        reported.get(incident.key, incident)
        for incident in decision.attempt.intake.awaiting_verdict
    ]
    incidents = {
        incident.key: _add_verdict(incident, report) for incident in (*previously_waiting, *changed)
    }
    decision.record(incidents=tuple(incidents.values()))
    still_waiting = tuple(filter(_awaits_verdict, incidents.values()))[-KEPT_INCIDENTS:]
    decision.update_attempt(intake=replace(decision.attempt.intake, awaiting_verdict=still_waiting))


def give_up_verdicts(decision: JobDecision) -> None:
    """Mark the incidents as unverified that still wait for a verdict from an ended attempt."""
    detail = "The attempt ended before a repeated step was compared"
    waiting = decision.attempt.intake.awaiting_verdict
    decision.record(incidents=tuple(mark_unverified(incident, detail) for incident in waiting))
    decision.update_attempt(intake=replace(decision.attempt.intake, awaiting_verdict=()))


def pause_if_differs(decision: JobDecision, report: GroupReport) -> None:
    """Suspend the job if a repeated step had another result, and its spec asks for a pause then.

    It works like a user's request to suspend, and happens at most once per attempt. It does not
    apply to a study's trial, or to a job that is already being stopped or has ended.
    """
    job = decision.job
    if (
        job.spec.restart.verification != "pause"
        or job.spec.trial
        or job.desired is not DesiredJobState.RUN
    ):
        return
    has_final_outcome = report.outcome in (Outcome.SUCCEEDED, Outcome.FAILED)
    if job.paused_attempt == report.attempt or has_final_outcome:
        return
    differing_generations = {
        resume.generation
        for resume in report.resumes
        if resume.verification is Verification.DIFFERS
    }
    if job.paused_attempt == report.attempt - 1:
        # The previous attempt was paused for this reason. The user has resumed the job, and knew
        # that this attempt's first resume may differ.
        differing_generations.discard(decision.attempt.first_generation)
    if differing_generations:
        decision.update_job(desired=DesiredJobState.SUSPEND, paused_attempt=report.attempt)


def _awaits_verdict(incident: Incident) -> bool:
    return incident.recovered_at is not None and incident.verification is None


def mark_unverified(incident: Incident, detail: str) -> Incident:
    return replace(incident, verification=Verification.UNVERIFIED, verification_detail=detail)


def _add_verdict(incident: Incident, report: GroupReport) -> Incident:
    """Give a recovered incident its verification, if it has none and the report allows one."""
    if not _awaits_verdict(incident):
        return incident
    if incident.attempt == report.attempt:  # the coordinator completes its own incidents
        return incident
    # The incident is of an earlier attempt, so this attempt's first resume gives its verdict.
    has_started_over = report.first_restore and report.first_restore.source is Source.NONE
    if not report.resumes or has_started_over:
        return mark_unverified(
            incident, "The new attempt has repeated no step that KeepStep could compare"
        )
    resume = report.resumes[0]
    return replace(
        incident, verification=resume.verification, verification_detail=resume.verification_detail
    )
