"""Reasons for the state of a job, the end of an attempt, and events. PURE.

Invariant: these values are public API, and the user guide explains each one.
"""

from __future__ import annotations

from enum import Enum, StrEnum, auto


class Reason(StrEnum):
    # Waiting
    SUBMITTED = "Submitted"  # not scheduled yet
    WAITING_FOR_ROOM = "WaitingForRoom"  # all suitable nodes are busy
    WAITING_FOR_NODES = "WaitingForNodes"  # too few nodes are ready and large enough
    SECRETS_LOCKED = "SecretsLocked"  # the server cannot decrypt the job's secrets
    RESUMED = "Resumed"  # resumed by a user

    # Running
    PLACED = "Placed"  # creating the actor group
    WARMING = "Warming"  # launchers are importing the framework
    LAUNCHED = "Launched"  # starting the ranks
    TRAINING = "Training"
    RECOVERING = "Recovering"  # restarting the ranks
    UNREACHABLE = "Unreachable"  # the group does not respond; for a waiting job, the cluster
    NOT_REMOVED = "NotRemoved"  # the attempt has ended, but its group still exists

    # Stopped by a user
    SUSPEND_REQUESTED = "SuspendRequested"  # for the job, and for the attempt that it ends
    SUSPENDED = "Suspended"
    CANCEL_REQUESTED = "CancelRequested"
    CANCELLED = "Cancelled"
    STOPPED = "Stopped"  # the attempt of a canceled job
    TAKEN_DOWN = "TakenDown"  # `keepstep down` or the like stopped the cluster

    # The attempt was lost; another one follows
    GROUP_LOST = "GroupLost"  # Ray no longer knows the group; for a job, any loss of its attempt
    NODE_LOST = "NodeLost"  # a node left the cluster, or its agent did not return
    PLACING_TIMEOUT = "PlacingTimeout"  # agents did not respond in time
    CANNOT_START = "CannotStart"  # a node could not create the working directory or the launcher
    START_TIMEOUT = "StartTimeout"  # nodes were not ready in time
    PROCESSES_STUCK = "ProcessesStuck"  # ranks survive SIGKILL
    STORAGE_UNAVAILABLE = "StorageUnavailable"  # the checkpoint to start from cannot be read
    NO_ROOM_FOR_CHECKPOINT = "NoRoomForCheckpoint"  # the checkpoint to start from does not fit into a node's shared memory

    # Ended
    COMPLETED = "Completed"
    USER_ERROR = "UserError"  # the script failed more often than its budget allows
    INCOMPLETE = "Incomplete"  # all ranks exited with code 0 before the job met its `success` condition
    NON_FINITE = "NonFinite"  # metrics stayed NaN or infinite
    NO_PROGRESS = "NoProgress"  # the same failure repeats and no new step is reached
    BUDGET_SPENT = "BudgetSpent"  # too many failures of one class within the time window
    NO_VALID_CHECKPOINT = "NoValidCheckpoint"  # checkpoints exist, but none can be restored
    UNSUITED_CHECKPOINT = "UnsuitedCheckpoint"  # the newest one needs another number of ranks or a newer KeepStep
    STORAGE_REFUSED = "StorageRefused"  # the storage folder belongs to another job
    RUN_TIMEOUT = "RunTimeout"  # ran longer than `timeouts.run_hours`


class EventReason(StrEnum):
    """Events in a job's history, besides its state changes, which have a ``Reason``."""

    # User actions
    RESUME_REQUESTED = "ResumeRequested"
    DELETED = "Deleted"
    DRILL_INJECTED = "DrillInjected"
    CHECKPOINT_PINNED = "CheckpointPinned"
    CHECKPOINT_UNPINNED = "CheckpointUnpinned"

    # Failures and recovery
    FAILURE = "Failure"  # the verdict: its cause and what happens next
    RECOVERED = "Recovered"  # training reached a new step after a failure
    RESTORING = "Restoring"  # loading a checkpoint
    PEER_STATE_TAKEN = "PeerStateTaken"  # a node restored its state from other nodes' memory
    PEER_STATE_FAILED = "PeerStateFailed"
    SNAPSHOT_DAMAGED = "SnapshotDamaged"  # failed its checksum, so an older snapshot or a replica is used
    STARTED_FROM_ZERO = "StartedFromZero"  # failed before the first snapshot
    ROLLED_BACK = "RolledBack"  # metrics were NaN or infinite, so an older checkpoint is used
    AGENT_REPLACED = "AgentReplaced"
    COORDINATOR_RESTARTED = "CoordinatorRestarted"
    STORE_LOST = "StoreLost"  # the ranks' rendezvous store died
    WORK_SKIPPED = "WorkSkipped"  # the failure interrupted work after `run.step()`, which is not repeated
    CURVE_JUMPED = "CurveJumped"  # a loss or a learning rate did not continue where it was before a restart
    LONG_PAUSE = "LongPause"  # no step for a while, but a rank may still be working

    # Changing nodes
    NODE_DRAINING = "NodeDraining"  # the job must leave one of its nodes
    NODE_GRANTED = "NodeGranted"  # the job got another node, as a replacement or a spare
    SPARE_LOST = "SpareLost"  # such a node failed, or was taken back, before it trained
    MOVING = "Moving"  # ranks pause, to leave a draining node or to grow
    MOVED = "Moved"
    NODE_REPLACED = "NodeReplaced"
    RESIZED = "Resized"  # the job continues on fewer or more nodes
    RESIZE_REFUSED = "ResizeRefused"  # the script is elastic, but its data position is not

    # Checkpoints
    CHECKPOINT_COMMITTED = "CheckpointCommitted"
    CHECKPOINT_FAILED = "CheckpointFailed"
    CHECKPOINT_STALLED = "CheckpointStalled"  # storage accepted no data for too long
    CHECKPOINT_LEFT_OUT = "CheckpointLeftOut"  # the previous one was still being written
    CHECKPOINT_INVALID = "CheckpointInvalid"  # damaged, as reading it back showed
    CHECKPOINT_SKIPPED = "CheckpointSkipped"  # damaged, so an older one was restored
    CHECKPOINT_UNREADABLE = "CheckpointUnreadable"  # storage lists it but cannot read it; KeepStep tries again
    FINAL_CHECKPOINT_FAILED = "FinalCheckpointFailed"
    MEMORY_CHECKPOINT_SKIPPED = "MemoryCheckpointSkipped"  # other nodes have no copy
    RESTORE_TESTED = "RestoreTested"
    RESTORE_TEST_FAILED = "RestoreTestFailed"
    RESTORE_NOT_TESTED = "RestoreNotTested"
    RETENTION_FAILED = "RetentionFailed"  # old checkpoints could not be deleted
    STATE_NOT_SAVED = "StateNotSaved"  # something that training changes is not in the snapshots
    LOOP_STARTS_OVER = "LoopStartsOver"  # the loop ignores the restored step, so the job trains too long
    RANKS_NOT_JOINED = "RanksNotJoined"  # each rank seems to train its own model
    FP32_NOT_FORCED = "Fp32NotForced"  # the fp32 run of `keepstep study precision` is no reference for the other run
    STATE_CHANGED = "StateChanged"  # the parts no longer match those that the script created before `run.restore`
    SETTINGS_CHANGED = "SettingsChanged"  # the script has other settings than when the restored state was saved
    SNAPSHOTS_DEGRADED = "SnapshotsDegraded"  # too little memory for snapshots
    DRILL_NOT_CHECKED = "DrillNotChecked"
    DRILL_NOT_FOUND = "DrillNotFound"  # a drill damaged a checkpoint, but verification did not notice

    # Shutdown
    END_REQUESTED = "EndRequested"  # SIGTERM was sent
    RANKS_ENDED = "RanksEnded"  # within the grace period
    GRACE_OVER = "GraceOver"  # SIGKILL was needed
    NO_SAVE_WITHIN_GRACE = "NoSaveWithinGrace"
    FINISHED_WITHOUT_PROGRESS = "FinishedWithoutProgress"
    NOT_ENDED = "NotEnded"  # the group did not stop in time and was removed
    SUCCEEDED = "Succeeded"  # these four are outcomes of attempts
    FAILED = "Failed"
    STOPPED = "Stopped"
    LOST = "Lost"

    # Other
    STAGE_STARTED = "StageStarted"  # the script begins another training
    STRANGER_CONNECTED = "StrangerConnected"  # another user or machine connected to a port of the ranks
    STORE_UNPROTECTED = "StoreUnprotected"  # the kernel cannot keep other users of the node away from the rendezvous store
    UNTESTED_VERSION = "UntestedVersion"  # of a library whose internals KeepStep uses
    COLD_START = "ColdStart"  # the script needs a new interpreter instead of a warm one
    REACHABLE = "Reachable"  # the group responds again
    EVENTS_MISSED = "EventsMissed"  # more events than a coordinator keeps occurred while the server was away
    METRICS_NOT_RECORDED = "MetricsNotRecorded"
    LOG_PROBLEM = "LogProblem"  # output was dropped, or could not be stored


class Affects(Enum):
    """Which resumes a warning puts in doubt."""

    EVERY_RESUME = auto()
    ONE_RESUME = auto()  # the one that follows the event's generation
    NO_RESUME = auto()  # a resume is right, but the user should act


# Events that stay visible on the job and its incidents, also after it has succeeded.
WARNINGS: dict[str, Affects] = {
    EventReason.STATE_NOT_SAVED: Affects.EVERY_RESUME,
    EventReason.STATE_CHANGED: Affects.EVERY_RESUME,
    EventReason.LOOP_STARTS_OVER: Affects.EVERY_RESUME,
    EventReason.RANKS_NOT_JOINED: Affects.EVERY_RESUME,
    EventReason.CURVE_JUMPED: Affects.ONE_RESUME,
    EventReason.WORK_SKIPPED: Affects.ONE_RESUME,
    EventReason.SNAPSHOTS_DEGRADED: Affects.NO_RESUME,
    EventReason.RESIZE_REFUSED: Affects.NO_RESUME,
    EventReason.STRANGER_CONNECTED: Affects.NO_RESUME,
    EventReason.UNTESTED_VERSION: Affects.NO_RESUME,
}
