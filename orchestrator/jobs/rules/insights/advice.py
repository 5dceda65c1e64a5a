"""What a job tells its user: warnings, how to continue it, and how to recover faster. PURE.

``incident.phases_ms`` divides a recovery into phases. In "stop", the old ranks end and any new node
gets ready. In "load", the script runs until it asks for its state. Then come "restore" and
"first_step".

A warning is an event with a reason in WARNINGS.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from keepstep.common.formatting import format_duration
from keepstep.protocol.reasons import RECURRING, WARNINGS, EventReason, Reason, WarningScope
from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState
from workers.contract.messages import FailureClass, FollowUp, Incident
from workers.contract.protection import Rollback
from workers.policy.integrity.rollback import is_past_rollback
from workers.policy.model.causes import FailureCause

# NON_FINITE gets no advice: its message has a better command, with the step to go back to.
USER_REASONS = (Reason.USER_ERROR, Reason.INCOMPLETE)
USER_CLASSES = (FailureClass.USER, FailureClass.OUT_OF_MEMORY)


def advise_after_failure(job: Job) -> str | None:
    """Return advice that ends with the command to run, or None."""
    if job.state is not JobState.FAILED or job.spec.in_place:  # in place, the user launches again
        return None
    retry = f"keepstep retry {job.id}"
    if job.reason == Reason.RUN_TIMEOUT:
        return f"To give the job all of `timeouts.run_hours` again, run `{retry}`"
    if job.reason == Reason.INTERNAL_ERROR:
        return (
            f"Report this bug with the traceback from `keepstep incidents {job.id} --json`. "
            f"To try again, run `{retry}`"
        )
    if not _is_user_error(job):
        return None
    # A retry would continue from the state that the wrong resume has made.
    if job.protection.rehearsal and job.protection.rehearsal.verdict is Verification.DIFFERS:
        return (
            "Fix the cause, and submit the job again. "
            f"To train on as it is, run `{retry} --set rehearse=false`"
        )
    # A retry from the same folder would lack the module again.
    if "ModuleNotFoundError" in job.message:
        return (
            "If the missing module is a package, add it to `runtime.packages`. If it is your own "
            "code, choose a `working_dir` that contains it. Then submit the job again, "
            f"or continue it by adding `--set` or `--working-dir` to `{retry}`"
        )
    fix = (
        f"Fix the error that `keepstep logs {job.id}` shows. "
        "If it is in the job spec, add `--set FIELD=VALUE`."
    )
    # A bundle is the uploaded code. If the job has one, the retry must upload the fixed code.
    if job.spec.bundle is None:
        return f"{fix} Then run `{retry}`"
    return f"{fix} Then run this in the folder of your code: `{retry} --working-dir .`"


def _is_user_error(job: Job) -> bool:
    """Return whether the job failed by its own fault. After many failures, the last one decides."""
    if job.reason == Reason.BUDGET_SPENT and job.failures:
        return job.failures[-1].kind in USER_CLASSES
    return job.reason in USER_REASONS


# A phase of a recovery gets advice only if it reaches both this time and this share of the total.
NOTABLE_S = 3.0
NOTABLE_SHARE = 0.25
LOAD_LESS = (
    "To shorten that, import only what training needs, and keep downloads and prepared data in "
    "files that the next start reuses"
)


def advise_on_recovery(incident: Incident) -> str:
    """Return advice on how to shorten a recovery, in whole sentences; empty if there is none."""
    seconds = {name: ms / 1000 for name, ms in incident.phases_ms.items()}
    total_s = sum(seconds.values())
    threshold_s = max(NOTABLE_S, NOTABLE_SHARE * total_s)
    slow_phases = {
        name: f"{format_duration(phase_s)} of {format_duration(total_s)}"
        for name, phase_s in seconds.items()
        if phase_s >= threshold_s
    }
    # Without a restore phase, the script has loaded its own checkpoint.
    resumes_itself = "load" in seconds and "restore" not in seconds
    advice = []
    if "stop" in slow_phases and incident.action is FollowUp.REPLACE:
        advice.append(
            f"Finding another node and getting it ready took {slow_phases['stop']}. "
            "A spare (resources.spare_nodes) imports the libraries in advance."
        )
    if "load" in slow_phases:
        until = (
            "up to the end of its first step"
            if resumes_itself
            else "before KeepStep could restore its state"
        )
        advice.append(f"The script's own loading took {slow_phases['load']}, {until}. {LOAD_LESS}.")
    return " ".join(advice)


MAX_PER_REASON = 10
CURED_BY: dict[str, FailureCause] = {  # the cause of the rollbacks that answer a warning
    EventReason.DIVERGED: FailureCause.NON_FINITE,
    EventReason.REPLICAS_DIFFER: FailureCause.REPLICAS_DIFFER,
}


def deduplicate_warnings(warnings: Iterable[JobEvent]) -> list[JobEvent]:
    """Return the first warnings of each reason, in their order.

    A text that several nodes or attempts reported appears once.
    """
    texts = defaultdict[str, set[str]](set)
    unique = []
    for warning in warnings:
        seen_texts = texts[warning.reason]
        if warning.message not in seen_texts and len(seen_texts) < MAX_PER_REASON:
            seen_texts.add(warning.message)
            unique.append(warning)
    return unique


def select_job_warnings(job: Job, warnings: Sequence[JobEvent]) -> list[JobEvent]:
    """Return the warnings that a job shows: the first of each reason, or the newest if it recurs.

    A recurring warning says so if its trouble is over.
    """
    shown = deduplicate_warnings(warning for warning in warnings if warning.reason not in RECURRING)
    newest_first = deduplicate_warnings(
        warning for warning in reversed(warnings) if warning.reason in RECURRING
    )
    for warning in reversed(newest_first):
        if _is_over(warning, job, warnings):
            shown.append(replace(warning, message=f"This is over: {warning.message}"))
        else:
            shown.append(warning)
    return shown


def _is_cured(reason: str, job: Job, warnings: Sequence[JobEvent]) -> bool:
    """Return whether each warning of this reason had its own rollback, which the job has passed."""
    rollbacks = [one for one in job.protection.rollbacks if one.cause == CURED_BY[reason]]
    # The last rollback is also left unfinished if the fault has returned and ended the job.
    if rollbacks and not rollbacks[-1].is_done:
        return False
    passed = (one for one in rollbacks if one.is_done and _has_passed_rollback(job, one))
    # A warning and its rollback share attempt and generation. So each such pair must have at least
    # as many passed rollbacks as warnings.
    warning_counts = Counter(
        (one.attempt, one.generation) for one in warnings if one.reason == reason
    )
    rollback_counts = Counter((one.attempt, one.generation) for one in passed)
    return warning_counts <= rollback_counts


def _has_passed_rollback(job: Job, rollback: Rollback) -> bool:
    """Return whether the job has trained past the bad step of a rollback, and saved that state.

    Steps alone prove nothing, because a script may train on NaN for a while. It gets no checkpoint
    then.
    """
    is_saved = (job.checkpoint_step or 0) >= rollback.bad_step
    return job.state is JobState.SUCCEEDED or (
        is_saved and is_past_rollback(rollback, job.best_step or 0)
    )


def _is_over(warning: JobEvent, job: Job, warnings: Sequence[JobEvent]) -> bool:
    """Return whether a recurring warning's trouble has ended: by a rollback, or by saving again."""
    if warning.reason in CURED_BY:
        return _is_cured(warning.reason, job, warnings)
    # Saving is not overdue now, or this warning is older than the current trouble.
    since = job.save_lag.overdue_since
    return warning.reason == EventReason.SAVING_OVERDUE and (since is None or warning.at < since)


def select_incident_warnings(incident: Incident, warnings: Sequence[JobEvent]) -> list[JobEvent]:
    """Return those of a job's warnings that put the resume after ``incident`` in doubt.

    ``warnings``: oldest first.
    """
    if incident.action in (FollowUp.STOP, FollowUp.RESTART_RANK):  # nothing was restored
        return []
    difference = _find_differing_resume(incident, warnings)
    return deduplicate_warnings(
        warning
        for warning in warnings
        if warning is difference or _concerns_incident(warning, incident)
    )


def _find_differing_resume(incident: Incident, warnings: Sequence[JobEvent]) -> JobEvent | None:
    """Return the RESUME_DIFFERS of the resume that has closed ``incident``, if it has one."""
    if incident.verification is not Verification.DIFFERS:
        return None
    # One resume may close the incidents of several generations, so it need not be the next one.
    failed = (incident.attempt, incident.generation)
    for warning in warnings:
        resumed = (warning.attempt or 0, warning.generation or 0)
        if warning.reason == EventReason.RESUME_DIFFERS and resumed > failed:
            return warning
    return None


def _concerns_incident(warning: JobEvent, incident: Incident) -> bool:
    """Return whether the scope of a warning's reason includes the resume after this incident."""
    if warning.reason == EventReason.RESUME_DIFFERS:  # it has the generation that resumed
        return False
    # Each reason puts in doubt all resumes, none, or only the one that follows the warning's
    # generation.
    scope = WARNINGS[warning.reason]
    return scope is WarningScope.EVERY_RESUME or (
        scope is WarningScope.ONE_RESUME and warning.generation == incident.generation
    )
