"""Reasons for the state of a job, the end of an attempt, and events. PURE.

Invariant: these values are public API, and the reference shows their docstrings to users.
"""

from __future__ import annotations

from enum import Enum, auto

from keepstep.system.compat import StrEnum

# The source of a text that only the server wrote. Any other source is an attempt of the job.
CONTROL = "control"


class Reason(StrEnum):
    # PENDING
    QUEUED = "Queued"
    """submitted or resumed, and not scheduled yet"""
    WAITING_FOR_ROOM = "WaitingForRoom"
    """all suitable nodes are busy"""
    WAITING_FOR_NODES = "WaitingForNodes"
    """too few nodes are ready, large enough, and have the right GPU type and labels"""
    WAITING_FOR_QUOTA = "WaitingForQuota"
    """its project's quota or limit, or its `max_parallel`, allows no more jobs"""
    WAITING_FOR_JOB = "WaitingForJob"
    """a job in its `after` has not ended yet"""
    PREEMPTED = "Preempted"
    """the job made room for another one, or left a node before its deadline"""

    # STARTING, RUNNING, RECOVERING
    STARTING = "Starting"
    """the nodes import the framework and start the ranks"""
    PREPARING = "Preparing"
    """the nodes build the job's runtime. `keepstep logs --preparation` shows how"""
    TRAINING = "Training"
    """the ranks run your script"""
    RECOVERING = "Recovering"
    """the ranks restart, or wait for another node. If PENDING, the job pauses before a new try"""

    # In several states
    UNREACHABLE = "Unreachable"
    """the cluster does not answer, or ranks that may still train. No restart until they end"""
    STORAGE_UNAVAILABLE = "StorageUnavailable"
    """the job waits, because its storage gives errors, hangs, is full or is not mounted"""
    NEEDS_ACTION = "NeedsAction"
    """the job waits for a person, for example because restarts don't help. See its message"""
    UNIX_USER_REFUSED = "UnixUserRefused"
    """a machine cannot run the job as its project's Unix user. The job waits as `NeedsAction`"""
    NODE_LOST = "NodeLost"
    """the job lost a node or all its processes, and goes back to the queue"""

    # Stopped
    STOPPING = "Stopping"
    """the ranks save and end. As an event, it also names those that did not save"""
    SUSPENDED = "Suspended"
    """the job waits until you resume it"""
    CANCELLED = "Cancelled"
    """on request, or because a job in its `after` ended in another way"""
    TAKEN_DOWN = "TakenDown"
    """`keepstep down` saved the job. It continues after the next `keepstep up`"""
    COST_LIMIT_REACHED = "CostLimitReached"
    """the job or its project has reached `max_cost`. Raise that to resume it"""

    # SUCCEEDED
    COMPLETED = "Completed"
    """all ranks finished"""

    # FAILED
    USER_ERROR = "UserError"
    """the script keeps failing, fails its rehearsal, or has less than `restart.min_protection`"""
    INCOMPLETE = "Incomplete"
    """all ranks exited with code 0 before the job met its `success` condition, or right after a
    resume in mid-training"""
    NON_FINITE = "NonFinite"
    """NaN has returned after a rollback. As an event: a metric or a weight was not finite"""
    BUDGET_SPENT = "BudgetSpent"
    """ranks keep crashing or lack memory without a new step, or `restart.enabled` is false"""
    CANNOT_START = "CannotStart"
    """the job may not use its storage folder. For an attempt also: it started too
    slowly, had no room for its checkpoint, or a GPU kept failing"""
    NO_VALID_CHECKPOINT = "NoValidCheckpoint"
    """all checkpoints are damaged, or the newest needs another number of ranks or version"""
    RUN_TIMEOUT = "RunTimeout"
    """ran longer than `timeouts.run_hours`"""
    INTERNAL_ERROR = "InternalError"
    """KeepStep's own code crashed"""


class EventReason(StrEnum):
    """Events in a job's history, besides its state changes, which have a ``Reason``.

    Add one only if a user, or our own code, must act differently on it. Details belong in the
    message.
    """

    # Failures and moves
    FAILURE = "Failure"
    """what failed, on which node, and what happens next"""
    NODES_CHANGED = "NodesChanged"
    """the job has moved, shrunk or grown, or will leave a node. Or where it resumes after that"""
    RECOVERED = "Recovered"
    """training reached a new step after a failure. The message says what that has cost"""
    STARTED_OVER = "StartedOver"
    """a restart began the training again, or may have"""
    REHEARSED = "Rehearsed"
    """whether the job has resumed after the kill that `rehearse` asks for"""
    PREEMPTING = "Preempting"
    """other jobs make room for this one"""

    # Checkpoints
    CHECKPOINT_FAILED = "CheckpointFailed"
    """storage did not accept a checkpoint, or did not delete old ones"""
    STATE_UNUSABLE = "StateUnusable"
    """a snapshot or a checkpoint is damaged or cannot be read"""
    SNAPSHOTS_DEGRADED = "SnapshotsDegraded"
    """snapshots are missing, or lack memory or time. Failures cost more"""
    SAVING_OVERDUE = "SavingOverdue"
    """the job trains, but its checkpoints have stopped, or its storage is full"""

    # Wrong or slow
    DIVERGED = "Diverged"
    """the weights have become NaN"""
    REPLICAS_DIFFER = "ReplicasDiffer"
    """ranks that should have equal weights do not"""
    SLOWDOWN = "Slowdown"
    """the job stays slower than it was or could be. The message names the cause"""
    LONG_PAUSE = "LongPause"
    """no step for a minute or more. The message says which rank is busy, and where"""

    # The script
    STATE_NOT_SAVED = "StateNotSaved"
    """something that training changes is in no snapshot, or each JAX rank trains its own model"""
    STATE_CHANGED = "StateChanged"
    """parts or inputs changed, replicas were dropped, an epoch was empty, or a stage was
    skipped"""
    LOOP_STARTS_OVER = "LoopStartsOver"
    """the loop ignores the restored step, so the job trains too long"""
    WORK_SKIPPED = "WorkSkipped"
    """a restart can skip work after `run.step()` or code that failed, or lose files"""
    RESUME_DIFFERS = "ResumeDiffers"
    """a step that was repeated after a restart had another result"""
    MISCONFIGURED = "Misconfigured"
    """the job runs, but a variable, secret, limit, GPU or library does not work as you intend"""
    STAGE_STARTED = "StageStarted"
    """the script begins another training"""
    COLD_START = "ColdStart"
    """the script needs a new interpreter instead of a warm one, or must import a library itself"""
    FP32_NOT_FORCED = "Fp32NotForced"
    """`keepstep study precision` could not switch the script to fp32"""
    NO_MIXED_PRECISION = "NoMixedPrecision"
    """`keepstep study precision` found no mixed precision to turn off"""

    # Other
    REQUESTED = "Requested"
    """a user stopped, resumed or changed the job, pinned a checkpoint, or ran a drill or command"""
    COST_WARNING = "CostWarning"
    """the job has spent 80 % of its `max_cost`"""
    STRANGER_CONNECTED = "StrangerConnected"
    """another user or machine connected to a port of the ranks"""
    MEMORY_NOT_LIMITED = "MemoryNotLimited"
    """the job runs as its project's Unix user, but a node cannot enforce `memory_gb`"""
    NOTICE = "Notice"
    """good to know: settings or packages have changed, saving works again, output was left out"""


# Part of each SnapshotsDegraded that is about time, not about memory.
COPIES_BLOCK = (
    "From now on, KeepStep copies the state inside run.step, "
    "so snapshots pause training for longer or come less often"
)


class WarningScope(Enum):
    """Which resumes a warning puts in doubt."""

    EVERY_RESUME = auto()
    # The one that follows the event's generation, or that a ResumeDiffers describes.
    ONE_RESUME = auto()
    NO_RESUME = auto()  # a resume is right, but the user should act


# Events that stay visible on the job and its incidents, also after it has succeeded.
WARNINGS: dict[str, WarningScope] = {
    EventReason.STATE_NOT_SAVED: WarningScope.EVERY_RESUME,
    EventReason.STATE_CHANGED: WarningScope.EVERY_RESUME,
    EventReason.LOOP_STARTS_OVER: WarningScope.EVERY_RESUME,
    EventReason.RESUME_DIFFERS: WarningScope.ONE_RESUME,
    EventReason.WORK_SKIPPED: WarningScope.ONE_RESUME,
    EventReason.STARTED_OVER: WarningScope.NO_RESUME,
    EventReason.SNAPSHOTS_DEGRADED: WarningScope.NO_RESUME,
    EventReason.SAVING_OVERDUE: WarningScope.NO_RESUME,
    EventReason.DIVERGED: WarningScope.NO_RESUME,
    EventReason.REPLICAS_DIFFER: WarningScope.NO_RESUME,
    EventReason.SLOWDOWN: WarningScope.NO_RESUME,
    EventReason.MISCONFIGURED: WarningScope.NO_RESUME,
    EventReason.STRANGER_CONNECTED: WarningScope.NO_RESUME,
}
# Events that are also lines of the job's log, which adds one for the job's end. A Failure must name
# the generation and the blamed rank: the merged log folds the errors of all other ranks.
LOG_REASONS = (
    Reason.WAITING_FOR_ROOM,
    Reason.WAITING_FOR_NODES,
    Reason.WAITING_FOR_QUOTA,
    Reason.WAITING_FOR_JOB,
    Reason.STORAGE_UNAVAILABLE,
    Reason.UNREACHABLE,
    Reason.STARTING,
    Reason.PREPARING,
    EventReason.FAILURE,
    Reason.RECOVERING,
    EventReason.NODES_CHANGED,
    EventReason.RECOVERED,
    EventReason.REHEARSED,
    Reason.PREEMPTED,
    Reason.TAKEN_DOWN,
    Reason.SUSPENDED,
    Reason.NEEDS_ACTION,
    Reason.COST_LIMIT_REACHED,
)
# Warnings that may return for weeks, each time with other figures. The newest says the most.
RECURRING = frozenset(
    {
        EventReason.SAVING_OVERDUE,
        EventReason.DIVERGED,
        EventReason.REPLICAS_DIFFER,
        EventReason.SLOWDOWN,
    }
)
