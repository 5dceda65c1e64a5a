"""Messages between server, coordinator and agents: frozen dataclasses of JSON values, so that Ray,
files and SQL can hold them.

Server and actors run the same version. Between releases, increase ``SCHEMA`` when a message
changes, so that a server refuses a cluster that still runs the earlier code.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated

from keepstep.common.formatting import join_sentences
from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import (
    ErrorReport,
    Identifier,
    MeasuredSaves,
    ProtectionReport,
    RankPhase,
    Source,
    StepTimes,
    is_serving_role,
)
from keepstep.protocol.sanitizing import LATEST_TIME, MetricValue, ValueLimits
from keepstep.protocol.verification import Verification
from workers.contract.health import NodeFault
from workers.contract.names import short_id
from workers.contract.protection import ProtectionState

Seconds = Annotated[float, ValueLimits(LATEST_TIME)]


class Bucket(StrEnum):
    """A use of time. Every second in which a job holds nodes falls into exactly one bucket."""

    PREPARING = "preparing"  # building the runtime, before the first ranks of an attempt
    STARTUP = "startup"  # agents, imports, the script's own setup, restoring
    FIRST_STEP = "first_step"  # includes compilation
    PRODUCTIVE = "productive"  # computing new steps
    DATA_WAIT = "data_wait"
    COMMUNICATION = "communication"  # the part that computing does not hide
    CHECKPOINT = "checkpoint"  # training stood still for a snapshot or a save
    BETWEEN_STEPS = "between_steps"  # evaluation and the like
    REPEATED_STEPS = "repeated_steps"
    RECOVERY = "recovery"  # from the last step before a failure to the first step after it
    MOVING = "moving"  # the same for a planned change of nodes
    ENDING = "ending"  # after the last step
    UNMEASURED = "unmeasured"  # the script ran, but reports no steps
    SPARE = "spare"  # nodes that stand by
    IDLE_GPUS = "idle_gpus"  # GPUs that the job held, but did not use


# The others have a cost but no seconds: they hold a part of the job's hardware while the rest does
# something else.
TIMED_BUCKETS: tuple[Bucket, ...] = tuple(
    bucket for bucket in Bucket if bucket not in (Bucket.SPARE, Bucket.IDLE_GPUS)
)


@dataclass(frozen=True)
class Timesheet:
    """Seconds by bucket since the attempt's first coordinator started.

    ``pending_s`` follow the ``settled`` seconds and end at the time of the report. Their bucket is
    a guess: the silence since the last step may still turn out to be an evaluation or a hang. Once
    the group has ended, nothing is pending and nothing grows.
    ``steps``: new steps, without repeated ones.

    A coordinator that takes over recomputes the time since its state was saved. So settled values
    can briefly fall, or shift a little.
    """

    settled: dict[Bucket, Seconds] = field(default_factory=dict)
    pending: Bucket = Bucket.STARTUP
    pending_s: Seconds = 0.0
    steps: int = 0
    drill_s: float = 0.0  # the part of the settled recovery and repeated steps that drills caused

    @property
    def total_s(self) -> float:
        return sum(self.settled.values()) + self.pending_s


SCHEMA = 13

# The server holds each field of a report to its type. ``sanitizing`` has the limits of those that
# declare none.
Serial = Annotated[int, ValueLimits(2**63 - 1)]
ShortText = Annotated[str, ValueLimits(1000)]
_RECORDS = ValueLimits(1000)


class StaleServer(Exception):
    """The order came from a server that a newer one has replaced."""


class GroupPhase(StrEnum):
    """Phase of a group, set by its coordinator."""

    PLACING = "PLACING"  # waiting for its placement group and agents
    PREPARING = "PREPARING"  # agents build the runtime
    WARMING = "WARMING"  # agents respond, launchers import the framework
    STARTING = "STARTING"  # the first ranks are starting, no step yet
    RUNNING = "RUNNING"
    # From a failure to the first new step; without reported steps, to the launch.
    RECOVERING = "RECOVERING"
    ENDING = "ENDING"  # after SIGTERM, during the grace period
    ENDED = "ENDED"  # all processes have ended; the outcome is set


class Outcome(StrEnum):
    """How a group ended."""

    SUCCEEDED = "SUCCEEDED"  # every rank exited with code 0 on its own
    FAILED = "FAILED"  # another attempt would not help
    LOST = "LOST"  # another attempt follows
    STOPPED = "STOPPED"  # ended on request


class FailureClass(StrEnum):
    """Who is to blame for a failure. This selects the restart budget."""

    USER = "user_error"
    OUT_OF_MEMORY = "out_of_memory"
    DISK_FULL = "disk_full"
    INFRASTRUCTURE = "infrastructure"
    UNKNOWN = "unknown"
    INTERNAL = "internal"  # a bug in KeepStep


class FollowUp(StrEnum):
    """What KeepStep does after a failure."""

    RESTART = "restart_in_place"
    RESTART_RANK = "restart_rank"  # only in stored incidents of 0.3
    REPLACE = "replace_node"
    RESIZE = "resize"
    RELAUNCH = "relaunch"
    STOP = "stop"


FOLLOW_UPS = {
    FollowUp.RESTART: "the ranks restart",
    FollowUp.RESTART_RANK: "this rank restarts alone",
    FollowUp.REPLACE: "the job needs another node",
    FollowUp.RESIZE: "the job changes its size",
    FollowUp.RELAUNCH: "the job goes back to the queue",
    FollowUp.STOP: "the job stops",
}


class RankState(StrEnum):
    LAUNCHED = "LAUNCHED"
    RUNNING = "RUNNING"  # finished its first step, or reports no steps
    EXITED = "EXITED"


@dataclass(frozen=True)
class NodePlace:
    """A node of an attempt.

    ``index``: counts the nodes in the order in which the attempt got them, from 0; ``node_id``:
    Ray's id.
    """

    index: int
    node_id: str
    name: str = field(default="", compare=False)
    rack: str = field(default="", compare=False)  # its label "rack"

    @property
    def label(self) -> str:
        """What messages call the node."""
        return self.name or short_id(self.node_id)


@dataclass(frozen=True)
class Vacate:
    """Why a group gives up healthy nodes.

    ``whole``: it saves and ends, unless it cannot save. Else it leaves nodes that shut down.

    ``urgent``: the nodes go away in any case, so it tries to save even if that will probably fail.
    """

    why: str
    whole: bool
    urgent: bool = False


@dataclass(frozen=True)
class NodeReport:
    """For the server: which nodes a group holds, and how many more it wants."""

    held: frozenset[int]  # indexes; the group has released all others that it has accepted
    next_index: int  # it has not heard of nodes from this index on
    draining: frozenset[int] = frozenset()  # as in its assignment
    sick: dict[int, NodeFault] = field(default_factory=dict)  # likewise
    idle: frozenset[int] = frozenset()  # spares that it does not need now
    missing: int = 0  # nodes that it lacks to train at full size
    wanted: int = 0  # the same, plus spares
    shunned: frozenset[str] = frozenset()  # ids of nodes that it cannot use
    # Held ones that are lost or have left the job; they cost nothing.
    gone: frozenset[int] = frozenset()
    vacate: Vacate | None = None  # as in its assignment
    refusal: str = ""  # why it keeps running instead
    lineup: frozenset[int] = frozenset()  # the nodes that train
    unwanted: int | None = None  # as in its assignment
    reserves: frozenset[int] = frozenset()  # free nodes with its agent; they are not ``held``
    unfit: frozenset[str] = frozenset()  # ids of nodes that have recently failed as its reserve

    def has_accepted(self, index: int) -> bool:
        """Return whether the group knows that this node was granted to it."""
        return index < self.next_index and index not in self.reserves


@dataclass(frozen=True)
class Origin:
    """Another job's checkpoint from which a job starts.

    ``url``: its folder, which is never written to.

    ``job_id`` is empty if ``start_from.path`` has named it. Then ``url`` may also be a tar, or a
    path in a bundle.
    """

    job_id: str
    url: str
    step: int
    is_of_other_project: bool = False  # then it gets no more trust than a path

    @property
    def source(self) -> str:
        """The job or URL that the checkpoint comes from, for messages."""
        return f"job {self.job_id}" if self.job_id else self.url


@dataclass(frozen=True)
class Failure:
    """A failure that counts towards a budget.

    ``signature``: equal for equal causes at the same place; ``step``: best step at that time.
    """

    at: float  # Unix time, seconds
    kind: FailureClass
    cause: ShortText
    signature: str
    step: int | None
    is_drill: bool = False
    is_excused: bool = False  # a kill or a likely outage, which says nothing about the script
    # For a fault of the hardware: short ids of the nodes that it has hit, or of the first few.
    nodes: Annotated[tuple[ShortText, ...], ValueLimits(10)] = ()


@dataclass(frozen=True)
class SafeSteps:
    """What a node knows about the steps that a restart would find. 0: there is none.

    None: that does not depend on this node.
    """

    finished: int  # by one of its ranks, at the same moment
    in_memory: int | None  # after the loss of a rank
    on_peers: int | None  # after the loss of a node


@dataclass(frozen=True)
class RankReport:
    """One rank of the current generation."""

    rank: int
    node_index: int
    node_id: Identifier
    local_rank: int
    generation: int
    pid: int | None
    state: RankState
    phase: RankPhase | None = None
    phase_at: float | None = None  # Unix time when the phase began
    step: int | None = None  # newest finished step
    step_at: float | None = None
    step_seconds: float | None = None  # median duration of recent steps
    longest_pause: float | None = None  # longest time between two steps, seconds
    exit_code: int | None = None  # set if it exited on its own
    signal: int | None = None  # set if a signal killed it
    signaled_by_us: bool = False  # KeepStep sent that signal
    launcher_lost: bool = False  # it ended together with its launcher
    lost_training: bool = False  # a signal has killed the training that it had started
    reports_steps: bool = False  # the script called keepstep.start()
    elastic: bool = False  # the script allows another number of ranks
    os_state: Identifier | None = None  # R, S, D, T or Z in /proc while it runs
    drill: Identifier | None = None  # the drill that ended it
    started_at: float | None = None
    ended_at: float | None = None
    restored: int | None = None  # step of the restored state; 0: started from zero
    restored_at: float | None = None
    first_step_at: float | None = None  # of this generation
    # When it finished its first step that no earlier generation had reached.
    new_step_at: float | None = None
    # When its script raised an exception; the process may still be exiting.
    failed_at: float | None = None
    error: ErrorReport | None = None
    # (metric, first step at which it was NaN or infinite).
    nonfinite: tuple[tuple[str, int], ...] = ()
    # First step of the current series of at least 3 such reports.
    nonfinite_since: int | None = None
    oom_killed: str | None = None  # evidence that the kernel killed it for its memory, for messages
    disk_full: str | None = None  # the full disk when it failed, for messages
    tail: str = ""  # last log lines, unless it exited with code 0
    node_name: Identifier = ""
    times: StepTimes | None = None  # up to ``step``
    # Of the last minutes; right after a restart in place, those from before it.
    recent_times: StepTimes | None = None
    role: Identifier | None = None
    last_words: str = ""  # of a rank that failed: recent lines with which a library ends a process
    safe: SafeSteps | None = None  # only for the first rank of a node, while ranks run
    loaded_at: float | None = None  # when the script asked for its state
    counted: bool = False  # the script reports no steps, so ``step`` counts its optimizer's updates
    # If ``counted``: the optimizer's own count before them; None: ``step`` does not follow such a
    # count.
    loaded_step: int | None = None
    # Only for the first rank of a node: numbers or UUIDs of the job's GPUs there.
    node_gpus: tuple[Identifier, ...] = ()
    protection: ProtectionReport | None = None  # if the rank knows that it has less than snapshots
    # Its script has no KeepStep calls, so it cannot announce the work that follows.
    has_left_trainer: bool = False
    is_unasked: bool = False  # a trainer's callback has joined the job, and not the script
    has_updates: bool = False  # an optimizer has stepped since the last reported step or restore
    finite_step: int | None = None  # the newest at which a sample of its weights was valid
    nan_step: int | None = None  # the first of the newest series in which it was NaN
    save_costs: MeasuredSaves | None = None

    @property
    def nan_since(self) -> int:
        """The step since which its weights are NaN; 0 if they are not."""
        if self.nan_step and self.nan_step > (self.finite_step or 0):  # no valid sample since then
            return self.nan_step
        return 0

    @property
    def has_stepped_down(self) -> bool:
        """Whether the rank trains as it would without KeepStep: no reported steps, no snapshots.

        A rank sets ``protection`` only if it knows that it has less than snapshots.
        """
        return self.protection is not None and not self.reports_steps

    @property
    def serves(self) -> bool:
        return is_serving_role(self.role)

    @property
    def place(self) -> NodePlace:
        return NodePlace(self.node_index, self.node_id, self.node_name)

    def without_counted_steps(self) -> RankReport:
        """Return the report without its steps, if they are only a count of optimizer updates."""
        if not self.counted:
            return self
        return replace(
            self,
            counted=False,
            loaded_step=None,
            step=None,
            step_at=None,
            first_step_at=None,
            new_step_at=None,
            times=None,
        )


@dataclass(frozen=True)
class SaveProgress:
    """Progress of a checkpoint: bytes written so far, and in total."""

    step: int
    bytes: int
    total_bytes: int


@dataclass(frozen=True)
class Incident:
    """One failure and its recovery.

    Times are Unix seconds; ``recovered_at`` is None while it lasts.
    """

    job_id: str
    attempt: int
    generation: int  # the generation that failed
    at: float  # estimated time of the failure
    cause: str  # a FailureCause
    kind: FailureClass
    evidence: str  # what happened, and where
    action: FollowUp
    action_reason: str = ""  # if ``evidence`` does not explain the action
    hint: str = ""  # more facts, and the setting to change
    blamed_rank: int | None = None
    blamed_node: str | None = None
    blamed_node_name: str | None = None
    exit_code: int | None = None
    signal: int | None = None
    excerpt: str = ""  # last log lines or traceback of the blamed rank, at most 8 KiB
    # For hangs: rank -> Python stacks, limited in size.
    stacks: dict[int, str] = field(default_factory=dict)
    drill: str | None = None
    last_step: int | None = None
    resumed_step: int | None = None
    lost_steps: int | None = None
    restored_from: Source = Source.NONE
    # detect, stop, launch, load, restore, first_step
    phases_ms: Annotated[dict[ShortText, float], ValueLimits(20)] = field(default_factory=dict)
    # Until the first new step; without reported steps, until the launch.
    recovery_seconds: float | None = None
    recovered_at: float | None = None
    # Above 0 only in stored incidents of 0.3, which could restart a single rank of a generation.
    number: int = 0
    verification: Verification | None = None  # None until the resume has a verdict
    verification_detail: str = ""
    # The ranks may have made more steps, or stood for longer, as when no agent saw them end.
    at_least: bool = False

    @property
    def key(self) -> tuple[int, int, int]:
        """Identifies the incident within its job."""
        return self.attempt, self.generation, self.number

    @property
    def awaits_verdict(self) -> bool:
        """The job has recovered, but its resume is not checked yet."""
        return self.recovered_at is not None and self.verification is None

    @property
    def message(self) -> str:
        """The incident in one line."""
        follow_up = ": ".join(filter(None, (FOLLOW_UPS[self.action], self.action_reason)))
        if self.action in (FollowUp.REPLACE, FollowUp.RESIZE):  # the reason describes the move
            follow_up = self.action_reason or follow_up
        return join_sentences(self.evidence, self.hint, follow_up)


@dataclass(frozen=True)
class FirstRestore:
    """Where an attempt took over from the earlier ones.

    Its fields are those of a ``RestoreOrder``.
    """

    step: int
    source: Source


@dataclass(frozen=True)
class ResumeResult:
    """What the verification of one resume has found on all ranks.

    The fields mean the same as in an ``Incident``.
    """

    generation: int  # that resumed
    verification: Verification | None
    verification_detail: str = ""


TERM_NUMBERS = 1_000_000_000  # report and event numbers per coordinator term


@dataclass(frozen=True)
class GroupEvent:
    """An event for users.

    ``seq`` starts at term * TERM_NUMBERS for each coordinator and grows by one.
    """

    seq: Serial
    at: float
    reason: str  # stable CamelCase token
    message: str
    generation: int | None = None
    rank: int | None = None


@dataclass(frozen=True)
class CheckpointRecord:
    """A committed checkpoint."""

    job_id: str
    attempt: int
    generation: int
    step: int
    url: str  # folder
    bytes: int
    files: int
    world_size: int
    committed_at: float
    write_seconds: float
    finite: bool = True  # False: metrics were NaN or infinite at this step
    ruined: bool = False  # NaN has spread through its arrays, or a rollback has abandoned it
    # Of ``bytes``, shared with other checkpoints. The database does not keep this.
    frozen_bytes: int = field(default=0, compare=False)


@dataclass(frozen=True)
class RunEnded:
    """A final outcome: no further attempt follows.

    ``at``: when the last rank ended, Unix seconds.
    """

    job_id: str
    attempt: int
    generation: int
    outcome: Outcome
    reason: Reason
    message: str
    at: float | None


@dataclass(frozen=True)
class CheckpointCheck:
    """The result of reading a checkpoint back. ``problem``: its damage; None: intact."""

    url: str
    at: float
    problem: str | None


@dataclass(frozen=True)
class GroupReport:
    """The state of a group, for the server. ``version`` grows with each change."""

    job_id: str
    attempt: int
    version: Serial
    generation: int
    phase: GroupPhase
    reason: str  # of the outcome; empty until then
    message: str
    ranks: tuple[RankReport, ...] = ()  # empty: keep the last ones; a large job sends them seldom
    step: int | None = None  # newest step finished by every rank
    best_step: int | None = None
    counted_step: int | None = None  # see ``StepProgress``
    longest_pause: float = 0.0  # longest harmless time between two steps, seconds
    # Newest metrics of the first and the last rank.
    metrics: Annotated[dict[ShortText, MetricValue], _RECORDS] = field(default_factory=dict)
    failures: Annotated[tuple[Failure, ...], ValueLimits(10_000)] = ()
    incidents: Annotated[tuple[Incident, ...], ValueLimits(200)] = ()
    events: Annotated[tuple[GroupEvent, ...], _RECORDS] = ()
    checkpoints: Annotated[tuple[CheckpointRecord, ...], _RECORDS] = ()
    pruned: Annotated[tuple[str, ...], _RECORDS] = ()  # URLs of removed checkpoints
    # Oldest first, including checkpoints of earlier attempts.
    checks: Annotated[tuple[CheckpointCheck, ...], _RECORDS] = ()
    saving: SaveProgress | None = None  # all nodes together
    # Seconds since its final save last moved bytes. None without one, or if it keeps failing.
    save_idle_s: float | None = None
    started_at: float | None = None  # first time RUNNING
    resumed_step: int | None = None  # restored step of the newest generation
    restored_from: Source = Source.NONE  # source of that state
    outcome: Outcome | None = None
    checkpoint_step: int | None = None  # of the newest usable checkpoint of this attempt
    unsaved: str | None = None  # why the final state is not in storage
    waits_for_storage: bool = False  # ``message`` says why
    is_storage_full: bool = False  # a write has failed for that, and none has worked since
    ended_at: float | None = None
    nodes: NodeReport | None = None  # None until the coordinator has found its agents
    timesheet: Timesheet | None = None  # likewise; it grows without a new ``version``
    protection: ProtectionState | None = None  # None while the coordinator does not know it
    revision: int = 0  # of its budgets and secrets
    # Of this attempt, oldest first.
    resumes: Annotated[tuple[ResumeResult, ...], ValueLimits(200)] = ()
    first_restore: FirstRestore | None = None
    all_ranks_ended: bool = False  # it has ended, and each node has confirmed that no rank is left
