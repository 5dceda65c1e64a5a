"""PURE: the state of a group, and what its coordinator observes.

The coordinator saves the Group with its agents before it acts, so that a restarted coordinator continues where the last one stopped.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any

from keepstep.protocol.report import StepTimes
from keepstep.reasons import WARNINGS, Affects, EventReason, Reason
from workers.contract.agent_messages import AgentStatus, CheckpointFound, OutputsResult, RestoreOrder
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import (
    CheckpointCheck,
    CheckpointRecord,
    Failure,
    FailureClass,
    FirstRestore,
    Grant,
    GroupEvent,
    GroupPhase,
    Incident,
    LastStep,
    NodePlace,
    Outcome,
    RankReport,
    ResumeResult,
    RunEnded,
    Vacate,
)
from workers.contract.protection import LaterStage, ProtectionState
from workers.contract.timesheet import Bucket
from workers.policy.actions import Action, RestartRank
from workers.policy.checkpoint_actions import CheckpointState, Result, Task
from workers.policy.replica_state import ReplicaState

AGENT_LOST_S = 3.0  # an agent that does not respond for this long is gone
AGENT_PAUSED_S = 15.0  # the same while Ray says that it is alive: its ranks keep training
AGENT_RETURN_S = 45.0  # if no new agent runs by then, the node is lost
ONE_CLEANING_S = 60.0  # files that vanish within this time, on any nodes, get one event
REPEAT_S = 1.0  # repeat an action this often until its effect is visible
KEPT_EVENTS = 200
KEPT_RECORDS = 200  # of checkpoints
KEPT_INCIDENTS = 50


class Stage(StrEnum):
    """What the coordinator is doing; finer than GroupPhase."""

    PLACING = "PLACING"  # waiting for agents to respond
    WARMING = "WARMING"  # launchers import the framework, agents unpack the working directory
    LOCATING = "LOCATING"  # looking for the state to start from
    STAGING = "STAGING"  # agents read and verify a checkpoint
    LAUNCHING = "LAUNCHING"
    TRAINING = "TRAINING"
    STOPPING = "STOPPING"  # after a failure or for a move: ranks are being stopped, a new generation follows
    REPLACING = "REPLACING"  # waiting for other nodes, and for the ranks on lost ones to end
    FINISHING = "FINISHING"  # all ranks exited with code 0; the final checkpoint is being written
    ENDING = "ENDING"  # on request: SIGTERM was sent, the grace period is running
    SAVING = "SAVING"  # on request, for a preemption, or after the last failure: ranks are stopped, then the newest snapshot is written
    CLOSING = "CLOSING"  # the outcome is known, remaining processes are being stopped
    ENDED = "ENDED"


# (phase during the first start, phase during a restart, message). Messages also follow "while KeepStep was".
SHOWN: dict[Stage, tuple[GroupPhase, GroupPhase, str]] = {
    Stage.PLACING: (GroupPhase.PLACING, GroupPhase.RECOVERING, "starting an agent on each node"),
    Stage.WARMING: (GroupPhase.WARMING, GroupPhase.RECOVERING, "importing the framework"),
    Stage.LOCATING: (GroupPhase.STARTING, GroupPhase.RECOVERING, "looking for the newest valid state"),
    Stage.STAGING: (GroupPhase.STARTING, GroupPhase.RECOVERING, "reading and verifying a checkpoint"),
    Stage.LAUNCHING: (GroupPhase.STARTING, GroupPhase.RECOVERING, "starting the ranks"),
    Stage.STOPPING: (GroupPhase.RECOVERING, GroupPhase.RECOVERING, "stopping the ranks"),
    Stage.REPLACING: (GroupPhase.RECOVERING, GroupPhase.RECOVERING, "replacing a node"),
    Stage.FINISHING: (GroupPhase.RUNNING, GroupPhase.RUNNING, "saving the final state; all ranks exited with code 0"),
    Stage.ENDING: (GroupPhase.ENDING, GroupPhase.ENDING, "waiting for ranks to save and exit after SIGTERM"),
    Stage.SAVING: (GroupPhase.ENDING, GroupPhase.ENDING, "saving the newest state"),
    Stage.CLOSING: (GroupPhase.ENDING, GroupPhase.ENDING, "stopping the remaining processes"),
    Stage.ENDED: (GroupPhase.ENDED, GroupPhase.ENDED, "all processes have ended"),
}


@dataclass(frozen=True)
class EndRequest:
    """A request to end the group. ``save``: write the newest state to storage first."""

    at: float
    grace_s: float
    save: bool = False
    will_resume: bool = False  # the job is being suspended

    def asked_again(self, grace_s: float, save: bool, will_resume: bool = False) -> EndRequest:
        """Merge a later request. It can only shorten the grace period or drop the save, because requests may arrive out of order."""
        return replace(self, grace_s=min(self.grace_s, grace_s), save=self.save and save, will_resume=self.will_resume and will_resume)


@dataclass(frozen=True)
class Recovery:
    """The open incident and when its phases ended (Unix seconds)."""

    incident: Incident
    decided_at: float
    stopped_at: float | None = None


@dataclass(frozen=True)
class StorageWait:
    """See ``workers.policy.storage_wait``. Times are Unix seconds."""

    since: float
    problem: str
    needs_writes: bool = False  # before the ranks restart
    retry_at: float = 0.0  # of the final checkpoint


@dataclass(frozen=True)
class RankRestart:
    """The open incident of a rank that restarts alone. Times are Unix seconds."""

    order: RestartRank
    incident: Incident
    decided_at: float
    not_before: float


@dataclass(frozen=True)
class Spare:
    """A node that does not train yet. ``warming_since``: None while it is ready."""

    place: NodePlace
    warming_since: float | None


@dataclass(frozen=True)
class CopyState:
    """See ``workers.policy.copy_holding``."""

    bytes: int = 0  # that a holder needs; 0: the group wants none
    granted: NodePlace | None = None  # as in the last grant
    holder: NodePlace | None = None  # until it is retired
    indexes: frozenset[int] = frozenset()  # of the newest holder, and of earlier ones that may not be released yet
    has_step: bool = False  # when the holder last answered
    is_usable: bool = False  # the job can promise that copy
    must_go: bool = False  # the holder is withdrawn or has failed
    is_urgent: bool = False  # its node is short of memory, or shuts down
    failed: dict[str, float] = field(default_factory=dict)  # node id -> until when it should hold no copy
    failures: int = 0  # of holders, without a long calm in between
    failed_at: float = 0.0  # of the last one

    @property
    def last_index(self) -> int:
        return max(self.indexes, default=-1)

    @property
    def wanted_bytes(self) -> int:
        """0 makes the server withdraw a holder that has ended without a fault, so that it can name the next one."""
        granted = self.granted
        is_spent = self.holder is None and granted is not None and granted.index <= self.last_index and granted.node_id not in self.failed
        return 0 if is_spent else self.bytes


@dataclass(frozen=True)
class Roster:
    """The nodes of a group besides its lineup, and the facts that decide the next lineup. See ``workers.policy.lineup``."""

    next_index: int
    spares: tuple[Spare, ...] = ()
    leaving: tuple[NodePlace, ...] = ()  # they offer their snapshots until the lineup has its state
    retired: tuple[NodePlace, ...] = ()  # their agents and reservations are being removed
    lost: frozenset[int] = frozenset()  # indexes in the lineup; a node that is cut off may come back
    draining: frozenset[int] = frozenset()  # indexes
    sick: dict[int, str] = field(default_factory=dict)  # index of a draining node -> its fault
    short_since: float | None = None  # since when the lineup has a lost or draining node
    shunned: dict[str, float] = field(default_factory=dict)  # node id -> until when the job does not want it
    elastic: bool = False  # the script allows another number of ranks
    last_trained_size: int | None = None  # nodes in the last lineup that trained; None: the current one has trained
    failed_sizes: frozenset[int] = frozenset()  # numbers of nodes with which the script failed
    vacate: Vacate | None = None
    refusal: str = ""  # why the group does not follow ``vacate``
    unwanted: int | None = None  # index of a node that seems slow or keeps failing
    copy: CopyState = field(default_factory=CopyState)

    @property
    def needs_copy(self) -> bool:
        """Whether the copy holder hands over its state."""
        return self.copy.holder in self.leaving

    @property
    def bystanders(self) -> tuple[NodePlace, ...]:
        """The copy holder, while nothing may wait for it."""
        holder = self.copy.holder
        return () if holder is None or holder in (*self.leaving, *self.retired) else (holder,)

    @property
    def vacates(self) -> bool:
        """Whether the group should save and end."""
        return self.vacate is not None and self.vacate.whole and not self.refusal

    @property
    def untried(self) -> bool:
        """Whether the lineup has changed and has not trained yet."""
        return self.last_trained_size is not None


@dataclass(frozen=True)
class Move:
    """A planned change of the lineup. ``step``: ranks pause after it; None: they get SIGTERM.

    ``save``: write a checkpoint first. A job that shrinks gives its nodes away before it knows that it can train without them."""

    at: float
    step: int | None
    save: bool = False


@dataclass(frozen=True)
class Books:
    """Where the time from ``opened_at`` to ``until`` went. See ``workers.policy.accounting``."""

    opened_at: float
    until: float
    generation: int  # the newest one with settled work
    best_step: int  # steps up to this one are repeated ones
    step: int = 0  # the newest settled step of that generation
    times: dict[int, StepTimes] = field(default_factory=dict)  # by rank, as of then
    seconds: dict[Bucket, float] = field(default_factory=dict)
    new_steps: int = 0
    closed: bool = False
    drill_s: float = 0.0  # see ``Timesheet``
    later_step: tuple[int, int] = (-1, 0)  # (generation, newest settled step) of a ``LaterStage``


@dataclass(frozen=True)
class VerificationState:
    """See ``workers.policy.verification`` and ``workers.policy.repeating``."""

    resumes: tuple[ResumeResult, ...] = ()
    obstacle: str = ""  # why the newest resume repeats no step on purpose
    differing_step: int | None = None  # the held step, after a resume has differed

    @property
    def is_pending(self) -> bool:
        """Whether the newest resume waits for its verdict."""
        return bool(self.resumes) and self.resumes[-1].verification is None


@dataclass(frozen=True)
class Group:
    """``generation``: the newest one launched; ``spec.first_generation - 1`` before the first."""

    spec: GroupSpec
    stage: Stage
    since: float
    generation: int
    roster: Roster
    books: Books
    move: Move | None = None
    incarnations: dict[int, str] = field(default_factory=dict)  # by node: the agent process that launched this generation
    training: bool = False  # this generation has made progress
    reports_steps: bool = False  # in any generation of the job, so later ones are expected to
    best_step: int | None = None
    counted_step: int | None = None  # the optimizer's highest, if the script reports no steps; 0: a restart does not continue the count
    longest_pause: float = 0.0  # longest time between two steps that did not end in a hang, over all attempts, seconds
    failures: tuple[Failure, ...] = ()
    incidents: tuple[Incident, ...] = ()
    recovery: Recovery | None = None
    first_restore: FirstRestore | None = None
    nonfinite: tuple[str, ...] = ()  # metrics of this generation that an event reported as NaN or infinite
    nan_generation: int = -1  # the newest one that trains on after a warning about its weights
    last_rise: tuple[int, int] = (-1, 0)  # (generation, step) up to which a rise of the loss was reported
    stacks_asked_at: float | None = None  # when the stacks of silent ranks were requested
    doubts: tuple[str, ...] = ()  # reasons of this attempt's warnings about every resume
    pauses: tuple[str, ...] = ()  # places whose long pauses were reported
    not_before: float | None = None  # earliest next start, after an error or repeated failures
    restore: RestoreOrder | None = None
    excluded: tuple[CheckpointFound, ...] = ()  # damaged checkpoints that this attempt ignores
    away_since: float | None = None  # since when a listed checkpoint cannot be read
    storage_wait: StorageWait | None = None
    unfetched: tuple[int, ...] = ()  # steps that could not be completed from the nodes' memory in this recovery
    checkpoints: tuple[CheckpointRecord, ...] = ()  # committed by this attempt, oldest first
    bypassed: CheckpointFound | None = None  # the newest checkpoint, if this attempt has begun with its base instead
    pruned: tuple[str, ...] = ()  # urls that retention removed
    kept_step: int | None = None  # of the state from before a resume that differed; retention keeps its checkpoint
    checks: tuple[CheckpointCheck, ...] = ()  # results of reading checkpoints back, oldest first
    checkpointing: CheckpointState = field(default_factory=CheckpointState)
    ranks: tuple[RankReport, ...] = ()  # newest reports of training ranks, also while agents do not respond
    serving: tuple[RankReport, ...] = ()  # the same for serving ranks
    rank_restarts: tuple[RankRestart, ...] = ()
    ranks_restarted: int = 0  # alone, in this attempt
    end: EndRequest | None = None
    events: tuple[GroupEvent, ...] = ()
    next_seq: int = 1
    started_at: float | None = None
    outcome: Outcome | None = None
    reason: str = ""
    message: str = ""
    unsaved: str | None = None  # why the final state is not in storage
    ended_at: float | None = None
    fence: int = 0  # highest fencing token of any server; lower ones are refused
    is_outdated: bool = False  # a newer state was lost, so the attempt ends
    preparing: str = ""  # what a node of the lineup does before it can get ready
    replicas: ReplicaState = field(default_factory=ReplicaState)
    protection: ProtectionState = field(default_factory=ProtectionState)
    verification: VerificationState = field(default_factory=VerificationState)

    def go(self, stage: Stage, now: float) -> Group:
        return replace(self, stage=stage, since=now, away_since=None)

    def waiting_for_storage(self, now: float, problem: str, **changes: Any) -> Group:
        """Begin or continue a wait. It keeps its first problem, so that the job's message does not change with each try."""
        return replace(self, storage_wait=replace(self.storage_wait or StorageWait(now, problem), **changes))

    @property
    def may_wait_to_save(self) -> bool:
        """Whether the final checkpoint is tried until storage accepts it. A job that should make room trains on instead."""
        if self.end is not None:
            return self.end.will_resume
        if self.stage is Stage.FINISHING or self.outcome is not None:
            return True
        return not self.roster.vacates if self.depends_on_holder else self.roster.vacate is None

    @property
    def depends_on_holder(self) -> bool:
        """Whether only the copy holder has the job's state: its one node is lost, or the replacement has not fetched the copy yet."""
        roster = self.roster
        is_replaced = roster.last_trained_size == 1 and len(roster.leaving) == 1  # another leaving node would have the state too
        return roster.needs_copy and len(self.spec.nodes) == 1 and (bool(roster.lost) or is_replaced)

    def with_roster(self, **changes: Any) -> Group:
        return replace(self, roster=replace(self.roster, **changes))

    def with_copy(self, **changes: Any) -> Group:
        is_same = all(getattr(self.roster.copy, name) == value for name, value in changes.items())
        return self if is_same else self.with_roster(copy=replace(self.roster.copy, **changes))

    def with_replicas(self, **changes: Any) -> Group:
        return replace(self, replicas=replace(self.replicas, **changes))

    def with_protection(self, **changes: Any) -> Group:
        return replace(self, protection=replace(self.protection, **changes))

    def with_verification(self, **changes: Any) -> Group:
        return replace(self, verification=replace(self.verification, **changes))

    @property
    def step_to_keep(self) -> int | None:
        """The step from before a resume that differed, until it has a checkpoint."""
        step = self.verification.differing_step
        return None if step is None or any(c.step == step and c.url not in self.damaged for c in self.checkpoints) else step

    @property
    def later_stage(self) -> LaterStage | None:
        """The job's later stage without snapshots, if this generation has reached it."""
        later = self.protection.later_stage
        return later if later and later.starts.generation == self.generation else None

    @property
    def members(self) -> tuple[NodePlace, ...]:
        """All nodes that need an agent."""
        return (*self.spec.nodes, *(spare.place for spare in self.roster.spares), *self.roster.leaving, *self.roster.bystanders)

    def place(self, index: int) -> NodePlace:
        position = self.spec.positions.get(index)
        return next(place for place in self.members if place.index == index) if position is None else self.spec.nodes[position]

    def report_of(self, rank: int | None) -> RankReport | None:
        return next((r for r in (*self.ranks, *self.serving) if r.rank == rank), None)

    def say(self, now: float, reason: Reason | EventReason, message: str, rank: int | None = None, generation: int | None = None) -> Group:
        generation = self.generation if generation is None else generation
        event = GroupEvent(self.next_seq, now, str(reason), message, generation if generation >= 0 else None, rank)
        new = (event.reason,) if WARNINGS.get(reason) is Affects.EVERY_RESUME and reason not in self.doubts else ()
        return replace(self, events=(*self.events, event)[-KEPT_EVENTS:], next_seq=self.next_seq + 1, doubts=self.doubts + new)

    def close(self, now: float, outcome: Outcome, reason: Reason, message: str) -> Group:
        """Set the outcome. Remaining processes must still be stopped."""
        return replace(self.go(Stage.CLOSING, now), outcome=outcome, reason=reason, message=message, storage_wait=None)

    def checked(self, now: float, url: str, problem: str | None) -> Group:
        """Record the result of reading a checkpoint back; ``problem``: its damage."""
        return replace(self, checks=(*self.checks, CheckpointCheck(url, now, problem))[-KEPT_RECORDS:])

    @property
    def damaged(self) -> frozenset[str]:
        """URLs of checkpoints that were damaged when last read."""
        newest = {c.url: c.problem for c in self.checks}
        return frozenset(url for url, problem in newest.items() if problem is not None)

    @property
    def checkpoint_step(self) -> int | None:
        """Step of the newest usable checkpoint that this attempt committed or bypassed."""
        bad = self.damaged | self.barred
        stored: list[CheckpointRecord | CheckpointFound | None] = [*self.checkpoints, self.bypassed]
        return max((c.step for c in stored if c and c.url not in bad and not self.has_abandoned(c)), default=None)

    @property
    def is_rolling_back(self) -> bool:
        """Whether the nodes' memory may still hold states that a rollback has abandoned."""
        return any(not rollback.is_done for rollback in self.protection.rollbacks[-1:])

    def has_abandoned(self, checkpoint: CheckpointRecord | CheckpointFound) -> bool:
        is_marked = isinstance(checkpoint, CheckpointFound) and checkpoint.abandoned
        return is_marked or self.protection.abandons(checkpoint.step, checkpoint.attempt, checkpoint.generation)

    @property
    def barred(self) -> frozenset[str]:
        """URLs of ``excluded``."""
        return frozenset(c.url for c in self.excluded)

    @property
    def reached_step(self) -> int | None:
        """The best step that the script has reported, or else its optimizer's count."""
        return self.best_step if self.reports_steps else self.counted_step or None

    @property
    def expects_steps(self) -> bool:
        """Whether the ranks should report steps now. A job may have stages with and without snapshots."""
        return self.reports_steps and not any(r.has_stepped_down and r.generation == self.generation for r in self.ranks)

    @property
    def may_hold_state(self) -> bool:
        """Whether the nodes' memory may hold snapshots that are worth a final checkpoint. During a rollback, they are not."""
        return self.reports_steps and self.generation >= self.spec.first_generation and not self.is_rolling_back

    @property
    def backing_off(self) -> bool:
        """Whether all ranks have ended and the next start is delayed."""
        stopped_at = self.recovery.stopped_at if self.recovery is not None else None
        return self.stage == Stage.STOPPING and stopped_at is not None and stopped_at < (self.not_before or 0.0)

    @property
    def first(self) -> bool:
        """Whether no generation of this attempt has trained yet."""
        return self.started_at is None

    @property
    def storage_is_untried(self) -> bool:
        """Whether the job has chosen its storage, and has never run with it. Only then is a refusal the job's own error."""
        return self.spec.names_storage and self.first and self.spec.first_generation == 0

    @property
    def fetching(self) -> bool:
        """Whether ranks start while their nodes still verify or fetch the state."""
        return self.restore is not None and self.restore.pending and self.stage in (Stage.LAUNCHING, Stage.TRAINING)

    @property
    def stepping(self) -> bool:
        """Whether every rank of this generation has reported a step, new or repeated."""
        stepped = [r for r in self.ranks if r.generation == self.generation and r.step and not r.counted]
        return len(stepped) == self.spec.world_size

    @property
    def shown(self) -> tuple[GroupPhase, str]:
        """(phase, message) for users."""
        first = self.first and self.recovery is None
        if self.stage is Stage.FINISHING and self.roster.lost:
            return GroupPhase.RECOVERING, "saving the final state after the loss of a node; all ranks exited with code 0"
        if self.storage_wait is not None:
            phase = GroupPhase.RUNNING if self.stage is Stage.TRAINING else SHOWN[self.stage][1]
            return phase, f"waiting for storage: {self.storage_wait.problem}. The job keeps its state, and continues when the storage works"
        if self.backing_off:
            return GroupPhase.RECOVERING, self._delay_text()
        if self.stage == Stage.REPLACING and not self.roster.spares:
            return GroupPhase.RECOVERING, f"waiting for a free node, at most timeouts.replace_s = {self.spec.timeouts.replace_s:g} s"
        if self.stage == Stage.TRAINING:
            if self.training and self.spec.outputs and self.ranks and all(r.exit_code == 0 for r in self.ranks):
                return GroupPhase.RUNNING, "storing the outputs; all ranks exited with code 0"
            if self.training:
                return GroupPhase.RUNNING, self._training_text()
            phase = GroupPhase.STARTING if first else GroupPhase.RECOVERING
            if self.fetching:
                return phase, "verifying the state, and copying missing parts from other nodes' memory"
            if self.stepping and self.restore is not None and self.best_step is not None:
                return phase, f"repeating steps {self.restore.step + 1} to {self.best_step}"
            if self.counted_step and any(r.loaded_step and r.generation == self.generation for r in self.ranks):
                return phase, f"repeating the steps from the script's own checkpoint to step {self.counted_step}"
            return phase, "waiting for the first new step"
        if self.stage == Stage.WARMING and self.preparing:
            return (GroupPhase.PREPARING if first else GroupPhase.RECOVERING), self.preparing
        at_first, later, message = SHOWN[self.stage]
        return (at_first if first else later), message

    def _delay_text(self) -> str:
        if self.not_before is None or not self.failures or self.failures[-1].kind != FailureClass.USER:
            return "the same failure occurred again without a new step, so the next start is delayed"
        pause_s = self.not_before - self.failures[-1].at
        return f"the script had an error. The job waits {pause_s:.0f} s before it tries again, in case a short outage was the cause"

    def _training_text(self) -> str:
        size, full = len(self.spec.nodes), self.spec.resources.nodes
        text = f"generation {self.generation} is training" + (f" on {size} of {full} nodes" if size < full else "")
        if self.roster.vacate is not None and not self.roster.refusal:
            return f"{text}; it is giving up nodes, because {self.roster.vacate.why}"
        draining = ", ".join(place.label for place in self.spec.nodes if place.index in self.roster.draining)
        return f"{text}; it leaves {draining} when a replacement is ready" if draining else text


Stamp = tuple[int, int]  # (term, sequence) of a saved state; the highest is the newest


@dataclass(frozen=True)
class SavedGroup:
    """A Group saved with an agent for the next coordinator, without the reports of its ranks."""

    term: int
    sequence: int
    group: Group
    at: float = 0.0  # Unix time on the clock of the coordinator that saved it

    @property
    def stamp(self) -> Stamp:
        return self.term, self.sequence


@dataclass(frozen=True)
class Found:
    """What a new coordinator learns from an agent. ``term``: the highest that it has followed; ``stamp``: the newest that it has seen."""

    status: AgentStatus
    term: int
    state: SavedGroup | None
    stamp: Stamp


def new_group(spec: GroupSpec, now: float) -> Group:
    """Return the initial state of a group."""
    protection = spec.prior_protection or ProtectionState()
    counted_best = max(spec.prior_counted_step or 0, protection.starts.highest_lost_step)
    return Group(
        spec,
        Stage.PLACING,
        now,
        spec.first_generation - 1,
        Roster(next_index=len(spec.nodes)),
        Books(now, now, spec.first_generation - 1, spec.prior_best_step or counted_best),
        protection=protection,
        failures=spec.prior_failures,
        best_step=spec.prior_best_step,
        counted_step=spec.prior_counted_step,
        reports_steps=spec.prior_best_step is not None,
        longest_pause=spec.prior_longest_pause,
    )


@dataclass(frozen=True)
class AgentSeen:
    """What the coordinator knows about one agent. Ray reports ``died`` (its process ended), ``node_lost``, and ``alive`` for an agent that
    does not respond. ``missing_since``: when it stopped responding; ``heard_at``: when the status arrived."""

    index: int
    status: AgentStatus | None
    missing_since: float | None = None
    died: bool = False
    node_lost: bool = False
    alive: bool = False
    heard_at: float | None = None
    ranks_ended_by: float | None = None  # if ``node_lost``: when its ranks have certainly ended
    killed_for_memory: bool = False  # by Ray's memory monitor


@dataclass(frozen=True)
class Note:
    """An event from a node. ``again``: it may have been recorded before."""

    reason: EventReason
    text: str
    rank: int | None = None
    again: bool = False
    generation: int | None = None  # if it is about another one than the current


@dataclass(frozen=True)
class Shutdown:
    """A node has got SIGTERM, and stops by ``deadline``. ``since``: when the coordinator heard of it. Both are on its clock."""

    since: float
    deadline: float
    is_head: bool = False


@dataclass(frozen=True)
class Observation:
    """All that a decision is based on. ``catalog``: checkpoints in storage, newest first; None: not read in this recovery yet."""

    agents: tuple[AgentSeen, ...]  # of the lineup, in its order
    catalog: tuple[CheckpointFound, ...] | None = None
    catalog_problem: str | None = None
    end: EndRequest | None = None
    past_generation: int = -1  # newest generation of this attempt found in storage
    after_rollbacks: tuple[int, int] = (0, 0)  # the first (attempt, generation) that no mark in storage abandons
    refused: str | None = None  # why this attempt may not use the job's folder
    run_ended: RunEnded | None = None  # the outcome, if an earlier attempt stored one
    tasks: frozenset[Task] = frozenset()  # running checkpoint tasks
    storage_hangs: bool = False  # an abandoned call to storage has not returned
    fence: int = 0  # fencing token of the newest server
    others: tuple[AgentSeen, ...] = ()  # agents of spares, leaving nodes and the copy holder
    grant: Grant | None = None  # the newest one
    released: frozenset[int] = frozenset()  # retired nodes of which nothing is left
    outputs: OutputsResult | None = None
    last_step: LastStep | None = None  # before this generation, if ``incidents.needs_last_step``
    shutdowns: dict[str, Shutdown] = field(default_factory=dict)  # by node id
    # since the last decision
    results: tuple[Result, ...] = ()  # of checkpoint tasks
    notes: tuple[Note, ...] = ()
    lapse_s: float = 0.0  # time in which this process did not run; deadlines move by it


@dataclass(frozen=True)
class Decision:
    """``reason``: a stable token; ``look_again_at``: when to decide again even if nothing changes."""

    group: Group
    actions: tuple[Action, ...]
    reason: str
    look_again_at: float | None = None


Turn = Decision | Group  # a decision, or the next state, which is handled at once


def gone_agents(seen: Observation, now: float) -> list[AgentSeen]:
    """Return agents whose process or node ended, or that have not responded for too long."""
    return [a for a in seen.agents if a.died or a.node_lost or _silent(a, now)]


def holders(group: Group, seen: Observation) -> tuple[AgentSeen, ...]:
    """Return the agents whose memory can be used: those of the lineup and of leaving nodes."""
    leaving = {place.index for place in group.roster.leaving}
    return (*seen.agents, *(a for a in seen.others if a.index in leaving))


def writers(group: Group, seen: Observation) -> tuple[AgentSeen, ...]:
    """Return the agents that can write a final checkpoint: those of the lineup, or else the copy holder."""
    return seen.agents or tuple(a for a in holders(group, seen) if a.index in group.roster.copy.indexes)


def _silent(agent: AgentSeen, now: float) -> bool:
    return agent.missing_since is not None and now - agent.missing_since >= (AGENT_PAUSED_S if agent.alive else AGENT_LOST_S)


def all_stopped(seen: Observation) -> bool:
    """Return whether no rank runs on any node."""
    return all(a.status and a.status.stopped for a in seen.agents)


def copying(seen: Observation) -> bool:
    """Return whether a node that responds is copying the script's files or logs."""
    return any(a.status and a.status.copying and a.missing_since is None and not a.node_lost for a in seen.agents)


def storage_problem(group: Group, seen: Observation, *, needs_writes: bool) -> str | None:
    """Return what the probe of a responding node has found."""
    for status in (a.status for a in seen.agents if a.status and a.missing_since is None):
        problem = status.storage.read_problem or (status.storage.write_problem if needs_writes else None)
        if problem is not None:
            return f"node {group.place(status.index).label} cannot use {group.spec.storage_url}: {problem}"
    return None


def ranks_of(group: Group, seen: Observation, serving: bool = False) -> tuple[RankReport, ...]:
    """Return the reports of the current generation's training ranks, or of its ``serving`` ones, sorted by rank."""
    found = [r for a in seen.agents if a.status for r in a.status.ranks if r.generation == group.generation and r.serves == serving]
    if group.reports_steps:  # updates before keepstep.start() are not steps
        found = [r.uncounted() for r in found]
    return tuple(sorted(found, key=lambda r: r.rank))
