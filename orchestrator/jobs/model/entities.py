"""Jobs, attempts and groups, as the control plane knows them.

PURE values. The store maps jobs and attempts to rows.

Invariant: silence does not prove that a group is dead. Proof is Ray's answer that the group does
not exist, or that its cluster has ended, once it has lasted longer than ranks can survive on their
own.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated

from pydantic import Field

from keepstep.protocol.reasons import CONTROL, Reason
from orchestrator.accounts.model import DEFAULT_PROJECT
from orchestrator.costs.model import AttemptMeter, CostLimit, WaitTimes
from orchestrator.jobs.model.pace import JobPace
from orchestrator.jobs.model.states import AttemptState, JobState, Stop, StopCause
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.nodes.model.node import Node
from orchestrator.scheduling.model import SchedulerConfig, SchedulingStatus
from workers.contract.health import NodeFault
from workers.contract.messages import (
    CheckpointRecord,
    Failure,
    GroupReport,
    Incident,
    NodePlace,
    Origin,
    Outcome,
    RankReport,
    SaveProgress,
)
from workers.contract.protection import ProtectionState
from workers.policy.lost_nodes import RANKS_END_S


class AbsenceKind(StrEnum):
    """What Ray no longer has."""

    GROUP = "group"  # all its nodes are present
    NODE = "node"  # the node may only be disconnected, with its ranks still training
    RAY = "ray"  # Ray was restarted or is gone; ranks may outlive the old Ray cluster
    # Ray was restarted on the only machine; the ranks ended with the old one.
    LOCAL_RAY = "local_ray"


# Seconds after which no rank can still be alive.
OVER_AFTER_S = {
    AbsenceKind.GROUP: 3.0,
    AbsenceKind.LOCAL_RAY: 3.0,
    AbsenceKind.NODE: RANKS_END_S,
    # A coordinator may keep leading until its raylet ends, 60 s after Ray's control service has
    # gone.
    AbsenceKind.RAY: 75.0,
}


@dataclass(frozen=True)
class GroupAbsence:
    """What is missing of a group, and for how long.

    ``for_s``: how long this server has observed the absence without interruption.
    """

    missing: AbsenceKind
    for_s: float = 0.0

    @property
    def over_in_s(self) -> float:
        """Seconds until all ranks of the group have certainly ended; 0 if they have."""
        return max(0.0, OVER_AFTER_S[self.missing] - self.for_s)

    @property
    def out_of_reach(self) -> bool:
        """Whether ranks may still run on machines that KeepStep cannot reach."""
        return self.missing in (AbsenceKind.NODE, AbsenceKind.RAY)


IdleGpus = dict[str, list[int]]  # node id -> numbers of the GPUs that a job leaves idle there


@dataclass(frozen=True)
class AwaitedJob:
    """A job that another one awaits."""

    name: str
    state: JobState


@dataclass(frozen=True)
class CodeCommit:
    """The git commit of a job's code. A client reports it, so its texts have limits."""

    commit: Annotated[str, Field(pattern=r"^([0-9a-f]{40}|[0-9a-f]{64})$")]
    branch: Annotated[str, Field(pattern=r"^[^\p{Cc}\p{Cf}\s]+$", max_length=1000)] | None
    changed: bool


@dataclass(frozen=True)
class JobPause:
    """Since when a job has stood at ``step``; None: it does not pause.

    ``reported_at``: of its last long pause. See ``pauses``.
    """

    since: float | None = None
    step: int | None = None
    reported_at: float | None = None


@dataclass(frozen=True)
class SaveLag:
    """The training from the newest checkpoint to ``counted_step``. Seconds are training time."""

    saved_step: int = 0
    counted_step: int | None = None
    steps: int = 0
    seconds: float = 0.0
    written: int = 0  # most bytes of any write
    idle_s: float = 0.0  # since ``written`` grew
    write_s: float = 0.0  # of the slowest checkpoint so far
    cause: str = ""  # the job's last error
    overdue_since: float | None = None
    is_storage_full: bool = False  # then saving is overdue at once


@dataclass(frozen=True, slots=True)
class Job:
    """A job with its spec, its user's requests and its status.

    ``version`` detects conflicting writes, except to ``cost_limit``, which guards itself. A new
    field needs a default, but no migration: the store keeps it in the column ``status``.

    Times are Unix seconds. ``attempt`` is the number of the newest attempt, 0 before the first.
    """

    id: str
    name: str
    spec: JobSpec
    state: JobState
    reason: str
    message: str
    created_at: float
    version: int = 1
    stop: Stop | None = None  # None: it should run
    # The operator whose suspension only operators may end; it outlasts a cancel.
    suspended_by: str | None = None
    # Start of the current suspension, or of the wait after a preemption.
    suspended_at: float | None = None
    suspended_s: float = 0.0  # total length of earlier suspensions since it first ran
    resumed_at: float | None = None  # when it was last put back into the queue
    parent: str | None = None  # id of the job that it retries, which may be deleted by now
    origin: Origin | None = None  # the checkpoint that it started from
    # For a retry that resumes: the job that began the training. Its id gives the ranks' seeds.
    first_job_id: str | None = None
    deleting_at: float | None = None  # when the removal of its folder began
    attempt: int = 0
    generation: int = -1  # newest generation started, over all attempts
    step: int | None = None
    best_step: int | None = None
    longest_pause: float = 0.0  # longest time between two steps that was not a hang, seconds
    checkpoint_step: int | None = None  # of the newest committed checkpoint
    metrics: dict[str, float] = field(default_factory=dict)
    failures: tuple[Failure, ...] = ()  # charged to the restart budgets, newest last
    restarts: int = 0  # of its ranks, over all attempts
    stalled: int = 0  # attempts lost in a row without a new best step
    # Oldest first; the next attempt that trains closes them.
    open_incidents: tuple[Incident, ...] = ()
    unreachable_since: float | None = None
    pause: JobPause = JobPause()
    save_lag: SaveLag = SaveLag()
    # First time RUNNING, or when its ranks began if they ended before.
    started_at: float | None = None
    ended_at: float | None = None
    saving: SaveProgress | None = None  # the checkpoint that is being written
    pace: JobPace = field(default_factory=JobPace)
    # When the reconciler must decide again even if nothing changes.
    look_again_at: float | None = None
    waits: WaitTimes = field(default_factory=WaitTimes)  # since its submit, without the current one
    project: str = DEFAULT_PROJECT
    user: str = "admin"  # who submitted it
    chosen: tuple[str, ...] = ()  # dotted names of the spec's fields that the server chose
    scheduling: SchedulingStatus = field(default_factory=SchedulingStatus)
    awaits: tuple[str, ...] = ()  # ids of the jobs in ``after`` that have not ended
    cost_limit: CostLimit | None = None
    message_source: str = CONTROL  # as for an event
    protection: ProtectionState = field(default_factory=ProtectionState)
    git: CodeCommit | None = None
    project_secrets: tuple[str, ...] = ()  # names only: each attempt gets the newest values

    def pass_on_seed(self, spec: JobSpec, origin: Origin | None) -> str | None:
        """Return ``first_job_id`` for a retry of this job. One that starts over gets new seeds."""
        resumes = origin is not None or spec.restart.resume is not None
        return (self.first_job_id or self.id) if resumes else None

    @property
    def stop_cause(self) -> StopCause | None:
        return self.stop.cause if self.stop else None

    def with_stop(self, stop: Stop) -> Job:
        """Return the job with this stop, unless it stops for a weightier cause already."""
        return replace(self, stop=stop) if stop.outranks(self.stop) else self

    @property
    def preemptible(self) -> bool:
        """Whether others may preempt it. With "auto", it must first show that it can resume."""
        if self.spec.preemptible == "auto":
            return self.scheduling.can_resume is True and self.spec.restart.enabled
        return self.spec.preemptible

    def cannot_save(self, now: float) -> bool:
        """Return whether it waits for its storage, or has recently failed to make room."""
        has_refused = (self.scheduling.stays_until or 0.0) > now
        return has_refused or self.reason == Reason.STORAGE_UNAVAILABLE

    @property
    def stored_step(self) -> int | None:
        """Step of the checkpoint from which the next attempt would continue; None: it has none."""
        if self.checkpoint_step is None and self.origin is not None:
            return self.origin.step
        return self.checkpoint_step


def is_training(job: Job) -> bool:
    """Return whether a job is running and reachable, and need not stop."""
    return job.state is JobState.RUNNING and job.stop is None and job.unreachable_since is None


@dataclass(frozen=True)
class ReportIntake:
    """What the server remembers of an attempt's reports to validate and complete the next ones."""

    released: tuple[NodePlace, ...] = ()  # its former nodes, which its incidents may still name
    event_size: int = 0  # characters that its events take
    problems: tuple[str, ...] = ()  # each has had its event
    # Recovered, but the verification of their resume has not ended.
    awaiting_verdict: tuple[Incident, ...] = ()
    # Failed generations whose incidents only continue the outage of an earlier attempt.
    continued: tuple[int, ...] = ()
    all_ranks_ended: bool = False  # see ``GroupReport``


@dataclass(frozen=True, slots=True)
class Attempt:
    """One placement of a job. ``ranks`` is the newest report of each rank."""

    job_id: str
    number: int
    state: AttemptState
    nodes: tuple[NodePlace, ...]  # all that it holds now, including spares
    cpus_per_node: float
    gpus_per_node: int
    memory_gb: float
    created_at: float
    first_generation: int = 0
    generation: int = -1
    report_version: int = 0  # newest coordinator report that was saved
    events_seen: int = 0  # number of the newest saved event
    checkpoints_seen: float | None = None  # commit time of the newest saved checkpoint
    checks_seen: float | None = None  # time of the newest saved checkpoint check
    prior_best_step: int | None = None  # the job's best step when this attempt was made
    ranks: tuple[RankReport, ...] = ()
    outcome: Outcome | None = None
    reason: str = ""
    message: str = ""
    started_at: float | None = None
    ended_at: float | None = None
    nodes_added: int = 0  # after its start, as replacements, spares and reserves
    reserves: tuple[NodePlace, ...] = ()  # free nodes with its agent; it does not hold them
    meter: AttemptMeter | None = None
    intake: ReportIntake = ReportIntake()

    @property
    def have_all_ranks_succeeded(self) -> bool:
        """Whether every training rank has exited with code 0.

        The last checkpoint and the outcome follow.
        """
        return {rank.exit_code for rank in self.ranks if not rank.serves} == {0}


@dataclass(frozen=True)
class TrackedCheckpoint(CheckpointRecord):
    """A committed checkpoint, with the result of its last verification."""

    verified_at: float | None = None
    problem: str | None = None  # why it is damaged; None: intact
    pinned_at: float | None = None  # retention keeps pinned checkpoints


@dataclass(frozen=True)
class JobEvent:
    """One line of a job's history.

    ``source`` and ``source_seq``, such as ("attempt-2", n), identify it, so that none is stored
    twice.
    """

    job_id: str
    at: float
    reason: str
    message: str
    source: str = CONTROL
    source_seq: int | None = None
    attempt: int | None = None
    generation: int | None = None
    rank: int | None = None
    id: int | None = None  # assigned by the store, increasing


def attempt_source(number: int) -> str:
    """Return the source of a text that an attempt reported, wholly or in part."""
    return f"attempt-{number}"


class GroupPresence(StrEnum):
    """Whether a group exists in Ray and answers."""

    ABSENT = "ABSENT"  # Ray answered that it has neither the coordinator nor the placement group
    PRESENT = "PRESENT"  # its coordinator answered with a report
    SILENT = "SILENT"  # the group exists, but its coordinator did not answer in time
    UNKNOWN = "UNKNOWN"  # Ray itself did not answer, which says nothing about the group


@dataclass(frozen=True)
class GroupView:
    """One observation of a group.

    ``report``: set if PRESENT; ``problem``: why Ray does not answer, or the report is refused.

    ``absence``: set if ABSENT, or if UNKNOWN and the group's cluster has certainly ended.
    ``in_state_s``: how long this server has observed the attempt in its current state, not counting
    times when Ray did not answer. Progress of the final save sets it back.
    """

    presence: GroupPresence
    report: GroupReport | None = None
    problem: str | None = None
    absence: GroupAbsence | None = None
    in_state_s: float = 0.0
    invalid: str | None = None  # why its report, or a part of it, was left out


@dataclass(frozen=True)
class ClusterView:
    """Everything that a plan is based on."""

    jobs: tuple[Job, ...]  # those that are not final, or whose attempt has not ENDED
    attempts: dict[str, Attempt]  # newest attempt by job id
    groups: dict[tuple[str, int], GroupView]  # by (job id, attempt number)
    nodes: tuple[Node, ...] | None  # None: Ray did not answer
    # Groups whose removal had finished before this observation.
    removed_groups: frozenset[tuple[str, int]] = frozenset()
    # Why the last removal of a group failed.
    removal_problems: dict[tuple[str, int], str] = field(default_factory=dict)
    # Waiting job -> why its secrets cannot be decrypted, with the remedy.
    secret_problems: dict[str, str] = field(default_factory=dict)
    # Project -> why its jobs cannot run as their Unix user, with the remedy.
    blocked_projects: dict[str, str] = field(default_factory=dict)
    # Groups that exist although their attempt has ENDED or is unknown.
    orphaned_groups: frozenset[tuple[str, int]] = frozenset()
    # Ids of nodes whose health check new jobs wait for.
    nodes_in_check: frozenset[str] = frozenset()
    # Ids of nodes that do not share the server's storage.
    nodes_without_storage: frozenset[str] = frozenset()
    # Id of a node that KeepStep drains -> its fault.
    fault_by_node: dict[str, NodeFault] = field(default_factory=dict)
    # Id of a node that jobs must leave for a repair -> the name of the node that needs it.
    repair_by_node: dict[str, str] = field(default_factory=dict)
    # Nodes that take no jobs or are away, but only until a repair has ended.
    returning_nodes: tuple[Node, ...] = ()
    idle_gpus: dict[str, IdleGpus] = field(default_factory=dict)  # by job id
    scheduler_config: SchedulerConfig = field(default_factory=SchedulerConfig)
    awaited_jobs: dict[str, AwaitedJob] = field(default_factory=dict)  # that ``jobs`` await


@dataclass(frozen=True)
class JobMetrics:
    """Figures over all jobs. Times are Unix seconds."""

    jobs: dict[JobState, int]
    unreachable: int
    checkpoints: int
    waiting_since: float | None  # of the job that has waited longest
    # By training job: its newest intact checkpoint, or its attempt's start if that is later.
    checkpointed_at: dict[str, float]
