"""What the scheduler knows about nodes and jobs, saves with a job, and answers. PURE.

Resources are amounts by name. Times are Unix seconds. ``jobs.rules.lifecycle.avoided_nodes`` has
the rules for what a job remembers about its nodes and its speed.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from enum import IntEnum, StrEnum, auto
from functools import cached_property, lru_cache
from typing import Literal, NamedTuple

from keepstep.common.formatting import format_quantity
from keepstep.protocol.reasons import Reason
from orchestrator.accounts.model import DEFAULT_PROJECT, Project
from orchestrator.jobs.spec.sections import Resources
from orchestrator.nodes.model.node import GPU_TYPE, NodeSelector
from workers.contract.messages import Incident, NodePlace


@dataclass(frozen=True)
class CrashRecord:
    node_id: str
    at: float  # Unix seconds


@dataclass(frozen=True)
class SpeedSamples:
    """Median step times in seconds, oldest first, of one stage with one number of ranks."""

    ranks: int = 0
    trained_s: float = 0.0  # seconds of new steps, at the newest sample
    steps: float = 0.0  # likewise
    step_times: tuple[float, ...] = ()
    usual_s: float | None = None  # the best step time that has lasted, since the last slowdown
    slow_node_id: str | None = None
    lost_s: float = 0.0  # the time that waiting for that node has cost


class NodeTrouble(StrEnum):
    """Why a job avoids a node."""

    CRASHES = "repeated_crashes"
    SLOWNESS = "slowness"
    WRONG_REPLICA = "wrong_replica"


@dataclass(frozen=True)
class AvoidedNode:
    node_id: str
    at: float  # Unix seconds
    trouble: NodeTrouble


@dataclass(frozen=True)
class NodeHistory:
    """What a job remembers about its nodes and speed, over all attempts."""

    crashes: tuple[CrashRecord, ...] = ()
    incidents_seen: tuple[int, int, int] = (0, 0, 0)  # key of the newest one in ``crashes``
    speed: SpeedSamples = SpeedSamples()
    avoided_nodes: tuple[AvoidedNode, ...] = ()  # oldest first

    @property
    def avoided(self) -> frozenset[str]:
        """Ids of the nodes that the job takes only if no others are free."""
        return frozenset(node.node_id for node in self.avoided_nodes)


# Memory in GiB (2^30 bytes).
CPUS = "cpus"
GPUS = "gpus"
MEMORY = "memory_gb"
ROUNDING = 1e-6  # tolerance for sums of fractional cores

Capacity = Mapping[str, float]  # a missing name counts as 0


def make_capacity(cpus: float, gpus: float, memory_gb: float) -> Capacity:
    return {CPUS: cpus, GPUS: gpus, MEMORY: memory_gb}


def subtract_capacity(have: Capacity, used: Capacity) -> Capacity:
    return {name: amount - used.get(name, 0.0) for name, amount in have.items()}


def has_capacity(have: Capacity, need: Capacity) -> bool:
    """Return whether ``have`` has enough of every resource for ``need``."""
    return all(have.get(name, 0.0) + ROUNDING >= amount for name, amount in need.items())


def sort_scarcest_first(names: Iterable[str]) -> list[str]:
    """Sort the names of resources: devices, cores, memory."""
    return sorted(names, key=lambda name: (name == MEMORY, name == CPUS, name))


def describe_capacity(have: Capacity, need: Capacity) -> str:
    """Return "2 CPUs, 1 GPU and 6.2 GiB of memory", with GPUs only if ``need`` has some.

    Memory other than the needed amount is rounded down, so too little never looks like enough."""
    memory = have[MEMORY]
    if memory != need[MEMORY]:
        # Round down to one decimal. ROUNDING keeps a float such as 6.1999999 from becoming 6.1.
        memory = math.floor(10 * (memory + ROUNDING)) / 10
    gpus = f", {format_quantity(have[GPUS], 'GPU')}" if need[GPUS] else ""
    return f"{format_quantity(have[CPUS], 'CPU')}{gpus} and {memory:g} GiB of memory"


@dataclass(frozen=True)
class NodeRequirements:
    """What a job needs of each node.

    Hashable, because many jobs have the same needs and share the answers.
    """

    amounts: tuple[tuple[str, float], ...]
    selector: NodeSelector

    def __hash__(self) -> int:
        return self._hash

    def __reduce__(self) -> tuple[object, ...]:
        # Without the hash, which differs between processes.
        return NodeRequirements, (self.amounts, self.selector)

    @cached_property
    def _hash(self) -> int:
        return hash((self.amounts, self.selector))

    @cached_property
    def capacity(self) -> Capacity:
        return dict(self.amounts)

    @cached_property
    def gpus(self) -> float:
        return self.capacity.get(GPUS, 0.0)

    def with_selector(self, selector: NodeSelector) -> NodeRequirements:
        return self if selector is self.selector else replace(self, selector=selector)


def node_requirements(resources: Resources) -> NodeRequirements:
    """Return what the job needs on each node. It may mix GPU types only if it lists several."""
    return _build_requirements(
        resources.cpus_per_node,
        resources.gpus_per_node,
        resources.memory_gb,
        resources.gpu_type,
        tuple(resources.node_labels.items()),
        resources.same_label,
    )


@lru_cache(maxsize=10_000)  # equal needs are then the same object, which makes them fast keys
def _build_requirements(
    cpus: float,
    gpus: int,
    memory_gb: float,
    gpu_types: tuple[str, ...],
    labels: tuple[tuple[str, str], ...],
    same_label: str | None,
) -> NodeRequirements:
    """Do the work of ``node_requirements``, with hashable arguments for the cache."""
    must_agree_in = []
    lists_several_types = len({name.lower() for name in gpu_types}) > 1
    if gpus and not lists_several_types:
        must_agree_in.append(GPU_TYPE)
    if same_label and same_label not in must_agree_in:
        must_agree_in.append(same_label)
    required_labels = tuple((name, frozenset({value})) for name, value in labels)
    selector = NodeSelector(gpu_types, required_labels, same=tuple(must_agree_in))
    return NodeRequirements(tuple(make_capacity(cpus, gpus, memory_gb).items()), selector)


class EvictionKind(StrEnum):
    """How a job makes room for another one, the cheapest first."""

    SPARE = "spare"  # it gives up idle spares
    SUSPEND = "suspend"  # it saves, ends its attempt and waits in the queue


@dataclass(frozen=True)
class PlannedEviction:
    """The victim's ``attempt`` leaves ``nodes``."""

    job_id: str
    attempt: int
    remedy: EvictionKind
    nodes: tuple[str, ...]


@dataclass(frozen=True)
class CapacityClaim:
    """Capacity that belongs to a waiting job. Its victims begin to leave at ``due_at``.

    The claim is the only record of a preemption. Victims follow it, so a server may die at any
    point.
    """

    nodes: tuple[str, ...]
    evictions: tuple[PlannedEviction, ...]
    due_at: float
    # False while a victim is in its minimum run. Until then, each pass plans it again.
    binds: bool = True


@dataclass(frozen=True)
class SchedulingStatus:
    """A job's state in the scheduler."""

    claim: CapacityClaim | None = None
    can_resume: bool | None = None  # True: it has shown that. False: a warning puts it in doubt
    # Its script allows another number of ranks; None: it has not trained yet.
    elastic: bool | None = None
    save_s: float = 0.0  # how long its newest checkpoint took to write
    restore_s: float = 0.0  # from the newest launch of its ranks to their first step
    trains_since: float | None = None  # when it began to train on its current nodes
    lineup: tuple[int, int] = (0, 0)  # number and hash of those nodes
    stays_until: float | None = None  # it could not make room, and is not asked again before this
    # The first and the last time that it has said so, without a long break.
    unable_to_save: tuple[float, float] | None = None
    retry_at: float | None = None  # it fails to start or run, and stays out of the queue until then
    # Counts the changes of its spec and secrets, so that a running group gets each.
    revision: int = 0
    node_history: NodeHistory = field(default_factory=NodeHistory)
    # A loss while the job left its nodes; the next restore shows what it has cost.
    loss_while_leaving: Incident | None = None


QueueOrder = Literal["fifo", "least_run_time"]
# 15 minutes, 1 hour, 4 hours and so on (Gu et al., Tiresias, NSDI 2019).
LEVELS_S = tuple(900.0 * 4**level for level in range(6))
# After half the longest wait, a job counts as if it had run less than 4 hours. Most then start
# before they are overdue.
LATE_LEVEL = 3
# A job with a longer switch gets a longer minimum run: by default, 20 times its switch.
CHEAP_SWITCH_S = 15.0
MOST_MIN_RUNS = 12.0  # so that the owner of a quota never waits longer than an hour, by default


class QueueKey(NamedTuple):
    """A job's place in its project; lower comes first."""

    negated_priority: int
    level: int  # see ``SchedulerConfig.level``
    created_at: float
    id: str

    @property
    def across_projects(self) -> tuple[int, float, str]:
        """The key without the priority, which counts only inside a project."""
        return self[1:]


@dataclass(frozen=True)
class SchedulerConfig:
    """The operator's choices.

    A job that has waited ``max_wait_s`` in all is overdue: neither short jobs nor other borrowers
    pass it.
    """

    order: QueueOrder = "fifo"
    min_run_s: float = 300.0
    max_wait_s: float = 240 * 3600.0
    projects: Mapping[str, Project] = field(default_factory=dict)

    def project(self, name: str) -> Project:
        return self.projects.get(name) or Project(name)

    def min_run_for(self, switch_s: float) -> float:
        """Return the seconds that a job trains before it can be preempted.

        ``switch_s``: how long it takes to save and to restore. A dearer switch earns a longer run.
        """
        return self.min_run_s * min(MOST_MIN_RUNS, max(1.0, switch_s / CHEAP_SWITCH_S))

    def level(self, run_s: float, waited_s: float) -> int:
        """Return the queue level of a job that has run and waited for these seconds in all.

        Lower levels go first. Running raises the level, and a long wait lowers it again.
        """
        if self.order == "fifo":
            return 0
        if waited_s >= self.max_wait_s:  # overdue
            return 0
        # ``LEVELS_S`` are the run times at which the level rises. Level 0 is left for overdue jobs.
        level = 1 + bisect_right(LEVELS_S, run_s)
        # Cap the level after half the longest wait, so that most jobs start before they are
        # overdue.
        if waited_s >= self.max_wait_s / 2:
            return min(level, LATE_LEVEL)
        return level


@dataclass(kw_only=True, eq=False)
class SchedulerWorkload:
    """What the scheduler knows about any job, waiting or running.

    ``level``, ``overdue``: see ``SchedulerConfig``. Never change one. It is not frozen only because
    each pass builds one per job, and that would take three times as long.
    """

    id: str
    requirements: NodeRequirements
    project: str = DEFAULT_PROJECT
    priority: int = 50
    created_at: float = 0.0
    level: int = 0
    overdue: bool = False
    preemptible: bool = False
    key: QueueKey = field(init=False)

    def __post_init__(self) -> None:
        self.key = QueueKey(-self.priority, self.level, self.created_at, self.id)


class RequestShape(NamedTuple):
    """If a request gets nothing, neither does one of the same shape behind it."""

    project: str
    requirements: NodeRequirements
    nodes: int
    min_nodes: int
    preemptible: bool
    barred_nodes: frozenset[str]
    is_replacement: bool
    only_spares: bool


@dataclass(kw_only=True, eq=False)
class PlacementRequest(SchedulerWorkload):
    """A job that wants ``nodes`` more nodes, and can use as few as ``min_nodes``."""

    nodes: int = 1
    min_nodes: int = 1
    node_counts: tuple[int, ...] = ()  # the only ones that it can use, largest first; empty: any
    spares: int = 0  # it will ask for these later
    barred_nodes: frozenset[str] = frozenset()  # nodes that it must not get, such as its own
    avoided_nodes: frozenset[str] = frozenset()  # nodes to choose last
    warm_nodes: tuple[str, ...] = ()  # free nodes that have its agent already
    machines: tuple[str, ...] = ()  # the name of each node that it keeps
    claim: CapacityClaim | None = None
    is_replacement: bool = False  # it needs them in place of lost or draining nodes
    only_spares: bool = False  # it only wants spares, and no job makes room for those
    shape: RequestShape = field(init=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.shape = RequestShape(
            self.project,
            self.requirements,
            self.nodes,
            self.min_nodes,
            self.preemptible,
            self.barred_nodes,
            self.is_replacement,
            self.only_spares,
        )

    def round_down(self, nodes: int) -> int:
        """Return how many of these nodes it can use. They must be at least ``min_nodes``."""
        return next((count for count in self.node_counts if count <= nodes), nodes)

    def holding(self, nodes: Iterable[str]) -> RunningJob:
        """Return the job as if it had just got these nodes, so that it cannot yield them yet."""
        workload = {
            one.name: getattr(self, one.name) for one in fields(SchedulerWorkload) if one.init
        }
        return RunningJob(**workload, nodes=tuple(nodes), cannot_yield=True)


@dataclass(kw_only=True, eq=False)
class RunningJob(SchedulerWorkload):
    """A job that holds nodes."""

    nodes: tuple[str, ...]
    releasing_nodes: tuple[str, ...] = ()  # further nodes, which it has left and is about to free
    attempt: int = 1
    spare_nodes: frozenset[str] = frozenset()  # those of ``nodes`` that are spares
    leaving: bool = False  # its attempt is ending
    is_saving_final_state: bool = False  # it gives up by itself if that save stalls
    # It cannot make room at the moment, for example because it is recovering.
    cannot_yield: bool = False
    failed_to_yield: bool = False  # it has tried to make room, and failed
    protected_until: float = 0.0  # the end of its minimum run
    switch_s: float = 0.0  # how long it takes to save and to restore

    @cached_property
    def gpus(self) -> float:
        return self.requirements.gpus * len(self.nodes)

    @cached_property
    def training_nodes(self) -> tuple[str, ...]:
        """The ids of its nodes, without the spares."""
        if not self.spare_nodes:
            return self.nodes
        return tuple(node for node in self.nodes if node not in self.spare_nodes)

    @cached_property
    def cost(self) -> float:
        """What interrupting it wastes, in GPU seconds. A node without GPUs counts like one GPU."""
        return max(self.requirements.gpus, 1.0) * len(self.nodes) * max(self.switch_s, 1.0)


class Obstacle(IntEnum):
    """Why a request gets no nodes. ``explanations.MESSAGES`` has the words for each."""

    # The scheduler finds these.
    LIMIT = auto()
    QUOTA = auto()  # it cannot be preempted, so it may not borrow
    NEXT_PASS = auto()
    CAPACITY = auto()
    # A closer look at the project and the nodes tells these apart.
    NO_QUOTA = auto()
    NO_GPUS = auto()
    TOO_FEW_NODES = auto()
    WRONG_LABELS = auto()
    SMALL_NODES = auto()
    SMALL_DOMAINS = auto()
    TOO_FEW_FREE = auto()
    RESERVED = auto()


@dataclass(frozen=True)
class JobPlacement:
    nodes: tuple[NodePlace, ...]


class WaitExplanation(NamedTuple):
    reason: Reason
    message: str
    claim: CapacityClaim | None = None
