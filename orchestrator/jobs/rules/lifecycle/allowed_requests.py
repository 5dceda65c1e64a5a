"""The requests that a job accepts in each state, as a table for service, documentation and tests.

PURE.
"""

from enum import StrEnum

from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import AWAITING_RESUME, JobState, StopCause


class JobVerb(StrEnum):
    """A request that a user can make about a job."""

    CANCEL = "cancel"
    SUSPEND = "suspend"
    RESUME = "resume"
    RETRY = "retry"
    DELETE = "delete"


class EffectiveState(StrEnum):
    """A job's state combined with the user's last request."""

    PENDING = "PENDING"
    ACTIVE = "STARTING, RUNNING, RECOVERING"
    SUSPENDING = "being suspended"
    SUSPENDED = "SUSPENDED"
    CANCELLING = "CANCELLING"
    ENDED = "SUCCEEDED, FAILED"
    CANCELLED = "CANCELLED"


class VerbEffect(StrEnum):
    """The effect of an accepted request."""

    DOES = "yes"
    ALREADY = "no change"  # the job is already in the requested state


_S = EffectiveState
_DOES = VerbEffect.DOES
_ALREADY = VerbEffect.ALREADY
# Verb -> effective state -> effect, or the error code of the refusal.
TABLE: dict[JobVerb, dict[EffectiveState, VerbEffect | str]] = {
    JobVerb.CANCEL: {
        _S.PENDING: _DOES,
        _S.ACTIVE: _DOES,
        _S.SUSPENDING: _DOES,
        _S.SUSPENDED: _DOES,
        _S.CANCELLING: _ALREADY,
        _S.ENDED: "job_is_final",
        _S.CANCELLED: _ALREADY,
    },
    JobVerb.SUSPEND: {
        _S.PENDING: _DOES,
        _S.ACTIVE: _DOES,
        _S.SUSPENDING: _ALREADY,
        _S.SUSPENDED: _ALREADY,
        _S.CANCELLING: "job_is_cancelling",
        _S.ENDED: "job_is_final",
        _S.CANCELLED: "job_is_final",
    },
    JobVerb.RESUME: {
        _S.PENDING: _ALREADY,
        _S.ACTIVE: _ALREADY,
        _S.SUSPENDING: _DOES,
        _S.SUSPENDED: _DOES,
        _S.CANCELLING: "job_is_cancelling",
        _S.ENDED: "job_is_final",
        _S.CANCELLED: "job_is_final",
    },
    JobVerb.RETRY: {
        _S.PENDING: "job_not_final",
        _S.ACTIVE: "job_not_final",
        _S.SUSPENDING: "job_not_final",
        _S.SUSPENDED: "job_not_final",
        _S.CANCELLING: "job_not_final",
        _S.ENDED: _DOES,
        _S.CANCELLED: _DOES,
    },
    JobVerb.DELETE: {
        _S.PENDING: "job_not_final",
        _S.ACTIVE: "job_not_final",
        _S.SUSPENDING: "job_not_final",
        _S.SUSPENDED: "job_not_final",
        _S.CANCELLING: "job_not_final",
        _S.ENDED: _DOES,
        _S.CANCELLED: _DOES,
    },
}
REFUSALS = {
    "job_is_final": "it has ended",
    "job_is_cancelling": "it is being cancelled, and you cannot undo that",
    "job_not_final": "it has not ended; cancel it first",
}


def effective_state(job: Job) -> EffectiveState:
    """Return the state that decides which requests a job accepts.

    The user's last request counts at once, even if the reconciler has not acted on it yet.
    """
    if job.state.final:
        return EffectiveState.CANCELLED if job.state is JobState.CANCELLED else EffectiveState.ENDED
    if job.stop_cause is StopCause.CANCEL:
        return EffectiveState.CANCELLING
    if job.stop_cause in AWAITING_RESUME:
        if job.state is JobState.SUSPENDED:
            return EffectiveState.SUSPENDED
        return EffectiveState.SUSPENDING
    if job.state in (JobState.PENDING, JobState.SUSPENDED):
        return EffectiveState.PENDING
    return EffectiveState.ACTIVE


def find_verb_effect(verb: JobVerb, job: Job) -> VerbEffect | str:
    """Return what ``verb`` does to ``job``, or the error code of the refusal."""
    return TABLE[verb][effective_state(job)]
