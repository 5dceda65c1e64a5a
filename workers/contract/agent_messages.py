"""Messages between a coordinator and its agents: frozen dataclasses, as in ``messages``."""

import math
from dataclasses import dataclass, field
from enum import StrEnum

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ErrorReport, Identifier, Source
from keepstep.protocol.verification import RankDigests, SketchHeader, StepVerdict
from keepstep.snapshot.slots import StoredSnapshot
from workers.contract.messages import FailureClass, RankReport, SaveProgress

NETWORK_S_GROWTH = 0.1  # seconds by which an agent may raise its ``network_s`` in each second


class KernelWait(StrEnum):
    """What a thread waits for in the kernel. SOMETHING: a timer, a reply, a CPU, or a file lock."""

    LOCK = "a lock"  # that only another thread of its process can release
    FILE = "a file"
    SIGNAL = "a signal"
    PROCESS = "another process"
    SOMETHING = "something that may come"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class ProcessStack:
    """The Python stack and activity of a process.

    ``frames``: main thread, innermost first, each as "function (file.py:12)".
    """

    pid: int
    os_state: Identifier | None  # R, S, D, T or Z in /proc
    frames: tuple[Identifier, ...]
    place: Identifier | None  # innermost frame of the user's own code
    is_active: bool | None = None  # it used CPU time or moved data; None: unknown
    waits_for: KernelWait = KernelWait.UNKNOWN  # what its main thread waited for all the time
    # Where another thread is busy with work that may end.
    busy_thread_place: Identifier | None = None
    # The user's line waits inside a function that the framework has compiled.
    in_compiled_call: bool = False


@dataclass(frozen=True)
class CollectiveWait:
    """An operation that a rank has entered and that has not ended.

    ``number`` counts within ``group``.
    """

    name: Identifier
    group: Identifier
    number: int
    started: bool = False  # the GPU has reached it; False also if that is unknown
    overdue: bool = False  # it has run for longer than its size and NCCL's retries explain

    def __str__(self) -> str:
        return f"{self.name} {self.number} of {self.group}"


@dataclass(frozen=True)
class RankStacks:
    """The stacks of a rank and its child processes.

    ``text``: the stacks of all threads, or why there are none.
    """

    rank: int
    main_process: ProcessStack
    children: tuple[ProcessStack, ...]
    text: str
    # The oldest one, from PyTorch's flight recorder.
    pending_collective: CollectiveWait | None = None
    # By process group: the number of the rank's last collective.
    entered: dict[Identifier, int] = field(default_factory=dict)


@dataclass(frozen=True)
class SnapshotCopy:
    """A copy of a rank's state at ``step`` in a node's memory.

    ``whole``: includes the arrays that all ranks share. Verified only when used.
    """

    rank: int
    step: int
    whole: bool
    world_size: int  # when the snapshot was taken


@dataclass(frozen=True)
class SnapshotHolder:
    """A node that has a part in its snapshot of ``rank``."""

    node: int
    rank: int
    port: PeerAddress


@dataclass(frozen=True)
class RebuildPlan:
    """The nodes with the parity of a rank, by stripe.

    ``others``: (rank, a node with its own part) for the other ranks in that parity.
    """

    holders: tuple[PeerAddress, ...]
    others: tuple[tuple[int, PeerAddress], ...]


LocalStateSource = SnapshotHolder | RebuildPlan  # where a rank's own part can come from


@dataclass(frozen=True)
class FetchPlan:
    """A snapshot that a node needs, and where to get the parts that it lacks or finds damaged, best
    source first.
    """

    rank: int
    own: tuple[LocalStateSource, ...]
    shared: tuple[SnapshotHolder, ...]


@dataclass(frozen=True)
class ShareRepair:
    """The snapshots that ``writer`` must fetch before it writes the checkpoint share of ``node``.

    They differ if ``node`` is absent.
    """

    node: int
    writer: int
    fetches: tuple[FetchPlan, ...]


@dataclass(frozen=True)
class FetchStatus:
    """How far a node is with the state for which its ranks wait.

    ``problem``: why it cannot complete that state.
    """

    done: bool = False  # it has verified every byte
    from_peers: bool = False
    problem: str | None = None


@dataclass(frozen=True)
class ParityMember:
    """Another node of a parity group, and its training ranks."""

    port: PeerAddress
    ranks: tuple[int, ...]


@dataclass(frozen=True)
class HeldParity:
    """A node's parity of ``step``.

    ``covers``: for each file, the rank of which it covers stripe 0, 1, and so on; None: no rank.
    """

    step: int
    world_size: int  # when the snapshots were taken
    covers: tuple[tuple[int | None, ...], ...]


@dataclass(frozen=True)
class BrokenLink:
    """The network link to a neighbor, which has not worked for ``silent_s`` seconds."""

    to: PeerAddress
    silent_s: float


@dataclass(frozen=True)
class MergedVerdict:
    """What several ranks say about a resume.

    ``rank`` gave the worst verdict; ``answered`` and ``compared`` count ranks.
    """

    worst: StepVerdict
    rank: int
    answered: int
    compared: int


@dataclass(frozen=True)
class StorageStatus:
    """What a node's probes of the job's folder have found.

    ``is_probing``: a rank has failed or is silent, and the result is not in yet.
    """

    read_problem: str | None = None
    write_problem: str | None = None
    is_probing: bool = False
    is_full: bool = False  # ``write_problem`` is a full disk or quota


@dataclass(frozen=True)
class ScriptCheckpointStatus:
    """What the node of rank 0 knows about the script's own checkpoints, in this generation."""

    path: str = ""  # from which the ranks have started
    # Of that one, if it is the newest, and a next start could try an older one.
    fingerprint: str | None = None
    number: int | None = None  # in its name
    has_newer: bool = False  # since then, the script has saved one, and has trained on
    newer_number: int | None = None

    @property
    def has_advanced(self) -> bool:
        """Whether the names show that the script went on. One that starts over repeats a number."""
        return self.number is not None and (self.newer_number or 0) > self.number


@dataclass(frozen=True)
class AgentStatus:
    """The state of a node. ``version`` grows with each change within an incarnation."""

    index: int
    incarnation: Identifier  # changes with each start of the agent's process
    version: int
    ready: bool  # the launcher is warm and the working directory exists
    problem: str | None  # why the node cannot get ready
    generation: int  # newest generation launched here, -1 before
    stopped: bool  # no rank runs here
    ranks: tuple[RankReport, ...]
    # Snapshots in memory, from a stop until ranks may restore.
    own_snapshots: tuple[StoredSnapshot, ...]
    # Checkpoint URL -> problem; None: ready to restore.
    staged: dict[Identifier, CheckpointProblem | None]
    pinned: dict[int, int]  # rank -> step of its pinned snapshot
    metrics: dict[str, float]
    stuck_pids: tuple[int, ...] = ()  # they survive SIGKILL in the kernel, and run no more code
    stuck_s: float = 0.0  # for how long
    at: float | None = None  # Unix time on this node's clock
    # Rank -> seconds since its last step or phase.
    seconds_since_report: dict[int, float] = field(default_factory=dict)
    # The same, but batches and output of its training thread count too.
    seconds_since_progress: dict[int, float] = field(default_factory=dict)
    # Rank -> seconds without log output and CPU time, if silence_s is set.
    seconds_since_activity: dict[int, float] = field(default_factory=dict)
    # Missing ``success.files``, once all ranks here exited with code 0.
    missing_files: tuple[Identifier, ...] | None = None
    stacks_asked_at: float | None = None  # the request that ``stacks`` answers
    stacks: tuple[RankStacks, ...] = ()
    # Events as (rank, reason, message), oldest first.
    notes: tuple[tuple[int, EventReason, str], ...] = ()
    notes_left_out: int = 0  # older ones, which a coordinator has heard before
    copies: tuple[SnapshotCopy, ...] = ()  # reported as long as ``own_snapshots``
    parity: tuple[HeldParity, ...] = ()  # the same
    sketches: tuple[SketchHeader, ...] = ()  # the same
    verdict: MergedVerdict | None = None
    replicas: RankDigests = ()  # read after ``pinned``
    fetch: FetchStatus | None = None  # None unless the ranks wait for their state
    saving: SaveProgress | None = None  # this node's share of a checkpoint
    # Seconds since it last moved bytes of a checkpoint, a fetch, or the files of ended ranks.
    transfer_idle_s: float = math.inf
    # Who is to blame for ``problem``, as far as one node can tell.
    problem_kind: FailureClass = FailureClass.UNKNOWN
    fenced_generation: int = -1  # generations up to this one were stopped and never start again
    # Of the active nodes for which it has sorted its snapshots; None while ranks run.
    active_nodes_hash: int | None = None
    peer_address: PeerAddress = field(kw_only=True)  # this agent's port
    broken_links: tuple[BrokenLink, ...] = ()
    network_s: float = math.inf  # it ends its ranks when a link is silent for this long
    # The link for which it ended the ranks of this generation.
    severed_link: BrokenLink | None = None
    addresses: tuple[Identifier, ...] = ()  # from which its ranks may connect to other nodes
    # The long work that it does before it can get ready, or at which ``problem`` arose.
    preparing: str = ""
    input_changed: bool = False  # ``problem`` is that the job's data is not that of its first start
    storage_refused: bool = False  # ``problem`` is that the job may not create its folder
    user_refused: bool = False  # ``problem`` is that an admin must let the job's Unix user run here
    storage: StorageStatus = StorageStatus()
    # An object store, or a stream of `keepstep launch`, has yet to take its ranks' last output.
    retries_files: bool = False
    script_checkpoint: ScriptCheckpointStatus = ScriptCheckpointStatus()
    # The script's files or its logs are on their way to or from an object store.
    copying: bool = False
    # The exception of a launcher or a store that is behind ``problem``.
    error: ErrorReport | None = None
    # It has begun to prepare the files of a generation that it has not launched. Only an order
    # ends this, so no stage may wait for its end.
    awaits_launch: bool = False


@dataclass(frozen=True)
class OutputsResult:
    """The result of storing a job's outputs.

    ``problem``: why the outputs of ``generation`` are not stored; ``kind``: who is to blame for it.
    """

    generation: int
    problem: str | None = None
    kind: FailureClass = FailureClass.INFRASTRUCTURE


@dataclass(frozen=True)
class RestoreOrder:
    """The state that all ranks of a generation restore.

    ``pending``: they must wait until all nodes have fetched and verified it.
    """

    source: Source
    step: int
    url: str | None = None  # checkpoint folder, if the source is storage
    world_size: int | None = None  # if another number of ranks saved it
    pending: bool = False


@dataclass(frozen=True)
class LaunchOrder:
    """What an agent needs to launch its ranks.

    ``await_step``: the first step that no earlier generation finished.
    """

    generation: int
    restore: RestoreOrder
    await_step: int
    master_address: str
    master_port: int
    agent_store: bool  # an agent serves the store at that port; otherwise rank 0 does
    # Signs entries, because users of the job's other nodes can write too.
    store_secret: str = field(default="", repr=False)
    neighbors: tuple[PeerAddress, ...] = ()  # of the next and the previous node
    peers: tuple[str, ...] = ()  # "host:port" of each rank, if the strategy needs them
    # Addresses of the active nodes, which alone may connect; empty: as at the agent's last launch.
    hosts: tuple[str, ...] = ()
    # The other nodes, in the order of the stripes that this one covers.
    parity_group: tuple[ParityMember, ...] = ()
    parent: PeerAddress | None = None  # in the tree of the rounds
    children: tuple[PeerAddress, ...] = ()
    # Only for a resize: all nodes, because each keeps a share of the old ranks' state.
    holders: tuple[PeerAddress, ...] = ()
    arguments: tuple[str, ...] = ()  # of ``restart.resume``
    failure_gap_s: float | None = None  # the mean time between the job's recent failures


class RestoreRejection(StrEnum):
    """Why a checkpoint is not restored, most certain reason first.

    Only DAMAGED ones have wrong bytes.
    """

    DAMAGED = "damaged"  # an older one is used
    UNSUITED = "unsuited"  # intact, but from another number of ranks or version of KeepStep
    NO_ROOM = "no_room"  # intact, but too large for a node's shared memory
    UNREADABLE = "unreadable"  # storage cannot read it now


@dataclass(frozen=True)
class CheckpointProblem:
    """Why a checkpoint cannot be used. ``text`` is for users."""

    why: RestoreRejection
    text: str

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True)
class CatalogEntry:
    """A checkpoint in storage. ``problem``: why it cannot be used."""

    url: str
    step: int
    problem: CheckpointProblem | None = None
    finite: bool = True  # False: metrics were NaN or infinite at this step
    manifest: bool = True  # False: left from an interrupted write or removal
    world_size: int | None = None  # of the job that wrote it
    ruined: bool = False  # see ``CheckpointRecord``
    abandoned: bool = False  # according to a rollback's mark in storage
    attempt: int = field(default=0, compare=False)
    generation: int = field(default=0, compare=False)

    @property
    def is_damaged(self) -> bool:
        return self.problem is not None and self.problem.why is RestoreRejection.DAMAGED
