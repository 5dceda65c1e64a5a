"""PURE: the actions that a decision can ask of the coordinator. Each is safe to repeat."""

from __future__ import annotations

from dataclasses import dataclass

from workers.contract.agent_messages import (
    AgentStatus,
    OutputsResult,
    RestoreOrder,
)
from workers.contract.messages import NodePlace
from workers.contract.orders import AgentOrder
from workers.policy.model.checkpoint_actions import CheckpointOrder, CheckpointTask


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
