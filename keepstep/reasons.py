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
    CANNOT_START = "CannotStart"  # a node could not create the working directory or the launcher
    START_TIMEOUT = "StartTimeout"  # nodes did not respond, or were not ready, in time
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
    """Events in a job's history, besides its state changes, which have a ``Reason``.

    Add one only if a user, or our own code, must act differently on it. Details belong in the message."""

    # User actions
    RESUME_REQUESTED = "ResumeRequested"
    DELETED = "Deleted"
    DRILL_INJECTED = "DrillInjected"
    PIN_CHANGED = "PinChanged"  # a checkpoint was pinned or unpinned

    # Failures and recovery
    FAILURE = "Failure"  # the verdict: its cause and what happens next
    RECOVERED = "Recovered"  # training reached a new step after a failure
    RESTORING = "Restoring"  # which state training continues from
    STATE_UNUSABLE = "StateUnusable"  # a snapshot, a replica or a checkpoint is damaged or cannot be read
    COMPONENT_RESTARTED = "ComponentRestarted"  # an agent, the coordinator or the rendezvous store

    # Changing nodes
    NODES_CHANGING = "NodesChanging"  # a node is drained, granted or taken back, or ranks pause to move
    NODES_CHANGED = "NodesChanged"  # the job continues on other, fewer or more nodes
    RESIZE_REFUSED = "ResizeRefused"  # the script is elastic, but its data position is not

    # Checkpoints
    CHECKPOINT_COMMITTED = "CheckpointCommitted"
    CHECKPOINT_FAILED = "CheckpointFailed"  # it was not written to storage, or not copied to other nodes
    RESTORE_TESTED = "RestoreTested"
    CHECKPOINT_UNVERIFIED = "CheckpointUnverified"  # a restore test or a drill's check failed, or could not run
    RETENTION_FAILED = "RetentionFailed"  # old checkpoints could not be deleted
    SNAPSHOTS_DEGRADED = "SnapshotsDegraded"  # too little memory for snapshots

    # The script
    STATE_NOT_SAVED = "StateNotSaved"  # something that training changes is not in the snapshots
    STATE_CHANGED = "StateChanged"  # the parts no longer match those that the script created before `run.restore`
    SETTINGS_CHANGED = "SettingsChanged"  # the script has other settings than when the restored state was saved
    LOOP_STARTS_OVER = "LoopStartsOver"  # the loop ignores the restored step, so the job trains too long
    RANKS_NOT_JOINED = "RanksNotJoined"  # each rank seems to train its own model
    WORK_SKIPPED = "WorkSkipped"  # the failure interrupted work after `run.step()`, which is not repeated
    CURVE_JUMPED = "CurveJumped"  # a loss or a learning rate did not continue where it was before a restart
    LONG_PAUSE = "LongPause"  # no step for a while, but a rank may still be working
    STAGE_STARTED = "StageStarted"  # the script begins another training
    COLD_START = "ColdStart"  # the script needs a new interpreter instead of a warm one
    UNTESTED_VERSION = "UntestedVersion"  # of a library whose internals KeepStep uses
    FP32_NOT_FORCED = "Fp32NotForced"  # the fp32 run of `keepstep study precision` is no reference for the other run
    FINISHED_WITHOUT_PROGRESS = "FinishedWithoutProgress"

    # Other
    ENDING = "Ending"  # how KeepStep ends the ranks, and whether they saved
    STRANGER_CONNECTED = "StrangerConnected"  # another user or machine connected to a port of the ranks
    STORE_UNPROTECTED = "StoreUnprotected"  # the kernel cannot keep other users of the node away from the rendezvous store
    RECORD_INCOMPLETE = "RecordIncomplete"  # logs, metrics or events were dropped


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
