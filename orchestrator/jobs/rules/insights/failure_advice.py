"""The command that continues a failed job, if its submitter can repair the cause. PURE."""

from __future__ import annotations

from keepstep.protocol.reasons import Reason
from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from workers.contract.messages import FailureClass

# NON_FINITE gets no advice: its message has a better command, with the step to go back to.
USER_REASONS = (Reason.USER_ERROR, Reason.INCOMPLETE)
USER_CLASSES = (FailureClass.USER, FailureClass.OUT_OF_MEMORY)


def advise_after_failure(job: Job) -> str | None:
    """Return advice that ends with the command to run, or None."""
    if job.state is not JobState.FAILED:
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
    fix = "Fix the error. If it is in the job spec, add `--set FIELD=VALUE`."
    # A bundle is the uploaded code. If the job has one, the retry must upload the fixed code.
    if job.spec.bundle is None:
        return f"{fix} Then run `{retry}`"
    return f"{fix} Then run this in the folder of your code: `{retry} --working-dir .`"


def _is_user_error(job: Job) -> bool:
    """Return whether the job failed by its own fault. After many failures, the last one decides."""
    if job.reason == Reason.BUDGET_SPENT and job.failures:
        return job.failures[-1].kind in USER_CLASSES
    return job.reason in USER_REASONS
