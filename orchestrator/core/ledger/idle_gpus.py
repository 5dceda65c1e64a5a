"""Counts the GPU time that no job held. PURE.

Invariant: time in which no server watched the nodes is unknown. It counts neither as idle nor as
used.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from orchestrator.core.ledger.prices import HourlyRate
from orchestrator.core.model.entities import Attempt, Node, NodeState, Wish
from orchestrator.core.model.periods import HOUR
from orchestrator.core.model.states import AttemptState

MAX_GAP_S = 30.0  # a longer pause between two looks at the nodes is unknown time
LabelPairs = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class GpuCapacity:
    """GPUs, or GPU seconds.

    ``cordoned`` is a part of ``idle``. ``watched``: 1, or seconds. Only the entry without labels
    has that.
    """

    gpus: float = 0.0
    idle: float = 0.0
    cordoned: float = 0.0
    watched: float = 0.0

    def plus(self, other: GpuCapacity, times: float = 1.0) -> GpuCapacity:
        return GpuCapacity(
            **{name: amount + times * getattr(other, name) for name, amount in vars(self).items()}
        )


# By the start of the hour, and the nodes' labels, which decide the price.
CapacityByHour = dict[tuple[float, LabelPairs], GpuCapacity]


@dataclass(frozen=True)
class IdleGpuTime:
    """The GPU time of the cluster within ``watched_s``.

    ``cost``: of the idle GPUs that have a price; None if none has.
    """

    gpu_hours: float
    cordoned_gpu_hours: float
    capacity_gpu_hours: float
    watched_s: float
    cost: float | None = None
    missing_prices: frozenset[str] = frozenset()

    @property
    def share(self) -> float | None:
        return self.gpu_hours / self.capacity_gpu_hours if self.capacity_gpu_hours else None


@dataclass(frozen=True)
class IdleGpuReport:
    """The GPU time that no job held in a period.

    ``days``: by date, without those that no server watched. ``unknown_s``: the part of the period
    that no server watched.
    """

    total: IdleGpuTime
    unknown_s: float
    days: dict[str, IdleGpuTime] = field(default_factory=dict)


def count_gpus(nodes: Iterable[Node], attempts: Iterable[Attempt]) -> dict[LabelPairs, GpuCapacity]:
    """Count the GPUs of all reachable nodes by their labels.

    A job holds what its ledger books, including spare nodes.
    """
    held = Counter[str]()
    for attempt in attempts:
        if attempt.state is not AttemptState.ENDED:
            gone = attempt.meter.gone if attempt.meter else ()
            held.update(
                {
                    place.node_id: attempt.gpus_per_node
                    for place in attempt.nodes
                    if place.index not in gone
                }
            )
    found: dict[LabelPairs, GpuCapacity] = {(): GpuCapacity(watched=1)}
    for node in nodes:
        if node.gpus and node.state is NodeState.READY:
            labels = tuple(sorted(node.labels.items()))
            idle = max(0, node.gpus - held[node.id])
            found[labels] = found.get(labels, GpuCapacity()).plus(
                GpuCapacity(node.gpus, idle, idle * (node.wish is not Wish.SCHEDULABLE))
            )
    return found


def add_capacity_time(
    hours: CapacityByHour, gpus: dict[LabelPairs, GpuCapacity], start: float, end: float
) -> CapacityByHour:
    """Add the time from ``start`` to ``end`` (Unix seconds), unless it is too long to know what
    happened in it.
    """
    result = dict(hours)
    if 0 < end - start <= MAX_GAP_S:
        cut = max(start, end // HOUR * HOUR)
        for at, seconds in ((start, cut - start), (cut, end - cut)):
            for labels, count in gpus.items() if seconds else ():
                key = (at // HOUR * HOUR, labels)
                result[key] = result.get(key, GpuCapacity()).plus(count, seconds)
    return result


def sum_idle_time(priced: Iterable[tuple[GpuCapacity, HourlyRate]]) -> IdleGpuTime:
    """Sum up GPU seconds. Each rate is that of one GPU."""
    whole = GpuCapacity()
    costs = []
    missing = frozenset[str]()
    for seconds, rate in priced:
        whole = whole.plus(seconds)
        if seconds.gpus and rate.hourly is not None:
            costs.append(seconds.idle / HOUR * rate.hourly)
        if seconds.idle:
            missing |= rate.missing
    return IdleGpuTime(
        whole.idle / HOUR,
        whole.cordoned / HOUR,
        whole.gpus / HOUR,
        whole.watched,
        sum(costs) if costs else None,
        missing,
    )
