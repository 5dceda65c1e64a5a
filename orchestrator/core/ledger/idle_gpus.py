"""Counts the GPU time that no job held. PURE.

Invariant: time in which no server watched the nodes is unknown. It counts neither as idle nor as
used.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from orchestrator.core.ledger.prices import HourlyRate
from orchestrator.core.model.entities import Attempt, DesiredNodeState, Node, NodeState
from orchestrator.core.model.periods import HOUR
from orchestrator.core.model.states import AttemptState

MAX_GAP_S = 30.0  # a longer pause between two looks at the nodes is unknown time
LabelPairs = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class GpuCapacity:
    """The GPUs of nodes with the same labels, as a count or, multiplied by time, in GPU seconds.

    ``cordoned`` is a part of ``idle``. ``watched`` is 1 in a count, and so adds up to the seconds
    in which a server watched the nodes. Only the entry without labels has it.
    """

    gpus: float = 0.0
    idle: float = 0.0
    cordoned: float = 0.0
    watched: float = 0.0

    def plus(self, other: GpuCapacity, times: float = 1.0) -> GpuCapacity:
        """Return ``self + times * other``, field by field."""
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
    """Count the total, idle and cordoned GPUs of all reachable nodes, by the nodes' labels.

    A GPU is idle unless a job holds it. A job holds the GPUs that it pays for, including those of
    its spare nodes.
    """
    held_gpus = Counter[str]()
    for attempt in attempts:
        if attempt.state is not AttemptState.ENDED:
            # The indexes of the nodes that are lost or have left the attempt.
            gone = attempt.meter.gone if attempt.meter else ()
            for node_id in {place.node_id for place in attempt.nodes if place.index not in gone}:
                held_gpus[node_id] += attempt.gpus_per_node
    # Callers multiply the counts by seconds, so this 1 adds up to the time that we have watched.
    by_labels: dict[LabelPairs, GpuCapacity] = {(): GpuCapacity(watched=1)}
    for node in nodes:
        if node.gpus and node.state is NodeState.READY:
            labels = tuple(sorted(node.labels.items()))
            idle = max(0, node.gpus - held_gpus[node.id])
            cordoned = 0 if node.desired is DesiredNodeState.SCHEDULABLE else idle
            of_node = GpuCapacity(node.gpus, idle, cordoned)
            by_labels[labels] = by_labels.get(labels, GpuCapacity()).plus(of_node)
    return by_labels


def add_capacity_time(
    hours: CapacityByHour, gpus: dict[LabelPairs, GpuCapacity], start: float, end: float
) -> CapacityByHour:
    """Return ``hours`` plus the GPU seconds of ``gpus`` from ``start`` to ``end`` (Unix seconds).

    Add nothing if that time is too long to know what happened in it.
    """
    result = dict(hours)
    if not 0 < end - start <= MAX_GAP_S:
        return result
    # So short a time crosses at most one full hour. Split it there.
    split_at = max(start, end // HOUR * HOUR)
    for part_start, seconds in ((start, split_at - start), (split_at, end - split_at)):
        if not seconds:
            continue
        hour_start = part_start // HOUR * HOUR
        for labels, count in gpus.items():
            key = (hour_start, labels)
            result[key] = result.get(key, GpuCapacity()).plus(count, times=seconds)
    return result


def sum_idle_time(priced: Iterable[tuple[GpuCapacity, HourlyRate]]) -> IdleGpuTime:
    """Return the idle, cordoned and total GPU hours, and what the idle ones cost.

    Each item has the GPU seconds of one kind of node, and the hourly rate of one of its GPUs. The
    cost is None if no GPU has a price. A missing price is named only if such GPUs were idle.
    """
    total = GpuCapacity()
    costs = []
    missing_prices = frozenset[str]()
    for gpu_seconds, rate in priced:
        total = total.plus(gpu_seconds)
        if gpu_seconds.gpus and rate.hourly is not None:
            costs.append(gpu_seconds.idle / HOUR * rate.hourly)
        if gpu_seconds.idle:
            missing_prices |= rate.missing
    return IdleGpuTime(
        total.idle / HOUR,
        total.cordoned / HOUR,
        total.gpus / HOUR,
        total.watched,
        sum(costs) if costs else None,
        missing_prices,
    )
