"""Job and attempt states, and their allowed transitions. PURE.

The reference shows the comments of ``JobState`` to users.
"""

from __future__ import annotations

from enum import StrEnum


class JobState(StrEnum):
    PENDING = "PENDING"
    """waits for nodes"""
    STARTING = "STARTING"
    """has nodes, but no rank trains yet"""
    RUNNING = "RUNNING"
    """trains"""
    RECOVERING = "RECOVERING"
    """something failed, and training has not resumed yet"""
    SUSPENDED = "SUSPENDED"
    """saved and without nodes, until you resume it"""
    CANCELLING = "CANCELLING"
    """its ranks are being ended"""
    SUCCEEDED = "SUCCEEDED"
    """every rank exited with 0, and the conditions in `success` are met"""
    FAILED = "FAILED"
    """KeepStep gave up"""
    CANCELLED = "CANCELLED"
    """ended on request"""

    @property
    def final(self) -> bool:
        return self in FINAL


FINAL = frozenset({JobState.SUCCEEDED, JobState.FAILED, JobState.CANCELLED})

_S = JobState
# In the order of lists.
ACTIVE = (_S.RECOVERING, _S.RUNNING, _S.STARTING, _S.CANCELLING, _S.PENDING, _S.SUSPENDED)
TRANSITIONS: dict[JobState, frozenset[JobState]] = {
    _S.PENDING: frozenset({_S.STARTING, _S.SUSPENDED, _S.CANCELLED, _S.FAILED}),
    _S.STARTING: frozenset(
        {
            _S.RUNNING,
            _S.RECOVERING,
            _S.PENDING,
            _S.SUSPENDED,
            _S.CANCELLING,
            _S.SUCCEEDED,
            _S.FAILED,
        }
    ),
    _S.RUNNING: frozenset(
        {_S.RECOVERING, _S.PENDING, _S.SUSPENDED, _S.CANCELLING, _S.SUCCEEDED, _S.FAILED}
    ),
    _S.RECOVERING: frozenset(
        {_S.RUNNING, _S.STARTING, _S.PENDING, _S.SUSPENDED, _S.CANCELLING, _S.SUCCEEDED, _S.FAILED}
    ),
    _S.SUSPENDED: frozenset({_S.PENDING, _S.CANCELLED}),
    # The job succeeds if all ranks exited with code 0 before the cancel reached them.
    _S.CANCELLING: frozenset({_S.CANCELLED, _S.SUCCEEDED}),
    _S.SUCCEEDED: frozenset(),
    _S.FAILED: frozenset(),
    _S.CANCELLED: frozenset(),
}


class AttemptState(StrEnum):
    """PLANNED: saved, and its group is being created. ACTIVE: its coordinator answers. ENDING:
    asked to end. REMOVING: its outcome is known, and its actors and placement group are being
    removed. ENDED: everything is removed.
    """

    PLANNED = "PLANNED"
    ACTIVE = "ACTIVE"
    ENDING = "ENDING"
    REMOVING = "REMOVING"
    ENDED = "ENDED"


_A = AttemptState
ATTEMPT_TRANSITIONS: dict[AttemptState, frozenset[AttemptState]] = {
    _A.PLANNED: frozenset({_A.ACTIVE, _A.ENDING, _A.REMOVING}),
    _A.ACTIVE: frozenset({_A.ENDING, _A.REMOVING}),
    _A.ENDING: frozenset({_A.REMOVING}),
    _A.REMOVING: frozenset({_A.ENDED}),
    _A.ENDED: frozenset(),
}


def can_transition(old: JobState, new: JobState) -> bool:
    """Return whether ``old`` may become ``new``. A state may always stay the same."""
    return old == new or new in TRANSITIONS[old]
