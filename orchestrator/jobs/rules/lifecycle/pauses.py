"""Decides when a job has paused for so long that a person should look. PURE.

A pause begins when a job recovers, becomes unreachable, or its coordinator reports ``LongPause``.
It ends with the next step. Most last seconds, so only a long one gets an event of the server, which
``build_job_notifications`` turns into a notification.
"""

from dataclasses import replace

from keepstep.protocol.reasons import CONTROL, EventReason, Reason
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job, JobEvent, JobPause
from orchestrator.jobs.model.states import JobState

LONG_PAUSE_S = 600.0
# Times the longest harmless pause, so that an evaluation which repeats is reported only once.
USUAL_FACTOR = 2.0
BETWEEN_REPORTS_S = 3600.0


def watch_pause(update: JobUpdate, now: float) -> JobUpdate:
    """Bring the job's pause up to date, and add an event if it has just become long."""
    job = update.job
    if job.pause.since is None and not update.events and not _is_in_trouble(job):
        return update  # it neither pauses nor begins to, like most jobs
    pause = _update_pause(update, now)
    events = update.events
    if pause.since is not None and _is_report_due(job, pause.since, pause.reported_at, now):
        text = (
            f"KeepStep has seen no progress for {(now - pause.since) / 60:.0f} min. "
            f"The job is {job.state} with the reason {job.reason}"
        )
        pause = replace(pause, reported_at=now)
        events = (
            *events,
            JobEvent(job.id, now, str(EventReason.LONG_PAUSE), text, attempt=job.attempt),
        )
    if pause == job.pause:
        return update
    return replace(update, job=replace(job, pause=pause), events=events, changed=True)


def is_long_pause(event: JobEvent) -> bool:
    """Return whether ``watch_pause`` made the event.

    A coordinator reports pauses of seconds, and quotes the script's stack.
    """
    return event.reason == EventReason.LONG_PAUSE and event.source == CONTROL


def _update_pause(update: JobUpdate, now: float) -> JobPause:
    """Return the job's pause after this decision: continued, just begun, or none.

    A pause continues while the job is in trouble or stays at the same step. The time of the last
    report outlasts it, because that limits how often pauses are reported.
    """
    job = update.job
    pause = update.job.pause
    # A job that is being suspended need not train, but its wait for the storage counts as a pause.
    should_progress = job.stop is None or job.reason == Reason.STORAGE_UNAVAILABLE
    if should_progress and not job.state.final:
        # A running job can pause only if it reports steps, because only a new step would show that
        # the pause has ended.
        counts_steps = job.state is JobState.RUNNING and job.step is not None
        is_at_same_step = counts_steps and job.step == pause.step
        if pause.since is not None and (_is_in_trouble(job) or is_at_same_step):
            return replace(pause, step=job.step)  # a restore may set the step back
        reports_pause = any(event.reason == EventReason.LONG_PAUSE for event in update.events)
        if _is_in_trouble(job) or (counts_steps and reports_pause):
            return JobPause(now, job.step, pause.reported_at)
    # The job does not pause now. End any pause, but keep the time of the last report.
    return pause if pause.since is None else JobPause(reported_at=pause.reported_at)


def _is_in_trouble(job: Job) -> bool:
    """Return whether a failure keeps the job from training, as opposed to a pause of its script."""
    is_settled = job.state in (JobState.RUNNING, JobState.SUSPENDED)
    lacks_attempt = bool(job.open_incidents) and not is_settled
    is_cut_off = job.unreachable_since is not None or job.reason == Reason.STORAGE_UNAVAILABLE
    return job.state is JobState.RECOVERING or is_cut_off or lacks_attempt


def _is_report_due(job: Job, since: float, reported_at: float | None, now: float) -> bool:
    """Return whether the pause that began at ``since`` should get its event now.

    ``reported_at``: when the job last got such an event.
    """
    if reported_at is not None:
        is_same_pause = reported_at >= since
        if is_same_pause or now - reported_at < BETWEEN_REPORTS_S:
            return False
    limit_s = LONG_PAUSE_S
    if not _is_in_trouble(job):  # a script may pause regularly, for example to evaluate
        limit_s = max(limit_s, USUAL_FACTOR * job.longest_pause)
    return now - since >= limit_s
