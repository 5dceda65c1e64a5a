"""What the scheduler knows about jobs, and their order inside a project.

PURE. Times are Unix seconds.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import Literal, NamedTuple

from orchestrator.accounts.model.projects import DEFAULT_PROJECT, Project
from orchestrator.scheduling.model.claims import CapacityClaim
from orchestrator.scheduling.model.resources import NodeRequirements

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
