"""PURE: checkpoint actions of a coordinator, and their results.

``checkpointing`` decides their sequence.

``UnpinSnapshots`` is repeated until the pins are gone. ``RequestCheckpoint`` is sent once; if it is
lost, a later step is requested. Tasks take longer: each runs once and ends with one result.
"""

from __future__ import annotations

from dataclasses import dataclass

from workers.contract.agent_messages import CatalogEntry, ShareRepair
from workers.contract.messages import CheckpointRecord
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
    # (generation, step) of the last failed save; a thread may still write its files.
    failed: tuple[int, int] = (-1, 0)
    failures: int = 0  # failed saves in a row
    retry_at: float = 0.0  # earliest next save
    # URL of the last checkpoint that was read back, whatever its result.
    read_back: str | None = None
