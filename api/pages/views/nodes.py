"""What the pages show about nodes: who needs a person, the heat map, and the cluster's capacity.

A condition is a finding about a node's health. The node's monitor has ``reported`` it, or the
server has ``found`` it. Its action says what follows, from a mere record up to a drain. A node is
one machine, with one or more Ray workers.

PURE.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import zip_longest
from urllib.parse import quote

from api.pages.charts.strips import CapacitySummary
from orchestrator.core.nodes.advice import NodeStatus
from orchestrator.core.nodes.records import NodeRecord
from orchestrator.services.node_service import NodeView
from workers.contract.health import HealthAction, Usage

SHADES = (5, 40, 70, 88)  # percent at which the next darker shade begins
COMMAND = re.compile(r"run `keepstep node (drain|uncordon|check|clear) [^`]*`")
SHAPES = {
    NodeStatus.HEALTHY: "ready",
    NodeStatus.WARNING: "warning",
    NodeStatus.CORDONED: "cordoned",
    NodeStatus.DRAINING: "draining",
    NodeStatus.DRAINED: "cordoned",
    NodeStatus.LOST: "unreachable",
}


class NodeUrgency(IntEnum):
    NEEDS_YOU = 0
    NOTABLE = 1
    FINE = 2


@dataclass(frozen=True)
class HeatMapCell:
    """One square of the heat map. ``style``: its class in the stylesheet."""

    style: str
    text: str


@dataclass(frozen=True)
class NodeRow:
    """A node on a page.

    ``shape``: the symbol of its status. ``host``: cells for its CPU and memory.
    """

    view: NodeView
    path: str
    urgency: NodeUrgency
    shape: str
    usage: Usage
    gpus: dict[int, HeatMapCell]
    host: dict[str, HeatMapCell]
    remedy: list[tuple[str, str]]


def rate_urgency(record: NodeRecord) -> NodeUrgency:
    """Return how urgently a person should look at the node."""
    conditions = record.reported + record.found
    has_problem = any(condition.action is not HealthAction.RECORD for condition in conditions)
    if not record.reachable or record.lacks_storage:
        return NodeUrgency.NEEDS_YOU
    if record.automatic:  # KeepStep itself has cordoned it
        return NodeUrgency.NOTABLE if record.automatic.is_drill else NodeUrgency.NEEDS_YOU
    # A fault is a problem that calls for a cordon or a drain, and that no person has overruled.
    if has_problem and record.faults:
        return NodeUrgency.NEEDS_YOU
    if has_problem or record.cordon:
        return NodeUrgency.NOTABLE
    return NodeUrgency.FINE


def matches_search(record: NodeRecord, text: str) -> bool:
    """Return whether the node's name, a condition or a cordon contains ``text``, in any case."""
    conditions = [
        f"{condition.type} {condition.reason} {condition.message}"
        for condition in record.reported + record.found
    ]
    cordons = [f"{cordon.owner} {cordon.reason}" for cordon in record.cordons]
    return text.lower() in " ".join([record.name, *conditions, *cordons]).lower()


def summarize_capacity(records: Sequence[NodeRecord]) -> CapacitySummary:
    """Count each node's GPUs by their use, or its CPUs if the cluster has no GPU.

    A CPU that is partly held counts as used.
    """
    on_gpus = any(node.gpus for record in records for node in record.workers)
    nodes = {}
    total = Counter[str]()
    for record in records:
        size = sum(int(node.gpus if on_gpus else node.cpus) for node in record.workers)
        idle = sum(int(node.free_gpus if on_gpus else node.free_cpus) for node in record.workers)
        if not size:
            continue
        # The keys are those of ``strips.USES``: "none" means lost, and "sick" means idle but out of
        # service.
        if not record.reachable:
            nodes[record.name] = {"none": size}
        elif record.takes_jobs:
            nodes[record.name] = {"used": size - idle, "free": idle}
        else:
            nodes[record.name] = {"used": size - idle, "sick": idle}
        for use, count in nodes[record.name].items():
            total[use] += count
    return CapacitySummary("GPU" if on_gpus else "CPU", nodes, total)


def shade_cell(percent: float | None) -> HeatMapCell:
    """Return the heat map's cell for a utilization: the higher, the darker."""
    if percent is None or not math.isfinite(percent):
        return HeatMapCell("blank", "\N{EN DASH}")
    return HeatMapCell(f"u{bisect_right(SHADES, percent)}", f"{percent:.0f}")


def build_gpu_cells(record: NodeRecord, usage: Usage) -> dict[int, HeatMapCell]:
    """Return a cell for each GPU that Ray or the monitor knows, by index."""
    gpu_count = sum(node.gpus for node in record.workers)
    busy_percents: dict[int, float | None] = dict.fromkeys(range(gpu_count))
    for gpu in usage.gpus:
        busy_percents[gpu.index] = gpu.busy_percent
    # The worst condition comes first, so in reverse it overwrites the others of its GPU.
    worst_actions = {
        condition.subject: condition.action for condition in reversed(record.conditions)
    }
    return {
        index: _mark_cell(shade_cell(busy_percents[index]), worst_actions.get(f"GPU {index}"))
        for index in sorted(busy_percents)
    }


def _mark_cell(cell: HeatMapCell, action: HealthAction | None) -> HeatMapCell:
    """Mark a GPU's cell as warned or faulty, by the ``action`` of its worst condition."""
    if action is None or action is HealthAction.RECORD:
        return cell
    # A cell's first argument has its CSS classes. "u4" is the shade of a busy GPU, "hot" gives it
    # the warning color, and "gone" is the color of a fault.
    if action is HealthAction.WARN:
        return HeatMapCell("u4 hot", f"{cell.text}!")
    return HeatMapCell("gone", "fault")


def node_page_path(record: NodeRecord) -> str:
    """Return the address of a node's page.

    It has the Ray id if the name cannot be part of a path.
    """
    is_unusable = "/" in record.name or not record.name.strip(".")
    return f"/nodes/{record.seen.id if is_unusable else quote(record.name)}"


def list_node_actions(record: NodeRecord) -> list[str]:
    """Return the actions that make sense now.

    Cordon is the mildest and comes first, because Enter picks the first.
    """
    possible = {
        "cordon": True,
        "drain": True,
        "uncordon": record.cordon,
        "check": record.is_worker,
        "clear": record.conditions,
    }
    return [action for action, applies in possible.items() if applies]


def split_remedy(view: NodeView) -> list[tuple[str, str]]:
    """Split the node's advice at its `keepstep node` commands, so that links can replace them.

    Each pair is (text, the action of the command after it). In the last pair, the action is "".
    """
    pieces = COMMAND.split(view.advice.remedy) if view.advice.remedy else []
    texts = pieces[::2]
    actions = pieces[1::2]  # re.split puts what the pattern captures between the texts
    return list(zip_longest(texts, actions, fillvalue=""))


def build_node_row(view: NodeView, usage: Usage | None) -> NodeRow:
    record = view.record
    usage = usage or Usage()
    # A reachable node that needs a person gets its own symbol. Other nodes get that of their
    # status.
    shape = (
        "quarantined"
        if record.reachable and rate_urgency(record) is NodeUrgency.NEEDS_YOU
        else SHAPES[view.advice.status]
    )
    host = {"CPU": shade_cell(usage.cpu_percent), "Memory": shade_cell(usage.memory_percent)}
    return NodeRow(
        view,
        node_page_path(record),
        rate_urgency(record),
        shape,
        usage,
        build_gpu_cells(record, usage),
        host,
        split_remedy(view),
    )
