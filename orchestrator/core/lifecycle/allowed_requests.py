"""The requests that a job accepts in each state, as a table for service, documentation and tests. PURE."""

from __future__ import annotations

from enum import StrEnum

from orchestrator.core.model.entities import Job
from orchestrator.core.model.states import Desired, JobState


class Verb(StrEnum):
    CANCEL = "cancel"
    SUSPEND = "suspend"
    RESUME = "resume"
    RETRY = "retry"
    DELETE = "delete"


class Standing(StrEnum):
    """A job's state combined with the user's last request."""

    PENDING = "PENDING"
    ACTIVE = "STARTING, RUNNING, RECOVERING"
    SUSPENDING = "being suspended"
    SUSPENDED = "SUSPENDED"
    CANCELLING = "CANCELLING"
    ENDED = "SUCCEEDED, FAILED"
    CANCELLED = "CANCELLED"


class Effect(StrEnum):
    """The effect of an accepted request."""

    DOES = "yes"
    ALREADY = "no change"  # the job is already in the requested state


_S, _DOES, _ALREADY = Standing, Effect.DOES, Effect.ALREADY
# Verb -> standing -> effect, or the error code of the refusal.
TABLE: dict[Verb, dict[Standing, Effect | str]] = {
    Verb.CANCEL: {
        _S.PENDING: _DOES, _S.ACTIVE: _DOES, _S.SUSPENDING: _DOES, _S.SUSPENDED: _DOES,
        _S.CANCELLING: _ALREADY, _S.ENDED: "job_is_final", _S.CANCELLED: _ALREADY,
    },
    Verb.SUSPEND: {
        _S.PENDING: _DOES, _S.ACTIVE: _DOES, _S.SUSPENDING: _ALREADY, _S.SUSPENDED: _ALREADY,
        _S.CANCELLING: "job_is_cancelling", _S.ENDED: "job_is_final", _S.CANCELLED: "job_is_final",
    },
    Verb.RESUME: {
        _S.PENDING: _ALREADY, _S.ACTIVE: _ALREADY, _S.SUSPENDING: _DOES, _S.SUSPENDED: _DOES,
        _S.CANCELLING: "job_is_cancelling", _S.ENDED: "job_is_final", _S.CANCELLED: "job_is_final",
    },
    Verb.RETRY: {
        _S.PENDING: "job_not_final", _S.ACTIVE: "job_not_final", _S.SUSPENDING: "job_not_final", _S.SUSPENDED: "job_not_final",
        _S.CANCELLING: "job_not_final", _S.ENDED: _DOES, _S.CANCELLED: _DOES,
    },
    Verb.DELETE: {
        _S.PENDING: "job_not_final", _S.ACTIVE: "job_not_final", _S.SUSPENDING: "job_not_final", _S.SUSPENDED: "job_not_final",
        _S.CANCELLING: "job_not_final", _S.ENDED: _DOES, _S.CANCELLED: _DOES,
    },
}  # fmt: skip
REFUSALS = {
    "job_is_final": "it has ended",
    "job_is_cancelling": "it is being cancelled, and you cannot undo that",
    "job_not_final": "it has not ended; cancel it first",
}


def standing(job: Job) -> Standing:
    if job.state.final:
        return Standing.CANCELLED if job.state is JobState.CANCELLED else Standing.ENDED
    if job.desired is Desired.CANCEL:
        return Standing.CANCELLING
    if job.desired is Desired.SUSPEND:
        return Standing.SUSPENDED if job.state is JobState.SUSPENDED else Standing.SUSPENDING
    return Standing.PENDING if job.state in (JobState.PENDING, JobState.SUSPENDED) else Standing.ACTIVE


def effect(verb: Verb, job: Job) -> Effect | str:
    """Return what ``verb`` does to ``job``, or the error code of the refusal."""
    return TABLE[verb][standing(job)]
