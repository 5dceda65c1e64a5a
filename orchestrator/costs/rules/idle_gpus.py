"""Counts the GPUs that no job holds. PURE."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from keepstep import schemas
from orchestrator.costs.model.periods import HOUR
from orchestrator.costs.rules.prices import HourlyRate
from orchestrator.jobs.model.entities import Attempt
from orchestrator.jobs.model.states import AttemptState
from orchestrator.nodes.model.node import DesiredNodeState, Node, NodeState

LabelPairs = tuple[tuple[str, str], ...]


@dataclass
class GpuSeconds:
    """The time of the GPUs on nodes with the same labels. ``cordoned`` is a part of ``idle``.

    ``watched``: the seconds in which the server watched the nodes. Only the entry without labels
    has them.
    """

    gpus: float = 0.0
    idle: float = 0.0
    cordoned: float = 0.0
    watched: float = 0.0


def measure_gpus(
    nodes: Iterable[Node], attempts: Iterable[Attempt], seconds: float
) -> dict[LabelPairs, GpuSeconds]:
    """Return the GPU time of the reachable nodes in ``seconds``, by the nodes' labels.

    A GPU is idle unless a job pays for it, as it does for those of its spare nodes.
    """
    held_gpus = Counter[str]()
    for attempt in attempts:
        if attempt.state is not AttemptState.ENDED:
            gone = attempt.meter.gone if attempt.meter else ()
            for node_id in {place.node_id for place in attempt.nodes if place.index not in gone}:
                held_gpus[node_id] += attempt.gpus_per_node
    by_labels: dict[LabelPairs, GpuSeconds] = {(): GpuSeconds(watched=seconds)}
    for node in nodes:
        if node.gpus and node.state is NodeState.READY:
            total = by_labels.setdefault(tuple(sorted(node.labels.items())), GpuSeconds())
            idle_s = max(0, node.gpus - held_gpus[node.id]) * seconds
            total.gpus += node.gpus * seconds
            total.idle += idle_s
            total.cordoned += 0.0 if node.desired is DesiredNodeState.SCHEDULABLE else idle_s
    return by_labels


def sum_idle_time(priced: list[tuple[GpuSeconds, HourlyRate]]) -> schemas.Idle:
    """Sum up GPU time. Each item comes with the rate of one of its GPUs."""
    idle_hours = sum(time.idle for time, _ in priced) / HOUR
    all_hours = sum(time.gpus for time, _ in priced) / HOUR
    costs = [
        time.idle / HOUR * rate.hourly
        for time, rate in priced
        if time.gpus and rate.hourly is not None
    ]
    return schemas.Idle(
        gpu_hours=idle_hours,
        cordoned_gpu_hours=sum(time.cordoned for time, _ in priced) / HOUR,
        capacity_gpu_hours=all_hours,
        share=idle_hours / all_hours if all_hours else None,
        cost=sum(costs) if costs else None,
        missing_prices=sorted(
            {name for time, rate in priced if time.idle for name in rate.missing}
        ),
        recorded_seconds=sum(time.watched for time, _ in priced),
    )
