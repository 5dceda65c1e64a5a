"""What the server tells a group.

``GroupSpec`` describes an attempt to its coordinator and agents. ``Assignment`` is the one message
that steers it afterward, and the server repeats it until the group's report agrees. The rules of
``messages`` apply.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import Literal

from keepstep.frameworks.registry import list_node_counts
from keepstep.protocol.rank_config import TrialConfig
from keepstep.protocol.report import RankPhase, is_serving_role
from workers.contract.health import NodeFault
from workers.contract.messages import SCHEMA, Failure, NodePlace, Origin, RankReport, Vacate
from workers.contract.names import group_key, order_ring
from workers.contract.protection import ProtectionState

MAX_GRACE_S = 3600.0
_MIN_AUTO_GRACE_S = 30.0
_GRACE_STEPS = 4
_GRACE_MARGIN_S = 20
_FIRST_PAUSE_S = 600.0  # for an evaluation whose duration is not known yet
_PAUSES = (RankPhase.EVAL, RankPhase.COMPILE, RankPhase.SAVE)
SAVED_PREFIX = "$KEEPSTEP_CHECKPOINT_DIR/"  # may begin ``restart.resume.when``
NEWEST = "{newest}"  # in ``restart.resume.args``
NUMBER = "{number}"

# Sections of the job spec, with the same names and units. "auto" leaves a value to KeepStep.


@dataclass(frozen=True)
class Resources:
    """Resources of an attempt on each node, and how many nodes it wants."""

    processes_per_node: int
    cpus_per_node: float
    gpus_per_node: int
    memory_gb: float
    devices_per_node: int | None
    nodes: int
    min_nodes: int | None = None
    spare_nodes: int = 0


@dataclass(frozen=True)
class CheckpointPolicy:
    every_steps: int | Literal["auto"] | None
    every_seconds: float | Literal["auto"] | None
    keep_last: int
    snapshot_every_steps: int | Literal["auto"]


@dataclass(frozen=True)
class ResumePolicy:
    when: str  # a pattern for the script's own checkpoints
    args: tuple[str, ...] = ()

    def takes(self, placeholder: str) -> bool:
        return any(placeholder in word for word in self.args)


@dataclass(frozen=True)
class RestartPolicy:
    max_user_errors: int | Literal["auto"]
    max_infrastructure: int
    window_s: float
    stop_on_nan: bool = False
    resume: ResumePolicy | None = None
    min_protection: str = "none"  # a ProtectionLevel
    enabled: bool = True
    verification: Literal["warn", "pause", "skip"] = "warn"
    divergence: Literal["auto", "warn"] = "auto"


@dataclass(frozen=True)
class Timeouts:
    start_s: float
    hang_s: float | Literal["auto"] = "auto"
    deadlock_s: float | Literal["auto"] = "auto"
    silence_s: float | None = None
    grace_s: float | Literal["auto"] = "auto"
    network_s: float | Literal["auto"] = "auto"
    shrink_s: float = 10.0
    replace_s: float = 900.0
    prepare_s: float = 3600.0


def grace_period(grace_s: float | Literal["auto"], ranks: Sequence[RankReport]) -> float:
    """Return the seconds between SIGTERM and SIGKILL.

    Ranks finish their step and two more before they save. So "auto" allows four steps of the
    slowest rank, plus a margin. A rank that takes snapshots may also finish its evaluation, since
    its newest snapshot may be an hour old.
    """
    if grace_s != "auto":
        return grace_s
    slowest_step_s = max((rank.step_seconds or 0.0 for rank in ranks), default=0.0)
    pauses_s = [
        max(_FIRST_PAUSE_S, rank.longest_pause or 0.0)
        for rank in ranks
        if rank.phase in _PAUSES and rank.restored_at and not rank.has_left_trainer
    ]
    steps_s = _GRACE_STEPS * slowest_step_s + max(pauses_s, default=0.0)
    needed_s = float(math.ceil(steps_s + _GRACE_MARGIN_S))
    return min(MAX_GRACE_S, max(_MIN_AUTO_GRACE_S, needed_s))


@dataclass(frozen=True)
class RuntimeSpec:
    """The interpreter, packages and image that a job asks for."""

    python: str | None = None
    packages: tuple[str, ...] = ()
    requirements: str | None = None
    project: str | None = None
    inherit: bool = False
    venv: str | None = None
    setup: tuple[str, ...] = ()
    image: str | None = None

    @property
    def inherits(self) -> bool:
        """Whether the environment sees the packages of its interpreter."""
        return self.inherit or self.venv is not None or self.image is not None

    @property
    def reads_code(self) -> bool:
        """Whether the environment may depend on the job's code."""
        if self.requirements or self.project or self.setup:
            return True
        # A package may be a path, or an option of pip such as "-e" that names one.
        return any("/" in package or package[0] in ".-" for package in self.packages)


@dataclass(frozen=True)
class InputSpec:
    name: str
    url: str  # fsspec URL or path
    kind: Literal["place", "output", "upload"] = "place"


@dataclass(frozen=True)
class Success:
    steps: int | None = None
    files: tuple[str, ...] = ()


@dataclass(frozen=True)
class InPlace:
    restarts: int = 0


@dataclass(frozen=True)
class UnixUser:
    """Who a job runs as.

    ``gets_folder``: its folder is in KeepStep's own storage, where root must create it.
    """

    name: str
    gets_folder: bool
    uid: int | None = None  # None: the machines have an account of this name
    optional: bool = False  # a node that does not run as root keeps its own user
    refusal: str | None = None  # why the server has no user for it
    # Of the project's jobs that it reads; the user must own them too.
    earlier_folders: tuple[str, ...] = ()


@dataclass(frozen=True)
class GroupSpec:
    """All that a coordinator needs to run an attempt."""

    job_id: str
    attempt: int
    framework: str  # a key of FRAMEWORKS
    strategy: str | None
    command: tuple[str, ...]
    env: dict[str, str]
    nodes: tuple[NodePlace, ...]  # the active nodes: those that train, in the order of their ranks
    resources: Resources
    bundle_url: str | None  # fsspec URL or path of the zip
    storage_url: str  # fsspec URL or path of the job's own folder
    checkpoint: CheckpointPolicy
    restart: RestartPolicy
    timeouts: Timeouts
    success: Success = Success()
    outputs: dict[str, str] = field(default_factory=dict)  # name -> path in the working directory
    trial: TrialConfig | None = None
    rehearse: bool = False
    in_place: InPlace | None = None  # see ``workers.system.caller``
    first_generation: int = 0  # generations are numbered across all attempts of a job
    # Failures of earlier attempts, which count towards budgets.
    prior_failures: tuple[Failure, ...] = ()
    prior_best_step: int | None = None
    prior_counted_step: int | None = None
    prior_protection: ProtectionState | None = None
    # Longest harmless time between two steps in earlier attempts, seconds.
    prior_longest_pause: float = 0.0
    # Newest committed checkpoint of earlier attempts, else that of ``origin``; 0: none.
    committed_step: int = 0
    origin: Origin | None = None  # used until the job has its own checkpoint
    follows_failure: bool = False  # the job has not trained since its last incident
    roles: tuple[str, ...] = ()  # by rank, the training ones first; empty: all ranks train
    runtime: RuntimeSpec | None = None  # None: the node's own
    inputs: tuple[InputSpec, ...] = ()
    parent_url: str | None = None  # folder of the job that this one retries
    # Folder of the job whose files this retry continues. That is not its parent if that never ran.
    continued_url: str | None = None
    first_job_id: str | None = None  # the job that began this training, if it was another one
    names_storage: bool = False  # the job has set ``checkpoint.storage``
    owns_folder: bool = False  # the job has claimed its folder; see ``workers.storage.records``
    unix_user: UnixUser | None = None  # None: the user of Ray
    revision: int = 0  # counts the changes of ``restart`` and of the job's secrets
    schema: int = SCHEMA

    @property
    def prepares(self) -> bool:
        """Whether a node may have long work to do before it starts the launcher."""
        return self.runtime is not None or bool(self.inputs)

    @property
    def node_counts(self) -> tuple[int, ...]:
        """The numbers of nodes that ``min_nodes`` and the framework allow, largest first."""
        return list_node_counts(self.framework, self.resources.nodes, self.resources.min_nodes)

    @property
    def first_step(self) -> int:
        """The step at which the job began: that of another job's checkpoint, or 0."""
        return self.origin.step if self.origin else 0

    @property
    def in_container(self) -> bool:
        return self.runtime is not None and self.runtime.image is not None

    @property
    def ready_s(self) -> float:
        """Seconds in which a node must get ready. Its agent enforces ``prepare_s`` itself."""
        prepare_s = self.timeouts.prepare_s if self.prepares else 0.0
        return self.timeouts.start_s + prepare_s

    @property
    def processes(self) -> int:
        """Number of ranks on all nodes, including serving ones."""
        return len(self.nodes) * self.resources.processes_per_node

    @cached_property
    def world_size(self) -> int:
        """Number of training ranks."""
        serving_roles = [role for role in self.roles if is_serving_role(role)]
        return self.processes - len(serving_roles)

    @property
    def training_nodes(self) -> int:
        """Number of nodes with a training rank. They come first among the active nodes."""
        return math.ceil(self.world_size / self.resources.processes_per_node)

    @cached_property
    def active_indexes(self) -> tuple[int, ...]:
        """Indexes of ``nodes``."""
        return tuple(place.index for place in self.nodes)

    @cached_property
    def active_nodes_hash(self) -> int:
        """A hash that stands for the list of active nodes in messages, and has a constant size.

        Python hashes numbers alike in every process.
        """
        return hash(self.active_indexes)

    @cached_property
    def positions(self) -> dict[int, int]:
        """The position of each node among the active nodes, by index."""
        return {index: position for position, index in enumerate(self.active_indexes)}

    def __getstate__(self) -> dict[str, object]:
        """Leave the cached values out of messages."""
        return {spec_field.name: getattr(self, spec_field.name) for spec_field in fields(self)}

    def ranks_on(self, index: int) -> tuple[int, ...]:
        """Return the training ranks of a node."""
        return tuple(
            rank for rank in self.processes_on(index) if not is_serving_role(self.role_of(rank))
        )

    def role_of(self, rank: int) -> str | None:
        return self.roles[rank] if self.roles else None

    def processes_on(self, index: int) -> tuple[int, ...]:
        """Return all ranks of a node; none if it is not active."""
        if index not in self.positions:
            return ()
        first = self.positions[index] * self.resources.processes_per_node
        return tuple(range(first, first + self.resources.processes_per_node))

    @cached_property
    def _ring(self) -> tuple[list[int], dict[int, int]]:
        """The ring that gives each active node its two neighbors, on other machines if possible.

        Returns the nodes' indexes in ring order, and each node's position in it by its index.
        """
        ring = [
            self.active_indexes[position]
            for position in order_ring([place.name for place in self.nodes])
        ]
        return ring, {index: ring_position for ring_position, index in enumerate(ring)}

    def neighbor(self, index: int, side: int) -> int:
        """Return the index of the next (``side`` = 1) or previous (-1) node in a ring that
        alternates between machines.
        """
        ring, ring_positions = self._ring
        return ring[(ring_positions[index] + side) % len(ring)]

    @property
    def key(self) -> str:
        """Name of the group, see ``group_key``."""
        return group_key(self.job_id, self.attempt)


def check_schema(message: GroupSpec) -> None:
    """Raise ValueError for messages of another version of KeepStep."""
    if message.schema != SCHEMA:
        raise ValueError(
            f"the message has schema {message.schema}, but this node needs {SCHEMA}. "
            "Install the server's version of KeepStep on it"
        )


@dataclass(frozen=True)
class EndOrder:
    """How a group ends: its ranks get SIGTERM, and SIGKILL after ``grace_s`` seconds."""

    grace_s: float
    save: bool = False  # write the newest state to storage
    will_resume: bool = False  # the job is being suspended, so that write waits out an outage


@dataclass(frozen=True)
class Revision:
    """The restart policy after the ``number``-th change of a job. New secrets come with it."""

    number: int
    restart: RestartPolicy


@dataclass(frozen=True)
class Assignment:
    """The nodes that a group gets and those that it should leave, or else how it ends.

    Nodes are named by index. With ``end``, the group's previous assignment of nodes stays.
    """

    nodes: tuple[NodePlace, ...] = ()  # those that the group has not acknowledged
    # New free nodes that should get ready. One joins the group when ``nodes`` has its index.
    reserves: tuple[NodePlace, ...] = ()
    draining: frozenset[int] = frozenset()
    sick: dict[int, NodeFault] = field(default_factory=dict)  # draining because of this fault
    recalled: frozenset[int] = frozenset()  # only if they are still reserves or idle spares
    vacate: Vacate | None = None
    unwanted: int | None = None  # only if a spare takes its place, and that loses no work
    revision: Revision | None = None  # None: the group has the newest one
    end: EndOrder | None = None
