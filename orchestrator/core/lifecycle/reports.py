"""Updates job and attempt from a coordinator's report. PURE.

Invariants: only a newer report or one with an outcome changes anything; best step and generation
never decrease, even if a restarted coordinator reports lower values. Only a rollback lowers the
best step.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TypeVar

from keepstep.reasons import EventReason, Reason
from orchestrator.core.lifecycle.decision import JobDecision
from orchestrator.core.lifecycle.overdue_saves import watch_saving
from orchestrator.core.lifecycle.preemptibility import update_scheduling_status
from orchestrator.core.lifecycle.trial_moves import watch_nodes
from orchestrator.core.lifecycle.verification import pause_if_differs, record_incidents
from orchestrator.core.model.entities import Attempt, Job, JobEvent, attempt_source
from orchestrator.core.model.pace import SnapshotLag
from orchestrator.core.model.states import AttemptState, JobState
from workers.contract.messages import (
    STATE_LOST,
    TERM_NUMBERS,
    Failure,
    GroupEvent,
    GroupPhase,
    GroupReport,
    Incident,
    NodeReport,
    Outcome,
)
from workers.policy.diagnosis.incidents import (
    close_incident,
    correct_outage,
    resume_outage,
    with_later_loss,
    with_lost_steps,
    with_script_resume,
)
from workers.policy.model.group import KEPT_INCIDENTS
from workers.policy.recovery.budget import trim_failures

T = TypeVar("T")
MAX_PROBLEMS = 10  # of one attempt that get an event
EVENT_OVERHEAD = 200  # characters that an event takes besides its message


def record_report_problem(d: JobDecision, problem: str) -> None:
    """Say once why a report, or a part of it, was left out."""
    intake = d.attempt.intake
    if problem not in intake.problems and len(intake.problems) < MAX_PROBLEMS:
        d.tell(
            EventReason.RECORD_INCOMPLETE,
            f"KeepStep left out invalid data from a report of attempt {d.attempt.number}: "
            f"{problem}",
        )
        d.learn_attempt(intake=replace(intake, problems=(*intake.problems, problem)))


def refuse_outdated(report: GroupReport, job: Job, attempt: Attempt) -> GroupReport:
    """Count the attempt as lost if a new coordinator has begun with a state from before a
    generation that trained.

    Agents get the state with each launch, so a copy that only lags has that generation.
    """
    trained = job.turn.site
    found = report.takeover_generation
    is_new = report.version // TERM_NUMBERS > attempt.report_version // TERM_NUMBERS
    is_outdated = (
        is_new
        and trained
        and found is not None
        and (report.attempt, found) < (trained.attempt, trained.generation)
    )
    if not is_outdated or report.outcome in (Outcome.SUCCEEDED, Outcome.FAILED):
        return report
    report = replace(report.without_history(), ranks=())
    return (
        report
        if report.outcome
        else replace(report, outcome=Outcome.LOST, reason=Reason.NODE_LOST, message=STATE_LOST)
    )


def apply_report(d: JobDecision, report: GroupReport) -> None:
    """Record the facts of a report. ``transitions`` decides about the job's state."""
    d.reported_texts += [
        report.message,
        report.unsaved or "",
        *(incident.message for incident in report.incidents[-1:]),
    ]
    if d.attempt.state is AttemptState.PLANNED:
        d.set_attempt_state(AttemptState.ACTIVE)
    if report.version <= d.attempt.report_version and report.outcome is None:
        return
    new_events = [event for event in report.events if event.seq > d.attempt.events_seen]
    _record_news(d, report, new_events)
    if report.nodes is not None:
        _release_nodes(d, report.nodes)
    _follow_rollback(d, report)
    generation = max(d.job.generation, report.generation)
    d.learn_attempt(
        report_version=max(d.attempt.report_version, report.version),
        ranks=report.ranks or d.attempt.ranks,
        generation=max(d.attempt.generation, report.generation),
        started_at=d.attempt.started_at or report.started_at,
    )
    d.learn(
        step=next(
            (step for step in (report.step, report.resumed_step) if step is not None),
            None if report.counted_step == 0 else d.job.step,
        ),
        best_step=max_step(d.job.best_step, report.best_step),
        longest_pause=max(d.job.longest_pause, report.longest_pause),
        checkpoint_step=d.job.checkpoint_step
        if report.checkpoint_step is None
        else report.checkpoint_step,
        metrics=report.metrics or d.job.metrics,
        saving=report.saving,
        protection=report.protection or d.job.protection,
        generation=generation,
        restarts=max(0, generation),
        failures=trim_failures(
            merge_failures(
                d.job.failures, report.failures, since=d.now - d.job.spec.restart.window_s
            ),
            d.job.spec.restart,
        ),
        started_at=d.job.started_at or report.started_at or _ran_since(report),
    )
    if report.timesheet is not None:
        d.learn(pace=d.job.pace.after(report.attempt, len(d.attempt.ranks), report.timesheet))
    d.learn(
        pace=replace(
            d.job.pace, behind=SnapshotLag.of(d.attempt.ranks), counted_step=report.counted_step
        )
    )
    d.learn(open_incidents=merge_open_incidents(d.job.open_incidents, report.incidents))
    d.learn(turn=update_scheduling_status(d.job, d.attempt, report, d.now))
    _count_lost_steps(d, report)
    _recount_loss_while_leaving(d, report)
    watch_nodes(
        d,
        report,
        has_new_stage=any(event.reason == EventReason.STAGE_STARTED for event in new_events),
    )
    if report.started_at is not None:
        _close(d, report, report.started_at)
    pause_if_differs(d, report)
    watch_saving(d, report, new_events)


def _follow_rollback(d: JobDecision, report: GroupReport) -> None:
    """Forget the abandoned steps once the job has gone back, so that later attempts count the
    repeated ones as progress.
    """
    for rollback in report.protection.rollbacks if report.protection else ():
        if rollback.is_done and rollback not in d.job.protection.rollbacks:
            has_own = rollback.good_step > (d.job.origin.step if d.job.origin else 0)
            d.learn(
                best_step=rollback.good_step,
                checkpoint_step=rollback.good_step if has_own else None,
            )


def _release_nodes(d: JobDecision, nodes: NodeReport) -> None:
    released = [
        place
        for place in d.attempt.nodes
        if place.index < nodes.next_index and place.index not in nodes.held
    ]
    if released:
        intake = replace(d.attempt.intake, released=(*d.attempt.intake.released, *released))
        d.learn_attempt(
            nodes=tuple(place for place in d.attempt.nodes if place not in released), intake=intake
        )


def _ran_since(report: GroupReport) -> float | None:
    """Return when the first rank of an ended group started, in case the group was never observed
    training.

    None if it is still running.
    """
    if report.outcome in (None, Outcome.LOST):
        return None
    return min(
        (rank.started_at for rank in report.ranks if rank.started_at is not None), default=None
    )


def _record_news(d: JobDecision, report: GroupReport, events: list[GroupEvent]) -> None:
    """Save the new records of a report.

    Each report repeats the whole attempt, so skip what was saved before.
    """
    seen = d.attempt
    trains_now = report.phase is GroupPhase.RUNNING and (
        d.job.state is not JobState.RUNNING or report.generation != seen.generation
    )
    checkpoints = _records_after(
        report.checkpoints, [c.committed_at for c in report.checkpoints], seen.checkpoints_seen
    )
    # Incidents may change until a later generation trains, which closes them.
    incidents = [
        i
        for i in report.incidents
        if i.generation >= seen.generation - 1 or trains_now or report.outcome is not None
    ]
    checks = _records_after(report.checks, [check.at for check in report.checks], seen.checks_seen)
    new_events = tuple(_event(d.job.id, report.attempt, event) for event in events)
    if (
        events
        and (
            missed := events[0].seq
            - max(seen.events_seen + 1, events[0].seq // TERM_NUMBERS * TERM_NUMBERS)
        )
        > 0
    ):
        d.tell(
            EventReason.RECORD_INCOMPLETE,
            f"{missed} events of attempt {report.attempt} are lost: "
            "its coordinator keeps only the newest",
        )
    d.record(new_events, (), checkpoints, report.pruned, checks)
    event_size = seen.intake.event_size + sum(
        EVENT_OVERHEAD + len(event.message) for event in events
    )
    d.learn_attempt(
        intake=replace(seen.intake, event_size=event_size),
        events_seen=max([seen.events_seen, *(event.seq for event in events)]),
        checkpoints_seen=checkpoints[-1].committed_at if checkpoints else seen.checkpoints_seen,
        checks_seen=checks[-1].at if checks else seen.checks_seen,
    )
    record_incidents(d, report, incidents)


def _records_after(
    records: tuple[T, ...], times: list[float], saved: float | None
) -> tuple[T, ...]:
    """Return the records after the one with time ``saved``, or all if it is no longer reported.

    Times are only compared for
    equality, because the clock of a new coordinator may be behind.
    """
    return records[max((i + 1 for i, at in enumerate(times) if at == saved), default=0) :]


def _event(job_id: str, attempt: int, event: GroupEvent) -> JobEvent:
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
    known = {
        (failure.at, failure.cause, failure.signature): failure
        for failure in (*old, *new)
        if failure.at > since
    }
    return tuple(sorted(known.values(), key=lambda failure: failure.at))


def merge_open_incidents(
    old: tuple[Incident, ...], new: tuple[Incident, ...]
) -> tuple[Incident, ...]:
    """Merge incidents, where ``new`` replaces ``old``, and return the newest open ones.

    Every pass reads these with the job's row.
    """
    known = {i.key: i for i in (*old, *new)}
    still_open = tuple(i for i in known.values() if i.recovered_at is None)
    # The first of an outage has its lost steps and its length.
    return still_open[:1] + still_open[1:][1 - KEPT_INCIDENTS :]


def _count_lost_steps(d: JobDecision, report: GroupReport) -> None:
    """Add this attempt's first restore to the incidents of earlier ones.

    Its own incidents have all later losses.
    """
    first = report.first_restore
    earlier = tuple(i for i in d.job.open_incidents if i.attempt < report.attempt)
    if first is None or not earlier or report.counted_step is not None:
        return
    # A history proves that the script reports steps, even if none has reached the server.
    counted = tuple(
        replace(i, last_step=0, at_least=True) if first.last and i.last_step is None else i
        for i in earlier
    )
    counted = merge_open_incidents(
        counted, tuple(resume_outage(counted, first.step, first.source, first.newest_step))
    )
    counted = merge_open_incidents(
        counted, tuple(correct_outage(counted, first.last, d.job.created_at))
    )
    d.record(incidents=tuple(i for i in counted if i not in earlier))
    d.learn(open_incidents=merge_open_incidents(d.job.open_incidents, counted))


def _recount_loss_while_leaving(d: JobDecision, report: GroupReport) -> None:
    site = d.job.turn.site
    first = report.first_restore
    if site and site.incident and first and site.incident.attempt < report.attempt:
        # Else one of those counts the steps.
        if not any(i.attempt < report.attempt for i in d.job.open_incidents):
            d.record(
                incidents=(
                    with_lost_steps(site.incident, first.step, first.source, first.newest_step),
                )
            )
        d.learn(turn=replace(d.job.turn, site=replace(site, incident=None)))


def _close(d: JobDecision, report: GroupReport, recovered_at: float) -> None:
    """Close the incidents that earlier attempts left open, since this attempt has trained."""
    earlier = [i for i in d.job.open_incidents if i.attempt < report.attempt]
    if not earlier:
        return
    if report.counted_step is None:  # coordinators of 0.2 report no first restore
        earlier = [
            with_lost_steps(i, report.resumed_step, report.restored_from)
            if i.resumed_step is None
            else i
            for i in earlier
        ]
    closed = (close_incident(i, recovered_at) for i in earlier)
    later = d.job.protection.later_stage
    record_incidents(
        d,
        report,
        (
            with_later_loss(i, later) if report.counted_step is None else _with_counted(i, report)
            for i in closed
        ),
    )
    d.learn(open_incidents=tuple(i for i in d.job.open_incidents if i.attempt >= report.attempt))


def _with_counted(incident: Incident, report: GroupReport) -> Incident:
    """Keep the figures only after a new step.

    An attempt also counts as started if a drain or the script's end comes first.
    """
    has_new_step = (report.counted_step or 0) > (incident.last_step or 0)
    has_started_over = report.resumed_step == 0
    return with_script_resume(
        incident, report.resumed_step if has_new_step or has_started_over else None
    )
