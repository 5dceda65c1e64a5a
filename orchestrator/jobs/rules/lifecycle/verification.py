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
from orchestrator.jobs.model.states import AttemptState, Stop, StopCause
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from workers.contract.messages import GroupReport, Incident, Outcome
from workers.policy.model.group import KEPT_INCIDENTS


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
    detail = "The job stopped before a repeated step was compared"
    waiting = decision.attempt.intake.awaiting_verdict
    decision.record(incidents=tuple(mark_unverified(incident, detail) for incident in waiting))
    decision.update_attempt(intake=replace(decision.attempt.intake, awaiting_verdict=()))


def pause_if_differs(decision: JobDecision, report: GroupReport) -> None:
    """Suspend the job if a repeated step had another result, and its spec asks for a pause then.

    Call it before the report's incidents are recorded.
    """
    job = decision.job
    attempt = decision.attempt
    has_final_outcome = report.outcome in (Outcome.SUCCEEDED, Outcome.FAILED)
    was_resumed = job.stop is None and attempt.state is AttemptState.ENDING
    may_pause = job.spec.restart.verification == "pause" and not job.spec.trial
    if not may_pause or was_resumed or has_final_outcome:
        return
    differing_generations = {
        resume.generation
        for resume in report.resumes
        if resume.verification is Verification.DIFFERS
    }
    # Without a failure, the attempt's first resume is the one that the user has asked for.
    unverified = (*job.open_incidents, *attempt.intake.awaiting_verdict)
    if all(incident.attempt == attempt.number for incident in unverified):
        differing_generations.discard(attempt.first_generation)
    if differing_generations:
        decision.stop_job(Stop(StopCause.RESUME_DIFFERS))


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
        return mark_unverified(incident, "The job has repeated no step that KeepStep could compare")
    resume = report.resumes[0]
    return replace(
        incident, verification=resume.verification, verification_detail=resume.verification_detail
    )
