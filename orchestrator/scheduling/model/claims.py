"""What the scheduler saves with a job. PURE values. Times are Unix seconds."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from orchestrator.nodes.model.node_history import NodeHistory
from workers.contract.messages import Incident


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
