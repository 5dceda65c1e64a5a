"""What the pages show about nodes: who needs a person, the heat map, and the cluster's capacity.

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
    has_problem = any(
        condition.action is not HealthAction.RECORD for condition in record.reported + record.found
    )
    if (
        not record.reachable
        or record.automatic
        or record.lacks_storage
        or (has_problem and record.faults)
    ):
        return NodeUrgency.NEEDS_YOU
    return NodeUrgency.NOTABLE if has_problem or record.cordon else NodeUrgency.FINE


def matches_search(record: NodeRecord, text: str) -> bool:
    """Return whether the node's name, a condition or a cordon contains ``text``, in any case."""
    conditions = [f"{c.type} {c.reason} {c.message}" for c in record.reported + record.found]
    cordons = [f"{cordon.owner} {cordon.reason}" for cordon in record.cordons]
    return text.lower() in " ".join([record.name, *conditions, *cordons]).lower()


def summarize_capacity(records: Sequence[NodeRecord]) -> CapacitySummary:
    """Count what jobs hold and what is left. A part of a CPU counts as a whole one."""
    on_gpus = any(node.gpus for record in records for node in record.workers)
    nodes = {}
    total = Counter[str]()
    for record in records:
        size = sum(int(node.gpus if on_gpus else node.cpus) for node in record.workers)
        idle = sum(int(node.free_gpus if on_gpus else node.free_cpus) for node in record.workers)
        if size:
            nodes[record.name] = (
                {"used": size - idle, "free" if record.takes_jobs else "sick": idle}
                if record.reachable
                else {"none": size}
            )
            for use, count in nodes[record.name].items():
                total[use] += count
    return CapacitySummary("GPU" if on_gpus else "CPU", nodes, total)


def shade_cell(percent: float | None) -> HeatMapCell:
    if percent is None or not math.isfinite(percent):
        return HeatMapCell("blank", "\N{EN DASH}")
    return HeatMapCell(f"u{bisect_right(SHADES, percent)}", f"{percent:.0f}")


def build_gpu_cells(record: NodeRecord, usage: Usage) -> dict[int, HeatMapCell]:
    """Return a cell for each GPU that Ray or the monitor knows, by index."""
    busy = dict.fromkeys(range(sum(node.gpus for node in record.workers))) | {
        gpu.index: gpu.busy_percent for gpu in usage.gpus
    }
    worst = {condition.subject: condition.action for condition in reversed(record.conditions)}
    return {
        index: _mark_cell(shade_cell(busy[index]), worst.get(f"GPU {index}"))
        for index in sorted(busy)
    }


def _mark_cell(cell: HeatMapCell, action: HealthAction | None) -> HeatMapCell:
    if action is None or action is HealthAction.RECORD:
        return cell
    return (
        HeatMapCell("u4 hot", f"{cell.text}!")
        if action is HealthAction.WARN
        else HeatMapCell("gone", "fault")
    )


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
    """Split what to do into pairs of a text and the action that follows it, so that links can
    replace commands.

    The last has no action.
    """
    pieces = COMMAND.split(view.advice.remedy) if view.advice.remedy else []
    return list(zip_longest(pieces[::2], pieces[1::2], fillvalue=""))


def build_node_row(view: NodeView, usage: Usage | None) -> NodeRow:
    record = view.record
    usage = usage or Usage()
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
