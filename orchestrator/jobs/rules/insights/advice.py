"""Tells a user how to continue a failed job, and how to shorten a slow recovery. PURE.

``incident.phases_ms`` divides a recovery into phases. In "stop", the old ranks end and any new node
gets ready. In "load", the script runs until it asks for its state. Then come "restore" and
"first_step".
"""

from __future__ import annotations

from keepstep.common.formatting import format_duration
from keepstep.protocol.reasons import Reason
from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from workers.contract.messages import FailureClass, FollowUp, Incident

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
