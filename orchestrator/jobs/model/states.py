"""Job and attempt states, their allowed transitions, and the causes for which a job stops. PURE.

``job.stop`` is None while the job should run. Users set it with a cancel or a suspend, and the
reconciler sets it for all other causes.

The reference shows the comments of ``JobState`` to users.
"""

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from keepstep.protocol.reasons import Reason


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


class StopCause(StrEnum):
    """Why a job stops. If several causes apply, the first of this list counts."""

    CANCEL = "cancel"
    RUN_TIMEOUT = "run_timeout"
    NEEDS_ACTION = "needs_action"
    RESUME_DIFFERS = "resume_differs"
    SUSPEND = "suspend"
    TAKEDOWN = "takedown"
    OVERSTAY = "overstay"
    JOB_COST_LIMIT = "job_cost_limit"
    PROJECT_COST_LIMIT = "project_cost_limit"


AWAITING_RESUME = (StopCause.NEEDS_ACTION, StopCause.RESUME_DIFFERS, StopCause.SUSPEND)
COST_LIMITS = (StopCause.JOB_COST_LIMIT, StopCause.PROJECT_COST_LIMIT)


class StopRule(NamedTuple):
    """What a cause does to a job.

    ``ending_reason``: the job's reason while its ranks end, and that of the ended attempt.
    ``state`` and ``reason``: the job's once they have ended. ``why`` and ``remedy``: clauses of its
    message, as templates over ``job`` and ``stop``.
    """

    ending_reason: Reason
    state: JobState
    reason: Reason
    why: str
    remedy: str = ""


STOP_RULES: dict[StopCause, StopRule] = {
    StopCause.CANCEL: StopRule(
        Reason.STOPPING, JobState.CANCELLED, Reason.CANCELLED, "cancelled on request"
    ),
    StopCause.RUN_TIMEOUT: StopRule(
        Reason.RUN_TIMEOUT,
        JobState.FAILED,
        Reason.RUN_TIMEOUT,
        "ran longer than timeouts.run_hours = {job.spec.timeouts.run_hours:g}",
        "to give it more time, run `keepstep retry {job.id} --set timeouts.run_hours=HOURS`",
    ),
    StopCause.NEEDS_ACTION: StopRule(
        Reason.NEEDS_ACTION,
        JobState.SUSPENDED,
        Reason.NEEDS_ACTION,
        "it waits for you",
        "to train on, run `keepstep resume {job.id}`",
    ),
    StopCause.RESUME_DIFFERS: StopRule(
        Reason.STOPPING,
        JobState.SUSPENDED,
        Reason.SUSPENDED,
        "a repeated step had another result, and restart.verification is `pause`",
        "read its warning, and run `keepstep resume {job.id}` to train on",
    ),
    StopCause.SUSPEND: StopRule(
        Reason.STOPPING, JobState.SUSPENDED, Reason.SUSPENDED, "suspended on request"
    ),
    StopCause.TAKEDOWN: StopRule(
        Reason.TAKEN_DOWN,
        JobState.PENDING,
        Reason.QUEUED,
        "`keepstep down`, a shutdown or an upgrade has stopped it",
    ),
    StopCause.OVERSTAY: StopRule(
        Reason.STOPPING,
        JobState.PENDING,
        Reason.PREEMPTED,
        "another job needs the room, and this one has been unable to save its state for hours",
    ),
    StopCause.JOB_COST_LIMIT: StopRule(
        Reason.STOPPING,
        JobState.SUSPENDED,
        Reason.COST_LIMIT_REACHED,
        "it has reached its max_cost of {stop.amount:,.10g}",
        "raise the limit with `keepstep job set {job.id} --max-cost AMOUNT`",
    ),
    StopCause.PROJECT_COST_LIMIT: StopRule(
        Reason.STOPPING,
        JobState.SUSPENDED,
        Reason.COST_LIMIT_REACHED,
        "project {job.project} has reached its monthly max_cost of {stop.amount:,.10g}",
        "wait for the next month, or ask an admin to run "
        "`keepstep project set {job.project} --max-cost AMOUNT`",
    ),
}


@dataclass(frozen=True)
class Stop:
    """Why and how a job stops."""

    cause: StopCause
    grace_s: float | None = None  # between SIGTERM and SIGKILL; None: as the spec says
    saves: bool = True  # False: no final checkpoint
    amount: float | None = None  # the cost limit that is reached

    @property
    def rule(self) -> StopRule:
        return STOP_RULES[self.cause]

    def outranks(self, other: Stop | None) -> bool:
        """Return whether this stop has a weightier cause, or the same one and skips the save."""
        return other is None or self._precedence < other._precedence

    @property
    def _precedence(self) -> tuple[int, bool]:
        return list(StopCause).index(self.cause), self.saves


FORCED_CANCEL = Stop(StopCause.CANCEL, grace_s=0.0, saves=False)


class Continuation(Enum):
    """How a job goes on after an attempt, unless its outcome or a stop ends the job."""

    RELAUNCH = auto()  # the attempt was lost
    REQUEUE = auto()  # its coordinator gave up the nodes
    RESUME = auto()  # the server ended it for a stop
    AWAIT_USER = auto()  # its coordinator found a fault that only a person can fix


_CONTINUATIONS: dict[str, Continuation] = {
    Reason.PREEMPTED: Continuation.REQUEUE,
    Reason.WAITING_FOR_NODES: Continuation.REQUEUE,
    Reason.STOPPING: Continuation.RESUME,
    Reason.TAKEN_DOWN: Continuation.RESUME,
    Reason.NEEDS_ACTION: Continuation.AWAIT_USER,
}


def get_continuation(reason: str) -> Continuation:
    """Return what follows an attempt that has ended for ``reason``."""
    return _CONTINUATIONS.get(reason, Continuation.RELAUNCH)
