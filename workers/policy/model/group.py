"""PURE: the state of a group, and the decision that leads to its next state.

The coordinator saves the Group before it acts, so that a restarted coordinator continues where the
last one stopped.
"""

from dataclasses import dataclass, field, replace
from typing import Any

from keepstep.protocol.reasons import WARNINGS, EventReason, Reason, WarningScope
from workers.contract.agent_messages import CatalogEntry, RestoreOrder
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import (
    CheckpointCheck,
    CheckpointRecord,
    FirstRestore,
    GroupEvent,
    NodePlace,
    Outcome,
    RankReport,
    ResumeResult,
)
from workers.contract.protection import ProtectionState
from workers.policy.model.actions import CheckpointState, CoordinatorAction
from workers.policy.model.causes import OUTAGE_CAUSES, FailureCause
from workers.policy.model.group_state import (
    CheckpointInventory,
    EndRequest,
    EventLog,
    FailureHistory,
    Generation,
    GroupMembership,
    RecoveryProgress,
    ReplicaDifference,
    StepProgress,
    TimeAccount,
)
from workers.policy.model.states import (
    Ended,
    Ending,
    Gathering,
    Pausing,
    Saving,
    State,
    Stopping,
    StorageWait,
    Terminating,
    Training,
)

REPEAT_S = 1.0  # repeat an action this often until its effect is visible
KEPT_RECORDS = 200  # of checkpoints
KEPT_INCIDENTS = 50


@dataclass(frozen=True)
class Group:
    """All that the coordinator of an attempt remembers between two decisions."""

    spec: GroupSpec
    state: State
    generation: Generation  # the newest one launched
    membership: GroupMembership
    time_account: TimeAccount
    progress: StepProgress = field(default_factory=StepProgress)
    history: FailureHistory = field(default_factory=FailureHistory)
    inventory: CheckpointInventory = field(default_factory=CheckpointInventory)
    event_log: EventLog = field(default_factory=EventLog)
    # By node: the agent process that launched this generation.
    incarnations: dict[int, str] = field(default_factory=dict)
    recovery: RecoveryProgress | None = None  # from a failure until a later generation trains
    first_restore: FirstRestore | None = None
    restore: RestoreOrder | None = None  # the state that the newest start has chosen
    # Steps that could not be completed from the nodes' memory in this recovery.
    unfetchable_steps: tuple[int, ...] = ()
    checkpointing: CheckpointState = field(default_factory=CheckpointState)
    # Newest reports of training ranks, also while agents do not respond.
    ranks: tuple[RankReport, ...] = ()
    serving_ranks: tuple[RankReport, ...] = ()  # the same for serving ranks
    end_request: EndRequest | None = None
    started_at: float | None = None  # when this attempt first trained
    fence: int = 0  # highest fencing token of any server; lower ones are refused
    preparing: str = ""  # what an active node does before it can get ready
    replica_difference: ReplicaDifference | None = None  # until a later generation has restored
    protection: ProtectionState = field(default_factory=ProtectionState)
    resumes: tuple[ResumeResult, ...] = ()  # oldest first

    def enter(self, state: State) -> Group:
        """Return the group in another state. Only ``workers.policy.machine`` may call this."""
        return replace(self, state=state)

    def with_state(self, **changes: Any) -> Group:
        """Change fields of the current state."""
        return replace(self, state=replace(self.state, **changes))

    def with_storage_wait(self, now: float, problem: str, **changes: Any) -> Group:
        """Begin or continue a wait for storage. ``changes`` are fields of ``StorageWait``.

        The wait keeps its first problem, so that the job's message does not change with each try.
        """
        wait = self.state.storage_wait or StorageWait(now, problem)
        return self.with_state(storage_wait=replace(wait, **changes))

    @property
    def ending(self) -> Ending | None:
        """How the attempt ends; None while it may go on."""
        return self.state.ending if isinstance(self.state, Stopping | Saving | Ended) else None

    @property
    def is_training(self) -> bool:
        """Whether ranks run, and were not told to end for good."""
        is_moving = isinstance(self.state, Pausing | Terminating) and self.end_request is None
        return is_moving or isinstance(self.state, Training)

    @property
    def is_finishing(self) -> bool:
        """Whether all ranks have succeeded, and their final state is not checked and stored yet."""
        ending = self.ending
        return ending is not None and ending.outcome is Outcome.SUCCEEDED and ending.save

    @property
    def may_wait_to_save(self) -> bool:
        """Whether the group should retry its final checkpoint until storage accepts it.

        A canceled job does not wait. Neither does one that can train on instead.
        """
        if self.end_request is not None:
            return self.end_request.will_resume
        return self.ending is not None

    @property
    def broken_nodes(self) -> list[NodePlace]:
        """The active nodes that still respond, but on which no rank may start.

        Their fault is fatal, or it explains a GPU error there, or an outage that a restart has not
        ended.
        """
        faults = self.membership.fault_by_index
        if not faults:
            return []
        incident = self.recovery.incident if self.recovery else None
        generation = self.generation.number

        def is_broken(place: NodePlace) -> bool:
            if faults[place.index].is_fatal or incident is None:
                return faults[place.index].is_fatal
            is_blamed = incident.blamed_node == place.node_id
            has_lasted = incident.cause in OUTAGE_CAUSES and incident.generation < generation
            return has_lasted or (is_blamed and incident.cause == FailureCause.HARDWARE)

        responding = faults.keys() - self.membership.lost
        return [each for each in self.spec.nodes if each.index in responding and is_broken(each)]

    def with_generation(self, **changes: Any) -> Group:
        return replace(self, generation=replace(self.generation, **changes))

    def with_progress(self, **changes: Any) -> Group:
        return replace(self, progress=replace(self.progress, **changes))

    def with_history(self, **changes: Any) -> Group:
        return replace(self, history=replace(self.history, **changes))

    def with_inventory(self, **changes: Any) -> Group:
        return replace(self, inventory=replace(self.inventory, **changes))

    def with_checkpointing(self, **changes: Any) -> Group:
        return replace(self, checkpointing=replace(self.checkpointing, **changes))

    def with_log(self, **changes: Any) -> Group:
        return replace(self, event_log=replace(self.event_log, **changes))

    def with_membership(self, **changes: Any) -> Group:
        return replace(self, membership=replace(self.membership, **changes))

    @property
    def mixes_replicas(self) -> bool:
        """Whether snapshots must not be used, because each rank saves a piece of the shared state.

        A difference between replicas may have begun long before it showed.
        """
        return self.replica_difference is not None

    def with_protection(self, **changes: Any) -> Group:
        return replace(self, protection=replace(self.protection, **changes))

    @property
    def runs_later_stage(self) -> bool:
        """Whether the ranks run a training without snapshots that follows one with them."""
        if not self.ranks or not self.protection.has_stepped_down:
            return False
        rank = self.ranks[0]
        if rank.counted or rank.generation != self.generation.number:
            return False
        if rank.step or rank.restored is not None:
            return rank.has_stepped_down
        # A restarted script may skip the finished stage.
        return rank.has_updates

    @property
    def members(self) -> tuple[NodePlace, ...]:
        """All nodes that need an agent, with the active ones first.

        Leaving nodes still offer their snapshots.
        """
        return (
            *self.spec.nodes,
            *(spare.place for spare in self.membership.spares),
            *self.membership.leaving,
            *(reserve.place for reserve in self.membership.reserves),
        )

    def place(self, index: int) -> NodePlace:
        """Return the member with this index."""
        position = self.spec.positions.get(index)
        if position is not None:
            return self.spec.nodes[position]
        return next(place for place in self.members if place.index == index)

    def report_of(self, rank: int | None) -> RankReport | None:
        """Return the newest report of a training or serving rank, or None if there is none."""
        reports = (*self.ranks, *self.serving_ranks)
        return next((report for report in reports if report.rank == rank), None)

    def with_event(
        self,
        now: float,
        reason: Reason | EventReason,
        message: str,
        rank: int | None = None,
        generation: int | None = None,
    ) -> Group:
        """Add an event for users. It belongs to the current generation, unless one is given."""
        generation = self.generation.number if generation is None else generation
        event = GroupEvent(
            self.event_log.next_seq,
            now,
            str(reason),
            message,
            generation if generation >= 0 else None,  # it is -1 before the job's first launch
            rank,
        )
        log = self.event_log.with_event(event)
        # Some warnings cast doubt on every later resume, whose message then refers to them.
        if WARNINGS.get(reason) is WarningScope.EVERY_RESUME and reason not in log.doubts:
            log = replace(log, doubts=(*log.doubts, event.reason))
        return replace(self, event_log=log)

    def with_check_result(self, now: float, url: str, problem: str | None) -> Group:
        """Record the result of reading a checkpoint back; ``problem``: its damage."""
        return self.with_inventory(
            checks=(*self.inventory.checks, CheckpointCheck(url, now, problem))[-KEPT_RECORDS:]
        )

    @property
    def checkpoint_step(self) -> int | None:
        """The step of the newest usable checkpoint that this attempt has committed, or None.

        A checkpoint is not usable if it is damaged, or if a rollback has abandoned it.
        """
        unusable_urls = self.inventory.damaged_urls | self.inventory.excluded_urls
        valid = (entry for entry in self.inventory.checkpoints if entry.url not in unusable_urls)
        return max((entry.step for entry in valid if not self.has_abandoned(entry)), default=None)

    @property
    def stored_step(self) -> int:
        """The step of this attempt's newest checkpoint, or else of the one from before it."""
        return self.checkpoint_step or self.spec.committed_step

    @property
    def is_rolling_back(self) -> bool:
        """Whether the nodes' memory may still hold states that a rollback has abandoned."""
        rollbacks = self.protection.rollbacks
        return bool(rollbacks) and not rollbacks[-1].is_done

    def has_abandoned(self, checkpoint: CheckpointRecord | CatalogEntry) -> bool:
        """Return whether a rollback, ours or one marked in storage, has given up a checkpoint."""
        is_marked = isinstance(checkpoint, CatalogEntry) and checkpoint.abandoned
        return is_marked or self.protection.abandons(
            checkpoint.step, checkpoint.attempt, checkpoint.generation
        )

    @property
    def expects_steps(self) -> bool:
        """Whether the ranks should report steps now.

        A script that has reported steps before should, unless a rank has stepped down: it then runs
        a training without snapshots, as it would without KeepStep.
        """
        return self.progress.reports_steps and not any(
            rank.has_stepped_down and rank.generation == self.generation.number
            for rank in self.ranks
        )

    @property
    def has_launched(self) -> bool:
        """Whether this attempt has launched a generation."""
        return self.generation.number >= self.spec.first_generation

    @property
    def may_hold_state(self) -> bool:
        """Whether the nodes' memory may hold snapshots that are worth a final checkpoint.

        During a rollback, they are not. Nor are those of too few ranks for the script.
        """
        is_useless = self.is_rolling_back or self.is_too_small
        return self.progress.reports_steps and self.has_launched and not is_useless

    @property
    def has_started_small(self) -> bool:
        """Whether the attempt lacks nodes, and has not trained yet."""
        return self.has_never_trained and len(self.spec.nodes) < self.spec.resources.nodes

    @property
    def is_too_small(self) -> bool:
        """Whether the attempt has started small, and a rank has not said that it allows that."""
        return self.has_started_small and not all(rank.elastic for rank in self.ranks)

    @property
    def has_never_trained(self) -> bool:
        """Whether no generation of this attempt has trained yet."""
        return self.started_at is None

    @property
    def storage_is_untried(self) -> bool:
        """Whether the job has chosen its own storage, and has never run with it.

        Only then is it the job's own error if that storage refuses it.
        """
        return (
            self.spec.names_storage and self.has_never_trained and self.spec.first_generation == 0
        )

    @property
    def is_stepping(self) -> bool:
        """Whether every rank of this generation has reported a step, new or repeated."""
        # A ``counted`` step was not reported by the script: KeepStep counted it in the optimizer.
        stepped = [
            rank
            for rank in self.ranks
            if rank.generation == self.generation.number and rank.step and not rank.counted
        ]
        return len(stepped) == self.spec.world_size


def new_group(spec: GroupSpec, now: float) -> Group:
    """Return the initial state of a group.

    The spec's ``prior_`` fields carry over what earlier attempts have learned. Generations are
    numbered across attempts, and the number before ``first_generation`` means that none is launched
    yet.
    """
    return Group(
        spec,
        Gathering(now),
        Generation(spec.first_generation - 1),
        GroupMembership(next_index=len(spec.nodes)),
        TimeAccount(
            until=now,
            generation=spec.first_generation - 1,
            best_step=spec.prior_best_step or spec.prior_counted_step or 0,
        ),
        protection=spec.prior_protection or ProtectionState(),
        history=FailureHistory(spec.prior_failures),
        progress=StepProgress(
            best_step=spec.prior_best_step,
            counted_step=spec.prior_counted_step,
            reports_steps=spec.prior_best_step is not None,
            longest_pause=spec.prior_longest_pause,
        ),
    )


@dataclass(frozen=True)
class GroupDecision:
    """The next state of a group, and what its coordinator should do."""

    group: Group
    actions: tuple[CoordinatorAction, ...]
    reason: str  # a stable token
    look_again_at: float | None = None  # when to decide again even if nothing changes


def wait(group: Group, now: float, reason: str, *actions: CoordinatorAction) -> GroupDecision:
    """Return the decision to stay in the current state, and to repeat ``actions``."""
    return GroupDecision(group, actions, reason, now + REPEAT_S)


@dataclass(frozen=True)
class Stop:
    """A rule's demand to kill all ranks. Without an ``ending``, they restart."""

    group: Group
    ending: Ending | None = None


# What a rule returns. A ``Group`` has changed, and needs another decision at once.
Transition = GroupDecision | Stop | Group


@dataclass(frozen=True)
class SavedGroup:
    """A Group without the reports of its ranks, which a successor gets from the agents."""

    term: int  # of the coordinator that saved it
    group: Group
    at: float  # Unix time on that coordinator's clock
