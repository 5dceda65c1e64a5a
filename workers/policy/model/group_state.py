"""PURE: the values that a ``Group`` is made of."""

from dataclasses import dataclass, field, replace

from keepstep.protocol.report import StepTimes
from workers.contract.agent_messages import CatalogEntry
from workers.contract.group_spec import Assignment, EndOrder
from workers.contract.health import NodeFault
from workers.contract.messages import (
    Bucket,
    CheckpointCheck,
    CheckpointRecord,
    Failure,
    GroupEvent,
    Incident,
    NodePlace,
    Vacate,
)

KEPT_EVENTS = 200


@dataclass(frozen=True)
class EndRequest:
    """A request to end the group. ``save``: write the newest state to storage first."""

    at: float
    grace_s: float
    save: bool = False
    will_resume: bool = False  # the job is being suspended

    def merge(self, order: EndOrder) -> EndRequest:
        """Return this request combined with another one.

        Requests may arrive out of order, so the stricter value of each field wins: the shorter
        grace period, no save, and no resume.
        """
        return replace(
            self,
            grace_s=min(self.grace_s, order.grace_s),
            save=self.save and order.save,
            will_resume=self.will_resume and order.will_resume,
        )


@dataclass(frozen=True)
class RecoveryProgress:
    """The open incident and when its phases ended (Unix seconds)."""

    incident: Incident
    decided_at: float
    stopped_at: float | None = None


@dataclass(frozen=True)
class TimeAccount:
    """Where the time up to ``until`` went. See ``workers.policy.accounting``."""

    until: float
    generation: int  # the newest one with settled work
    best_step: int  # steps up to this one are repeated ones
    step: int = 0  # the newest settled step of that generation
    times: dict[int, StepTimes] = field(default_factory=dict)  # by rank, as of then
    seconds: dict[Bucket, float] = field(default_factory=dict)
    new_steps: int = 0
    closed: bool = False
    drill_s: float = 0.0  # see ``Timesheet``


@dataclass(frozen=True)
class Generation:
    """One start of all ranks. Each launch begins with a new one, which resets these fields."""

    number: int  # ``spec.first_generation - 1`` before the first launch
    has_stepped: bool = False  # a rank has finished a step, even a repeated one
    has_progressed: bool = False  # it has made progress
    nonfinite_metrics: tuple[str, ...] = ()  # metrics that an event reported as NaN or infinite
    stacks_asked_at: float | None = None  # when the stacks of silent ranks were requested


@dataclass(frozen=True)
class StepProgress:
    """How far the job has trained, over all its generations and attempts."""

    reports_steps: bool = False  # in any generation of the job, so later ones are expected to
    best_step: int | None = None
    # The newest count of the optimizer's updates, if the script reports no steps.
    counted_step: int | None = None
    # The most seconds between two steps that did not end in a hang, over all attempts.
    longest_pause: float = 0.0

    @property
    def reached_step(self) -> int | None:
        """The best step that the script has reported, or else its optimizer's count."""
        return self.best_step if self.reports_steps else self.counted_step


@dataclass(frozen=True)
class FailureHistory:
    """The failures that count against budgets, their incidents, and the resulting backoff."""

    failures: tuple[Failure, ...] = ()
    incidents: tuple[Incident, ...] = ()
    not_before: float | None = None  # earliest next start, after an error or repeated failures


@dataclass(frozen=True)
class CheckpointInventory:
    """What an attempt knows about the checkpoints in storage."""

    checkpoints: tuple[CheckpointRecord, ...] = ()  # committed by this attempt, oldest first
    checks: tuple[CheckpointCheck, ...] = ()  # results of reading checkpoints back, oldest first
    excluded: tuple[CatalogEntry, ...] = ()  # damaged checkpoints that this attempt ignores
    pruned: tuple[str, ...] = ()  # urls that retention removed

    @property
    def damaged_urls(self) -> frozenset[str]:
        """URLs of checkpoints that were damaged when last read."""
        newest = {check.url: check.problem for check in self.checks}
        return frozenset(url for url, problem in newest.items() if problem is not None)

    @property
    def excluded_urls(self) -> frozenset[str]:
        """URLs of ``excluded``."""
        return frozenset(entry.url for entry in self.excluded)


@dataclass(frozen=True)
class EventLog:
    """The newest events of an attempt, and the warnings that it has already given."""

    events: tuple[GroupEvent, ...] = ()
    next_seq: int = 1
    doubts: tuple[str, ...] = ()  # reasons of this attempt's warnings about every resume
    pauses: tuple[str, ...] = ()  # places whose long pauses were reported
    nan_generation: int = -1  # the newest one that trains on after a warning about its weights

    def with_event(self, event: GroupEvent) -> EventLog:
        events = (*self.events, event)[-KEPT_EVENTS:]
        return replace(self, events=events, next_seq=self.next_seq + 1)


GRANT_S = 4.0  # for the server to grant other nodes
# Once its state is in storage, a job frees a broken node after this long, for the repair.
BROKEN_S = 60.0


@dataclass(frozen=True)
class SpareNode:
    """A node that does not train yet. ``warming_since``: None while it is ready."""

    place: NodePlace
    warming_since: float | None


@dataclass(frozen=True)
class GroupMembership:
    """The nodes of a group that do not train, and the facts that decide the next active nodes.

    See ``workers.policy.active_nodes``.
    """

    next_index: int
    spares: tuple[SpareNode, ...] = ()
    reserves: tuple[SpareNode, ...] = ()  # they get ready too, on nodes that are still free
    unfit_until: dict[str, float] = field(default_factory=dict)  # by id of a failed reserve's node
    leaving: tuple[NodePlace, ...] = ()  # they offer snapshots until active nodes have the state
    retired: tuple[NodePlace, ...] = ()  # their agents and reservations are being removed
    # Indexes of active nodes; a node that is cut off may come back.
    lost: frozenset[int] = frozenset()
    draining: frozenset[int] = frozenset()  # indexes
    # Index of a draining node -> its fault.
    fault_by_index: dict[int, NodeFault] = field(default_factory=dict)
    short_of_nodes_since: float | None = None  # since when an active node is lost or draining
    # Node id -> until when the job does not want it.
    avoided_until: dict[str, float] = field(default_factory=dict)
    elastic: bool = False  # the script allows another number of ranks
    # How many nodes trained last; None: the current active nodes have trained.
    last_trained_size: int | None = None
    failed_sizes: frozenset[int] = frozenset()  # numbers of nodes with which the script failed
    vacate: Vacate | None = None
    vacate_refusal: str = ""  # why the group does not follow ``vacate``
    suspect_index: int | None = None  # index of a node that seems slow or keeps failing

    @property
    def assignment(self) -> Assignment:
        """The assignment that the group follows. A new coordinator has no other."""
        return Assignment(
            draining=self.draining,
            sick=self.fault_by_index,
            vacate=self.vacate,
            unwanted=self.suspect_index,
        )

    @property
    def should_vacate(self) -> bool:
        """Whether the group should save and end, to give up all its nodes, and has not refused."""
        return self.vacate is not None and self.vacate.whole and not self.vacate_refusal

    @property
    def has_just_changed(self) -> bool:
        """Whether the active nodes have changed and have not trained yet."""
        return self.last_trained_size is not None


@dataclass(frozen=True)
class ReplicaDifference:
    """A step at which the replicas of two ranks differed."""

    generation: int
    step: int
    ranks: tuple[int, int]  # one with the most common replica, and one with another
    outlier: int | None = None  # a rank whose node is suspected
    evidence: str = ""  # empty until the arrays are named
