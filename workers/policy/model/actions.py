"""PURE: the actions that a decision can ask of the coordinator. Each is safe to repeat.

Most are repeated until their effect shows. ``RequestCheckpoint`` is sent once, and if it is lost, a
later step is requested. A ``CheckpointTask`` takes longer: it runs once, and ends with one result.
"""

from dataclasses import dataclass

from workers.contract.agent_messages import (
    AgentStatus,
    CatalogEntry,
    OutputsResult,
    RestoreOrder,
    ShareRepair,
)
from workers.contract.messages import CheckpointRecord, NodePlace
from workers.contract.orders import AgentOrder


@dataclass(frozen=True)
class RequestCheckpoint(AgentOrder[None]):
    """Order: pin the ranks' snapshots of ``step``."""

    step: int


@dataclass(frozen=True)
class UnpinSnapshots(AgentOrder[None]):
    """Order: allow the ranks to overwrite their snapshots of ``steps``."""

    steps: tuple[int, ...]


@dataclass(frozen=True)
class NameDifference:
    """Task: find the arrays in which the replicas of two ranks differ. It never fails."""

    step: int
    ranks: tuple[int, int]


@dataclass(frozen=True)
class SaveCheckpoint:
    """Task: write the snapshots of ``step`` to storage and commit them.

    ``last``: the ranks have ended; ``absent``: nodes to skip.
    """

    generation: int
    step: int
    last: bool = False
    absent: frozenset[int] = frozenset()
    repairs: tuple[ShareRepair, ...] = ()


@dataclass(frozen=True)
class VerifyCheckpoint:
    """Task: let the nodes verify all bytes of a checkpoint, then list all in storage.

    ``drilled``: a drill damaged it.
    """

    url: str
    drilled: bool = False


@dataclass(frozen=True)
class PruneCheckpoints:
    """Task: remove old checkpoints and incomplete ones."""

    urls: tuple[str, ...]


CheckpointOrder = RequestCheckpoint | UnpinSnapshots
CheckpointTask = SaveCheckpoint | VerifyCheckpoint | PruneCheckpoints | NameDifference


@dataclass(frozen=True)
class TaskFailed:
    """Result: a task has failed."""

    task: CheckpointTask
    problem: str
    unwanted: bool = False  # the generation ended first, so storage is not to blame
    agent_died: bool = False  # or froze, so another try may work
    # A snapshot of this step is damaged or gone, so only another step can be saved.
    unusable: bool = False
    storage_away: bool = False  # it gave an error, hung, was full or was not mounted
    storage_full: bool = False  # or the quota is used up
    fenced: bool = False  # a successor owns the job's folder, so no other try can work


@dataclass(frozen=True)
class CheckpointSaved:
    """Result: a checkpoint is committed.

    ``late``: storage committed it after a timeout that was already reported as ``TaskFailed``.
    """

    record: CheckpointRecord
    late: bool = False


@dataclass(frozen=True)
class CheckpointVerified:
    """Result: a checkpoint was read back.

    ``damage``: None if the checkpoint is intact; then ``found`` lists all in storage, newest first.
    """

    task: VerifyCheckpoint
    damage: str | None
    seconds: float
    found: tuple[CatalogEntry, ...] = ()


@dataclass(frozen=True)
class CheckpointsPruned:
    """Result: checkpoints were removed. ``stuck``: why some could not be removed."""

    urls: tuple[str, ...]
    stuck: tuple[str, ...]


@dataclass(frozen=True)
class DifferenceNamed:
    """Result: the arrays in which two replicas differ."""

    arrays: str  # see ``replicas.name_arrays``


TaskResult = CheckpointSaved | DifferenceNamed | CheckpointVerified | CheckpointsPruned | TaskFailed


@dataclass(frozen=True)
class CheckpointState:
    """Progress of checkpointing, besides the checkpoint records."""

    asked: tuple[int, int] = (-1, 0)  # (generation, step) of the last request
    missed: bool = False  # not all ranks have pinned a checkpoint's step, so another one is due
    wanted_step: int = 0  # a user waits for a checkpoint of this step or a later one
    # (generation, step) of the last failed save; a thread may still write its files.
    failed: tuple[int, int] = (-1, 0)
    failures: int = 0  # failed saves in a row
    retry_at: float = 0.0  # earliest next save
    save_lacks_space: bool = False  # a save has found the storage full, and none has worked since
    node_lacks_space: bool = False  # the last probe of some node has found it full
    # URL of the last checkpoint that was read back, whatever its result.
    read_back: str | None = None


@dataclass(frozen=True)
class StopRanks(AgentOrder[AgentStatus]):
    """Send SIGKILL to all processes of all ranks up to ``generation``."""

    generation: int


@dataclass(frozen=True)
class TerminateRanks(AgentOrder[AgentStatus]):
    """Send SIGTERM to each training rank's main process, once."""

    generation: int


@dataclass(frozen=True)
class KillRank(AgentOrder[None]):
    """Send SIGKILL to one rank of ``generation``, for a rehearsal."""

    generation: int
    rank: int


@dataclass(frozen=True)
class PauseRanks(AgentOrder[None]):
    """Ask the ranks of ``generation`` to take a snapshot after ``step`` and wait."""

    generation: int
    step: int


@dataclass(frozen=True)
class ChangeActiveNodes:
    """Make agents adopt new active nodes.

    They keep snapshots that no longer belong to their ranks as copies.
    """

    lineup: tuple[int, ...]


@dataclass(frozen=True)
class ReleaseNode:
    """End the agent of a retired node, and free its resources."""

    place: NodePlace


@dataclass(frozen=True)
class TakeStacks(AgentOrder[AgentStatus]):
    """Collect the Python stacks of all ranks as evidence. ``asked_at`` identifies the request."""

    asked_at: float


@dataclass(frozen=True)
class ReadHealth:
    """Let the active nodes' monitors look for faults now, because ``generation`` has failed."""

    generation: int


@dataclass(frozen=True)
class LaunchGeneration:
    """Fork the ranks of ``generation``.

    ``await_step``: the first step that no earlier generation finished.
    """

    generation: int
    restore: RestoreOrder
    await_step: int


@dataclass(frozen=True)
class ReadCatalog:
    """List the checkpoints in storage. ``asked_at`` identifies the request."""

    asked_at: float


@dataclass(frozen=True)
class StageCheckpoint(AgentOrder[AgentStatus]):
    """Read a checkpoint into shared memory on every node and verify it."""

    long = True
    url: str


@dataclass(frozen=True)
class UnstageCheckpoints(AgentOrder[AgentStatus]):
    """Free the memory of staged checkpoints after the ranks have restored."""


@dataclass(frozen=True)
class FetchState:
    """Send each node that still needs it its part of ``restore_plan.plan_fetches``."""

    generation: int


@dataclass(frozen=True)
class AllowRestore(AgentOrder[AgentStatus]):
    """Let the waiting ranks of ``generation`` read their state, and remove newer snapshots."""

    generation: int


@dataclass(frozen=True)
class StoreOutputs(AgentOrder[OutputsResult]):
    """Copy the outputs that the ranks of ``generation`` have left to storage."""

    long = True
    generation: int


RankAction = StopRanks | TerminateRanks | KillRank | PauseRanks | TakeStacks | LaunchGeneration
StateAction = ReadCatalog | StageCheckpoint | UnstageCheckpoints | FetchState | AllowRestore
CoordinatorAction = (
    RankAction
    | StateAction
    | ChangeActiveNodes
    | ReleaseNode
    | ReadHealth
    | StoreOutputs
    | CheckpointOrder
    | CheckpointTask
)
