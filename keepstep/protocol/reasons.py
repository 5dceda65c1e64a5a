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
    SUBMITTED = "Submitted"
    """not scheduled yet"""
    WAITING_FOR_ROOM = "WaitingForRoom"
    """all suitable nodes are busy"""
    WAITING_FOR_NODES = "WaitingForNodes"
    """too few nodes are ready, large enough, and have the right GPU type and labels"""
    WAITING_FOR_QUOTA = "WaitingForQuota"
    """its project is at its limit, or has used its quota and the job may not borrow"""
    SECRETS_LOCKED = "SecretsLocked"
    """the server cannot decrypt the job's secrets. The message says what to do"""
    WAITING_FOR_JOB = "WaitingForJob"
    """a job in its `after` has not ended yet"""
    WAITING_FOR_TURN = "WaitingForTurn"
    """as many jobs with its label as `max_parallel` allows run or wait for nodes"""
    RESUMED = "Resumed"
    """you resumed it"""

    # STARTING, RUNNING, RECOVERING
    PLACED = "Placed"
    """KeepStep starts its own processes on the nodes"""
    PREPARING = "Preparing"
    """the nodes build the job's runtime. `keepstep logs --preparation` shows how"""
    WARMING = "Warming"
    """the nodes import the framework"""
    LAUNCHED = "Launched"
    """the ranks start"""
    TRAINING = "Training"
    """the ranks run your script"""
    RECOVERING = "Recovering"
    """the ranks restart, or wait for another node"""

    # In several states
    UNREACHABLE = "Unreachable"
    """no answer for 10 s from the cluster, or from ranks that may still train. No restart until
    they have ended
    """
    NOT_REMOVED = "NotRemoved"
    """part of an old attempt could not be removed. The message says what and where"""

    # Stopped on request
    SUSPEND_REQUESTED = "SuspendRequested"
    """the job is being suspended. Also the reason of the attempt that this ends"""
    SUSPENDED = "Suspended"
    """the job waits until you resume it"""
    CANCEL_REQUESTED = "CancelRequested"
    """the job is being cancelled"""
    CANCELLED = "Cancelled"
    """the job ended on request"""
    STOPPED = "Stopped"
    """the attempt of a cancelled job"""
    TAKEN_DOWN = "TakenDown"
    """`keepstep down` saved the job and ended the cluster. It continues after the next
    `keepstep up`
    """

    # Stopped by KeepStep
    NEEDS_ACTION = "NeedsAction"
    """the job is suspended, because restarts don't help. The message says what to check"""
    COST_LIMIT_REACHED = "CostLimitReached"
    """the job or its project has reached `max_cost`. Raise that to resume it"""
    PARENT_ENDED = "ParentEnded"
    """the job is cancelled, because a job in its `after` ended in another way"""

    # Back into the queue, at no cost to the restart budget
    PREEMPTED = "Preempted"
    """the job made room for another one, or left a node before its deadline. The message
    says which
    """
    TOO_FEW_NODES = "TooFewNodes"
    """the job started on fewer nodes because of `min_nodes`, but its script needs all"""

    # The attempt was lost; another one follows
    GROUP_LOST = "GroupLost"
    """Ray no longer knows the attempt's processes. For a job: its last attempt was lost
    in any way
    """
    NODE_LOST = "NodeLost"
    """a node left the cluster, or its agent did not return"""
    CANNOT_START = "CannotStart"
    """a node could not create the working directory, the runtime or the launcher, or its GPUs keep
    failing
    """
    START_TIMEOUT = "StartTimeout"
    """nodes did not respond, or were not ready, in time"""
    PROCESSES_STUCK = "ProcessesStuck"
    """a node does not confirm the end of its ranks"""
    STORAGE_UNAVAILABLE = "StorageUnavailable"
    """the job waits, because its storage gives errors, hangs, is full or is not mounted"""
    NO_ROOM_FOR_CHECKPOINT = "NoRoomForCheckpoint"
    """the checkpoint to start from does not fit into a node's shared memory"""

    # SUCCEEDED
    COMPLETED = "Completed"
    """all ranks finished"""

    # FAILED
    USER_ERROR = "UserError"
    """the script failed more often than its budget allows"""
    INCOMPLETE = "Incomplete"
    """all ranks exited with code 0 before the job met its `success` condition"""
    NON_FINITE = "NonFinite"
    """NaN has returned after a rollback. As an event: a metric or a weight was not finite"""
    INTERNAL_ERROR = "InternalError"
    """KeepStep's own code crashed; see the events. A crash of its rules costs only the attempt"""
    PROTECTION_TOO_LOW = "ProtectionTooLow"
    """the job would train with less than `restart.min_protection`"""
    NO_PROGRESS = "NoProgress"
    """the script keeps crashing without a new step. For a lost attempt: any failure repeats"""
    BUDGET_SPENT = "BudgetSpent"
    """too often out of memory without a new step, or `restart.enabled` is false. For a lost
    attempt: another budget is spent
    """
    NO_VALID_CHECKPOINT = "NoValidCheckpoint"
    """checkpoints exist, but none can be restored"""
    UNSUITED_CHECKPOINT = "UnsuitedCheckpoint"
    """the newest one needs another number of ranks or another version of KeepStep"""
    STORAGE_REFUSED = "StorageRefused"
    """the storage folder belongs to another job, or the job may not write it"""
    RUN_TIMEOUT = "RunTimeout"
    """ran longer than `timeouts.run_hours`"""


class EventReason(StrEnum):
    """Events in a job's history, besides its state changes, which have a ``Reason``.

    Add one only if a user, or our own code, must act differently on it. Details belong in the
    message.
    """

    # User actions
    SPEC_CHANGED = "SpecChanged"
    """`keepstep job set` changed budgets, priority, secrets, `max_cost` or `preemptible`"""
    RESUME_REQUESTED = "ResumeRequested"
    """you asked to resume the job"""
    DELETED = "Deleted"
    """the job was deleted. Only the server's log shows this"""
    DRILL_INJECTED = "DrillInjected"
    """`keepstep drill` caused a fault"""
    EXEC_STARTED = "ExecStarted"
    """`keepstep job exec` ran a command or a shell inside the job"""
    PIN_CHANGED = "PinChanged"
    """a checkpoint was pinned or unpinned"""

    # Failures and recovery
    FAILURE = "Failure"
    """what failed, on which node, and what happens next"""
    RECOVERED = "Recovered"
    """training reached a new step after a failure. The message says what that has cost"""
    RESTORING = "Restoring"
    """where training continues without a failure, or from which of the script's checkpoints"""
    STARTED_OVER = "StartedOver"
    """a restart began the training again, or may have. The message says which"""
    STATE_UNUSABLE = "StateUnusable"
    """a snapshot, its parity or a checkpoint is damaged or cannot be read"""
    COMPONENT_RESTARTED = "ComponentRestarted"
    """an agent, the coordinator or the ranks' rendezvous store restarted"""

    # Changing nodes
    NODES_CHANGING = "NodesChanging"
    """the job will leave a node, or has lost a spare"""
    PREEMPTING = "Preempting"
    """other jobs make room for this one"""
    NODES_CHANGED = "NodesChanged"
    """the job continues on other, fewer or more nodes"""
    RESIZE_REFUSED = "ResizeRefused"
    """the data position or the state fits only one size, so the job waits instead of shrinking"""

    # Checkpoints
    CHECKPOINT_COMMITTED = "CheckpointCommitted"
    """a checkpoint is complete in storage"""
    CHECKPOINT_FAILED = "CheckpointFailed"
    """a checkpoint was not written to storage, or not copied to other nodes"""
    CHECKPOINT_UNVERIFIED = "CheckpointUnverified"
    """the check after a drill missed the damage, or could not run"""
    RETENTION_FAILED = "RetentionFailed"
    """old checkpoints could not be deleted"""
    SNAPSHOTS_DEGRADED = "SnapshotsDegraded"
    """snapshots are missing, or they or their parity lack memory or time. Failures cost more"""
    SAVING_OVERDUE = "SavingOverdue"
    """the job trains, but its checkpoints have stopped"""
    SAVING_RESUMED = "SavingResumed"
    """the job gets checkpoints again"""

    # Wrong or slow
    DIVERGED = "Diverged"
    """the weights have become NaN"""
    REPLICAS_DIFFER = "ReplicasDiffer"
    """ranks that should have equal weights do not"""
    SLOWDOWN = "Slowdown"
    """the job stays slower than it was or could be. The message names the cause"""

    # The script
    STATE_NOT_SAVED = "StateNotSaved"
    """something that training changes is in no snapshot, or the best model is gone"""
    STATE_CHANGED = "StateChanged"
    """parts changed, replicas were dropped, an epoch was empty, or a state may be another's"""
    SETTINGS_CHANGED = "SettingsChanged"
    """the script has other settings than when the restored state was saved, an input has new
    files, or a retry has other inputs
    """
    LOOP_STARTS_OVER = "LoopStartsOver"
    """the loop ignores the restored step, so the job trains too long"""
    RANKS_NOT_JOINED = "RanksNotJoined"
    """each JAX rank seems to train its own model"""
    WORK_SKIPPED = "WorkSkipped"
    """a restart can skip work after `run.step()` or code that failed, or lose files"""
    RESUME_DIFFERS = "ResumeDiffers"
    """a step that was repeated after a restart had another result"""
    LONG_PAUSE = "LongPause"
    """no step for a while. The message says which rank is busy and where, which GPU is not free, or
    for how long
    """
    STAGE_STARTED = "StageStarted"
    """the script begins another training"""
    PACKAGE_CONFLICT = "PackageConflict"
    """the job's packages replace an installed framework, are held back by one, or break a
    package
    """
    COLD_START = "ColdStart"
    """the script needs a new interpreter instead of a warm one, or must import a library itself"""
    VARIABLE_IGNORED = "VariableIgnored"
    """a variable came after its library's preload or cannot expand, or a rank's arguments differ"""
    SECRET_NOT_MASKED = "SecretNotMasked"
    """a secret is too short to be masked in logs and messages"""
    SCRIPT_NOT_FOUND = "ScriptNotFound"
    """the job was accepted, but the script of its command is not in its code"""
    UNTESTED_VERSION = "UntestedVersion"
    """KeepStep is not tested with this version of a library, or one of its patches does not fit"""
    FP32_NOT_FORCED = "Fp32NotForced"
    """`keepstep study precision` could not switch the script to fp32"""
    NO_MIXED_PRECISION = "NoMixedPrecision"
    """`keepstep study precision` found no mixed precision to turn off"""
    FINISHED_WITHOUT_PROGRESS = "FinishedWithoutProgress"
    """every rank exited with 0, but nothing shows that it trained"""

    # Costs
    COST_WARNING = "CostWarning"
    """the job has spent 80 % of its `max_cost`"""
    GPU_IDLE = "GpuIdle"
    """a GPU of the running job did no work for 3 minutes"""
    COST_UNKNOWN = "CostUnknown"
    """the job has a `max_cost`, but its nodes have no price"""

    # Other
    ENDING = "Ending"
    """how KeepStep ended the ranks, and which of them did not save"""
    STRANGER_CONNECTED = "StrangerConnected"
    """another user or machine connected to a port of the ranks"""
    STORE_UNPROTECTED = "StoreUnprotected"
    """the kernel cannot keep other users of the node away from the rendezvous store"""
    MEMORY_NOT_LIMITED = "MemoryNotLimited"
    """the job runs as its project's Unix user, but a node cannot enforce `memory_gb`"""
    RECORD_INCOMPLETE = "RecordIncomplete"
    """output, files, values of curves, events or invalid reports were left out, or may be
    incomplete
    """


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
    EventReason.RANKS_NOT_JOINED: WarningScope.EVERY_RESUME,
    EventReason.RESUME_DIFFERS: WarningScope.ONE_RESUME,
    EventReason.WORK_SKIPPED: WarningScope.ONE_RESUME,
    EventReason.STARTED_OVER: WarningScope.NO_RESUME,
    EventReason.SNAPSHOTS_DEGRADED: WarningScope.NO_RESUME,
    EventReason.SAVING_OVERDUE: WarningScope.NO_RESUME,
    EventReason.DIVERGED: WarningScope.NO_RESUME,
    EventReason.REPLICAS_DIFFER: WarningScope.NO_RESUME,
    EventReason.SLOWDOWN: WarningScope.NO_RESUME,
    EventReason.RESIZE_REFUSED: WarningScope.NO_RESUME,
    EventReason.STRANGER_CONNECTED: WarningScope.NO_RESUME,
    EventReason.VARIABLE_IGNORED: WarningScope.NO_RESUME,
    EventReason.GPU_IDLE: WarningScope.NO_RESUME,
    EventReason.SECRET_NOT_MASKED: WarningScope.NO_RESUME,
    EventReason.SCRIPT_NOT_FOUND: WarningScope.NO_RESUME,
    EventReason.UNTESTED_VERSION: WarningScope.NO_RESUME,
    EventReason.COST_UNKNOWN: WarningScope.NO_RESUME,
}
# Events that are also lines of the job's log, which adds one for the job's end. A Failure must name
# the generation and the blamed rank: the merged log folds the errors of all other ranks.
LOG_REASONS = (
    Reason.WAITING_FOR_ROOM,
    Reason.WAITING_FOR_NODES,
    Reason.WAITING_FOR_QUOTA,
    Reason.WAITING_FOR_JOB,
    Reason.WAITING_FOR_TURN,
    Reason.SECRETS_LOCKED,
    Reason.STORAGE_UNAVAILABLE,
    Reason.UNREACHABLE,
    Reason.PLACED,
    Reason.PREPARING,
    EventReason.FAILURE,
    Reason.GROUP_LOST,
    EventReason.NODES_CHANGED,
    EventReason.RECOVERED,
    Reason.PREEMPTED,
    Reason.TOO_FEW_NODES,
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


def mark_if_from_job(message: str, source: str = "job") -> str:
    """Return the message for people to read. If the job has written any of it, it says so first."""
    return message if source == CONTROL or not message else f"[job] {message}"
