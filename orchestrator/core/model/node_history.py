"""What a job remembers about its nodes and its speed, over all attempts.

PURE values. ``trial_moves`` and ``slowdowns`` have the rules.

``trained_s`` is a time on the job's own clock, which runs only during new steps. Other times are
Unix seconds.
"""

from __future__ import annotations

from dataclasses import dataclass

from workers.contract.messages import NodePlace


@dataclass(frozen=True)
class CrashRecord:
    node_id: str
    at: float
    trained_s: float


@dataclass(frozen=True)
class SpeedSamples:
    """Median step times in seconds, oldest first, of one stage with one number of ranks."""

    ranks: int = 0
    trained_s: float = 0.0  # at the newest sample
    steps: float = 0.0  # likewise
    step_times: tuple[float, ...] = ()
    usual_s: float | None = None  # the best step time that has lasted, since the last slowdown
    slow_node_id: str | None = None
    lost_s: float = 0.0  # the time that waiting for that node has cost


@dataclass(frozen=True)
class TrialMove:
    """The job wants to leave ``node``, which has ``rank``.

    Once it has a ``successor``, the job shows whether that has helped.
    """

    node: NodePlace
    rank: int
    proof_s: float  # this much training without trouble shows that the job is well
    slow_step_s: float | None = None  # None: the trouble is crashes
    successor: NodePlace | None = None
    trained_s: float = 0.0  # at the move; until then, when a slow job asked for it
    is_wait_reported: bool = False

    @property
    def is_for_speed(self) -> bool:
        return self.slow_step_s is not None


@dataclass(frozen=True)
class MoveResult:
    """The outcome of a trial move.

    ``node_id``: the node that the job left if the move ``has_helped``, else its successor.
    """

    node_id: str
    at: float
    is_for_speed: bool
    has_helped: bool


@dataclass(frozen=True)
class NodeHistory:
    """What a job remembers about its nodes and speed, over all attempts."""

    crashes: tuple[CrashRecord, ...] = ()
    incidents_seen: tuple[int, int, int] = (0, 0, 0)  # key of the newest one in ``crashes``
    speed: SpeedSamples = SpeedSamples()
    move: TrialMove | None = None
    results: tuple[MoveResult, ...] = ()

    @property
    def avoided(self) -> frozenset[str]:
        """Ids of the nodes that the job takes only if no others are free."""
        blamed = frozenset(result.node_id for result in self.results if result.has_helped)
        return blamed | {self.move.node.node_id} if self.move else blamed
