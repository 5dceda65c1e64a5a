"""Updates job and attempt from a coordinator's report. PURE.

Invariants: only a newer report or one with an outcome changes anything; best step and generation
never decrease, even if a restarted coordinator reports lower values. Only a rollback lowers the
best step.

An incident stays in ``job.open_incidents`` until the job trains again. ``report.first_restore`` is
the state with which this attempt took over from earlier ones.

A recovered incident has a verification at the latest when the attempt that closed it has ended.
"""

from collections.abc import Iterable
from dataclasses import replace

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.entities import Job, JobEvent, attempt_source
from orchestrator.jobs.model.pace import SnapshotLag
from orchestrator.jobs.model.states import AttemptState, JobState, Stop, StopCause
from orchestrator.jobs.rules.lifecycle.avoided_nodes import watch_nodes
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.rules.lifecycle.preemptibility import update_scheduling_status
from orchestrator.jobs.rules.lifecycle.unsaved_work import watch_saving
from workers.contract.messages import (
    Failure,
    FirstRestore,
    FollowUp,
    GroupEvent,
    GroupPhase,
    GroupReport,
    Incident,
    NodeReport,
    Outcome,
)
from workers.policy.diagnosis.incidents import (
    close_incident,
    describe_recovery,
    resume_outage,
    with_lost_steps,
)
from workers.policy.model.causes import OUTAGE_CAUSES, FailureCause
from workers.policy.model.group import KEPT_INCIDENTS
from workers.policy.recovery.budget import trim_failures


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
    unchecked = [incident for incident in incidents.values() if incident.awaits_verdict]
    still_waiting = tuple(unchecked[-KEPT_INCIDENTS:])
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


def mark_unverified(incident: Incident, detail: str) -> Incident:
    return replace(incident, verification=Verification.UNVERIFIED, verification_detail=detail)


def _add_verdict(incident: Incident, report: GroupReport) -> Incident:
    """Give a recovered incident its verification, if it has none and the report allows one."""
    if not incident.awaits_verdict:
        return incident
    if incident.attempt == report.attempt:  # the coordinator completes its own incidents
        return incident
    # The incident is of an earlier attempt, so this attempt's first resume gives its verdict.
    has_started_over = report.first_restore == FirstRestore(0, Source.NONE)
    if not report.resumes or has_started_over:
        return mark_unverified(incident, "The job has repeated no step that KeepStep could compare")
    resume = report.resumes[0]
    return replace(
        incident, verification=resume.verification, verification_detail=resume.verification_detail
    )


MAX_PROBLEMS = 10  # of one attempt that get an event
EVENT_OVERHEAD = 200  # characters that an event takes besides its message


def record_report_problem(decision: JobDecision, problem: str) -> None:
    """Say once why a report, or a part of it, was left out."""
    intake = decision.attempt.intake
    if problem not in intake.problems and len(intake.problems) < MAX_PROBLEMS:
        decision.add_event(
            EventReason.NOTICE,
            f"KeepStep left out invalid data that the job has reported: {problem}",
        )
        decision.update_attempt(intake=replace(intake, problems=(*intake.problems, problem)))


def apply_report(decision: JobDecision, report: GroupReport) -> None:
    """Record the facts of a report. ``transitions`` decides about the job's state."""
    # The job has written these texts, so a message that quotes one is marked as coming from the
    # job.
    decision.reported_texts += [
        report.message,
        report.unsaved or "",
        *(incident.message for incident in report.incidents[-1:]),
    ]
    if decision.attempt.state is AttemptState.PLANNED:
        decision.set_attempt_state(AttemptState.ACTIVE)
    if report.version <= decision.attempt.report_version and report.outcome is None:
        return
    report = _merge_continued_outage(decision, report)
    new_events = [event for event in report.events if event.seq > decision.attempt.events_seen]
    # The next calls compare the report with the old state, which ``_record_progress`` overwrites.
    pause_if_differs(decision, report)
    _record_news(decision, report, new_events)
    if report.nodes is not None:
        _release_nodes(decision, report.nodes)
    _follow_rollback(decision, report)
    _record_progress(decision, report)
    decision.update_job(
        open_incidents=merge_open_incidents(decision.job.open_incidents, report.incidents)
    )
    decision.update_job(
        scheduling=update_scheduling_status(decision.job, decision.attempt, report, decision.now)
    )
    # This attempt's first restore shows how many steps the failures of earlier attempts have cost.
    _count_lost_steps(decision, report)
    _recount_loss_while_leaving(decision, report)
    # Look for a node that is slow or keeps failing. A new stage is another training in the same
    # script, whose speed cannot be compared with the last one's.
    has_new_stage = any(event.reason == EventReason.STAGE_STARTED for event in new_events)
    watch_nodes(decision, report, has_new_stage)
    if report.started_at is not None:  # the attempt has begun to train
        _close_earlier_incidents(decision, report, report.started_at)
    watch_saving(decision, report, new_events)


def _merge_continued_outage(decision: JobDecision, report: GroupReport) -> GroupReport:
    """Return the report without the incidents that only continue an earlier attempt's outage.

    One outage is one incident. So the first one stays open, and says if the job stops for good.
    """
    intake = decision.attempt.intake
    known = {incident.key for incident in decision.job.open_incidents}
    earlier = [each for each in decision.job.open_incidents if each.attempt < report.attempt]
    continued = set(intake.continued)
    for incident in report.incidents:
        if (
            not earlier
            or incident.key in known
            or not _is_same_outage(earlier[-1], incident, report)
        ):
            continue
        continued.add(incident.generation)
        if incident.action is FollowUp.STOP:
            last = replace(
                earlier[-1], action=incident.action, action_reason=incident.action_reason
            )
            decision.record(incidents=(last,))
            still_open = merge_open_incidents(decision.job.open_incidents, (last,))
            decision.update_job(open_incidents=still_open)
    if not continued:
        return report
    decision.update_attempt(
        intake=replace(intake, continued=tuple(sorted(continued)[:KEPT_INCIDENTS]))
    )
    own = tuple(each for each in report.incidents if each.generation not in continued)
    return replace(report, incidents=own)


def _is_same_outage(first: Incident, later: Incident, report: GroupReport) -> bool:
    """Return whether the same GPU or the network has stopped a new attempt before any new step."""
    has_trained = report.started_at is not None and report.started_at <= later.at
    is_other_gpu = later.cause == FailureCause.HARDWARE and later.blamed_node != first.blamed_node
    is_alike = first.cause in OUTAGE_CAUSES and later.cause in OUTAGE_CAUSES
    return is_alike and not has_trained and not is_other_gpu


def _record_progress(decision: JobDecision, report: GroupReport) -> None:
    """Copy the report's steps, ranks, metrics, failures and speed to the job and its attempt.

    A report may lack values, for example right after a restart. The known ones then stay.
    """
    job = decision.job
    generation = max(job.generation, report.generation)
    decision.update_attempt(
        report_version=max(decision.attempt.report_version, report.version),
        ranks=report.ranks or decision.attempt.ranks,
        generation=max(decision.attempt.generation, report.generation),
        started_at=decision.attempt.started_at or report.started_at,
    )
    checkpoint_step = report.checkpoint_step
    if checkpoint_step is None:
        checkpoint_step = job.checkpoint_step
    restart = job.spec.restart
    failures = merge_failures(job.failures, report.failures, since=decision.now - restart.window_s)
    decision.update_job(
        step=_current_step(job, report),
        best_step=max_step(job.best_step, report.best_step),
        longest_pause=max(job.longest_pause, report.longest_pause),
        checkpoint_step=checkpoint_step,
        metrics=report.metrics or job.metrics,
        saving=report.saving,
        protection=report.protection or job.protection,
        generation=generation,
        # Generations count from 0 over all attempts, so each further one is a restart.
        restarts=max(0, generation),
        failures=trim_failures(failures, restart),
        started_at=job.started_at or report.started_at or _find_first_rank_start(report),
    )
    ranks = decision.attempt.ranks
    # The timesheet has the attempt's running totals of steps and seconds. They update the job's
    # pace, which is its measured speed.
    if report.timesheet is not None:
        decision.update_job(
            pace=decision.job.pace.after(report.attempt, len(ranks), report.timesheet)
        )
    # This is how many steps the job would repeat from its snapshots.
    behind = SnapshotLag.of(ranks)
    if behind and restart.divergence != "warn" and any(rank.nan_since for rank in ranks):
        behind = SnapshotLag(in_memory=None, on_peers=None)  # a failure would roll the job back
    share = next((rank.save_costs.lost_share for rank in ranks if rank.save_costs), None)
    decision.update_job(
        pace=replace(
            decision.job.pace, behind=behind, saving_share=share, counted_step=report.counted_step
        )
    )


def _current_step(job: Job, report: GroupReport) -> int | None:
    """Return the step to show for a job: the last finished one, or else the one it resumed from.

    If the report has neither, the job keeps its old step.
    """
    if report.step is not None:
        return report.step
    if report.resumed_step is not None:
        return report.resumed_step
    return job.step


def _follow_rollback(decision: JobDecision, report: GroupReport) -> None:
    """Forget the steps that a rollback abandoned, so that repeating them counts as progress."""
    if not report.protection:
        return
    for rollback in report.protection.rollbacks:
        if rollback.is_done and rollback not in decision.job.protection.rollbacks:
            # A job may have started from another job's checkpoint, its origin. If it rolls back
            # that far, it has no checkpoint of its own.
            start_step = decision.job.origin.step if decision.job.origin else 0
            has_own_checkpoint = rollback.good_step > start_step
            decision.update_job(
                best_step=rollback.good_step,
                checkpoint_step=rollback.good_step if has_own_checkpoint else None,
            )


def _release_nodes(decision: JobDecision, nodes: NodeReport) -> None:
    """Move the nodes that the coordinator has released from the attempt to ``intake.released``.

    The coordinator reports the nodes that it holds. A node that it has not accepted yet is missing
    there too, but was not released.
    """
    released = [
        place
        for place in decision.attempt.nodes
        if nodes.has_accepted(place.index) and place.index not in nodes.held
    ]
    if released:
        intake = replace(
            decision.attempt.intake, released=(*decision.attempt.intake.released, *released)
        )
        decision.update_attempt(
            nodes=tuple(place for place in decision.attempt.nodes if place not in released),
            intake=intake,
        )


def _find_first_rank_start(report: GroupReport) -> float | None:
    """Return when the first rank of an ended attempt started.

    This serves as the start of a job that was never seen training. None if the attempt is still
    running or was lost, or if no rank has started.
    """
    if report.outcome in (None, Outcome.LOST):
        return None
    return min(
        (rank.started_at for rank in report.ranks if rank.started_at is not None), default=None
    )


def _record_news(decision: JobDecision, report: GroupReport, events: list[GroupEvent]) -> None:
    """Save the new records of a report.

    Each report repeats the whole attempt, so skip what was saved before.
    """
    attempt = decision.attempt
    has_begun_training = report.phase is GroupPhase.RUNNING and (
        decision.job.state is not JobState.RUNNING or report.generation != attempt.generation
    )
    commit_times = [checkpoint.committed_at for checkpoint in report.checkpoints]
    checkpoints = _records_after(report.checkpoints, commit_times, attempt.checkpoints_seen)
    # An incident may change until a later generation trains, which closes it. So save the recent
    # ones with each report, and all of them when training begins or the attempt ends.
    incidents = [
        incident
        for incident in report.incidents
        if incident.generation >= attempt.generation - 1
        or has_begun_training
        or report.outcome is not None
    ]
    checks = _records_after(
        report.checks, [check.at for check in report.checks], attempt.checks_seen
    )
    new_events = tuple(_to_job_event(decision.job.id, report.attempt, event) for event in events)
    decision.record(events=new_events, checkpoints=checkpoints, pruned=report.pruned, checks=checks)
    # ``report_validation`` uses this running size to limit the events of an attempt.
    added_size = sum(EVENT_OVERHEAD + len(event.message) for event in events)
    event_size = attempt.intake.event_size + added_size
    decision.update_attempt(
        intake=replace(attempt.intake, event_size=event_size),
        events_seen=max([attempt.events_seen, *(event.seq for event in events)]),
        checkpoints_seen=checkpoints[-1].committed_at if checkpoints else attempt.checkpoints_seen,
        checks_seen=checks[-1].at if checks else attempt.checks_seen,
    )
    record_incidents(decision, report, incidents)


def _records_after[T](
    records: tuple[T, ...], times: list[float], saved: float | None
) -> tuple[T, ...]:
    """Return the records after the one with time ``saved``, or all if it is no longer reported.

    Times are only compared for equality, because the clock of a new coordinator may be behind.
    """
    last_saved = max((index for index, at in enumerate(times) if at == saved), default=-1)
    return records[last_saved + 1 :]


def _to_job_event(job_id: str, attempt: int, event: GroupEvent) -> JobEvent:
    return JobEvent(
        job_id=job_id,
        at=event.at,
        reason=event.reason,
        message=event.message,
        source=attempt_source(attempt),
        source_seq=event.seq,
        attempt=attempt,
        generation=event.generation,
        rank=event.rank,
    )


def max_step(old: int | None, new: int | None) -> int | None:
    """Return the larger of two steps, either of which may be unknown."""
    return max((step for step in (old, new) if step is not None), default=None)


def merge_failures(
    old: tuple[Failure, ...], new: tuple[Failure, ...], since: float
) -> tuple[Failure, ...]:
    """Merge failures after ``since`` (Unix seconds) without duplicates, oldest first.

    No budget counts older ones.
    """
    unique = {
        (failure.at, failure.cause, failure.signature): failure
        for failure in (*old, *new)
        if failure.at > since
    }
    return tuple(sorted(unique.values(), key=lambda failure: failure.at))


def merge_open_incidents(
    old: tuple[Incident, ...], new: tuple[Incident, ...]
) -> tuple[Incident, ...]:
    """Merge incidents, where ``new`` replaces ``old``, and return those that are still open.

    Keep at most KEPT_INCIDENTS, because they are stored in the job's database row, which the server
    reads in every pass over its jobs.
    """
    by_key = {incident.key: incident for incident in (*old, *new)}
    still_open = tuple(incident for incident in by_key.values() if incident.recovered_at is None)
    if len(still_open) <= KEPT_INCIDENTS:
        return still_open
    # The open incidents together form one outage. Besides the newest ones, keep the first, because
    # it holds the lost steps and the length of the whole outage.
    first, *later = still_open
    return (first, *later[-(KEPT_INCIDENTS - 1) :])


def _count_lost_steps(decision: JobDecision, report: GroupReport) -> None:
    """Work out the lost steps of the incidents that earlier attempts have left open.

    They are the steps between where the old ranks stood and the step that this attempt first
    restored. Any later loss belongs to one of this attempt's own incidents.
    """
    restore = report.first_restore
    earlier = tuple(
        incident for incident in decision.job.open_incidents if incident.attempt < report.attempt
    )
    if restore is None or not earlier:
        return
    updated = tuple(resume_outage(earlier, restore.step, restore.source))
    decision.record(incidents=tuple(incident for incident in updated if incident not in earlier))
    decision.update_job(open_incidents=merge_open_incidents(decision.job.open_incidents, updated))


def _recount_loss_while_leaving(decision: JobDecision, report: GroupReport) -> None:
    """Correct the incident of a node that was lost while an earlier attempt saved to leave.

    That attempt was being suspended or preempted. Its incident is closed, but only this attempt's
    first restore shows how many steps it has cost.
    """
    loss = decision.job.scheduling.loss_while_leaving
    restore = report.first_restore
    if loss and restore and loss.attempt < report.attempt:
        # If an earlier attempt has left an incident open, that one counts the steps.
        is_counted = any(each.attempt < report.attempt for each in decision.job.open_incidents)
        recounted = with_lost_steps(loss, restore.step, restore.source)
        decision.record(incidents=(replace(recounted, lost_steps=0) if is_counted else recounted,))
        decision.update_job(scheduling=replace(decision.job.scheduling, loss_while_leaving=None))


def _close_earlier_incidents(
    decision: JobDecision, report: GroupReport, recovered_at: float
) -> None:
    """Close the incidents that earlier attempts left open, since this attempt has trained."""
    earlier = [
        incident for incident in decision.job.open_incidents if incident.attempt < report.attempt
    ]
    if not earlier:
        return
    closed = [_close_earlier_incident(incident, report, recovered_at) for incident in earlier]
    record_incidents(decision, report, closed)
    if all(event.reason != EventReason.RECOVERED for event in report.events):
        verification = report.resumes[0].verification if report.resumes else None
        decision.add_event(EventReason.RECOVERED, describe_recovery(closed, verification))
    still_open = tuple(
        incident for incident in decision.job.open_incidents if incident.attempt >= report.attempt
    )
    decision.update_job(open_incidents=still_open)


def _close_earlier_incident(
    incident: Incident, report: GroupReport, recovered_at: float
) -> Incident:
    """Close an incident of an earlier attempt, with the lost steps that this report shows."""
    if incident.resumed_step is None:  # no report has had a first restore
        incident = with_lost_steps(incident, report.resumed_step, report.restored_from)
    return close_incident(incident, recovered_at)
