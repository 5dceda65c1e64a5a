"""Lays out the REST answers about nodes for the pages: groups, heat map and capacity. PURE."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from urllib.parse import quote

from api.pages.charts.strips import CapacitySummary
from keepstep.schemas import Node

SHADES = (5, 40, 70, 88)  # percent at which the next darker shade begins
SHAPES = {"healthy": "ready", "drained": "cordoned", "lost": "unreachable"}  # else the status


class NodeUrgency(IntEnum):
    NEEDS_YOU = 0
    NOTABLE = 1
    FINE = 2


@dataclass(frozen=True)
class HeatMapCell:
    """One square of the heat map. ``style``: its classes in the stylesheet."""

    style: str
    text: str


@dataclass(frozen=True)
class NodeRow:
    """A node on a page. ``shape``: the symbol of its status. ``host``: its CPU and memory."""

    node: Node
    path: str
    urgency: NodeUrgency
    shape: str
    gpus: dict[int, HeatMapCell]
    host: dict[str, HeatMapCell]


def rate_urgency(node: Node) -> NodeUrgency:
    if node["needs_action"]:
        return NodeUrgency.NEEDS_YOU
    return NodeUrgency.FINE if node["status"] == "healthy" else NodeUrgency.NOTABLE


def matches_search(node: Node, text: str) -> bool:
    """Return whether the node's name, a condition or a cordon contains ``text``, in any case."""
    conditions = [f"{one['type']} {one['reason']} {one['message']}" for one in node["conditions"]]
    cordons = [f"{one['owner']} {one['reason']}" for one in node["cordons"]]
    return text.lower() in " ".join([node["name"], *conditions, *cordons]).lower()


def summarize_capacity(workers: Sequence[Node]) -> CapacitySummary:
    """Count each node's GPUs by the keys of ``strips.USES``, or its CPUs if no node has a GPU."""
    on_gpus = any(node["gpus"] for node in workers)
    uses_by_name: dict[str, Counter[str]] = {}
    for node in workers:
        size = int(node["gpus"] if on_gpus else node["cpus"])
        idle = int(node["free_gpus"] if on_gpus else node["free_cpus"])
        uses = {"used": size - idle, "free" if node["takes_jobs"] else "sick": idle}
        if size:
            counts = uses_by_name.setdefault(node["name"], Counter())
            counts.update(uses if node["state"] == "READY" else {"none": size})
    total = sum(uses_by_name.values(), Counter[str]())
    return CapacitySummary("GPU" if on_gpus else "CPU", dict(uses_by_name), total)


def shade_cell(percent: float | None, action: str = "record") -> HeatMapCell:
    """Return the cell for a utilization. ``action``: that of the part's worst condition."""
    if action in ("cordon", "drain"):
        return HeatMapCell("gone", "fault")
    if percent is None or not math.isfinite(percent):
        cell = HeatMapCell("blank", "\N{EN DASH}")
    else:
        cell = HeatMapCell(f"u{bisect_right(SHADES, percent)}", f"{percent:.0f}")
    return HeatMapCell("u4 hot", f"{cell.text}!") if action == "warn" else cell


def build_gpu_cells(node: Node) -> dict[int, HeatMapCell]:
    """Return a cell for each GPU that Ray or the monitor knows, by index."""
    percents: dict[int, float | None] = dict.fromkeys(range(node["gpus"]))
    if node["usage"]:
        percents |= {gpu["index"]: gpu["busy_percent"] for gpu in node["usage"]["gpus"]}
    # The worst condition comes first, so in reverse it overwrites the others of its GPU.
    actions = {one["subject"]: one["action"] for one in reversed(node["conditions"])}
    return {
        index: shade_cell(percents[index], actions.get(f"GPU {index}", "record"))
        for index in sorted(percents)
    }


def node_page_path(name: str, ray_id: str) -> str:
    """Return the address of a node's page. It has the Ray id if the name does not fit a path."""
    is_unusable = "/" in name or not name.strip(".")
    return f"/nodes/{ray_id if is_unusable else quote(name)}"


def list_node_actions(node: Node) -> list[str]:
    """Return the actions that make sense now. The mildest comes first, because Enter picks it."""
    possible = {
        "cordon": True,
        "drain": True,
        "uncordon": node["cordons"],
        "check": node["state"] == "READY" and node["cpus"],
        "clear": node["conditions"],
    }
    return [action for action, applies in possible.items() if applies]


def build_node_row(node: Node) -> NodeRow:
    usage = node["usage"]
    is_sick = node["needs_action"] and node["state"] == "READY"
    return NodeRow(
        node,
        node_page_path(node["name"], node["id"]),
        rate_urgency(node),
        "quarantined" if is_sick else SHAPES.get(node["status"], node["status"]),
        build_gpu_cells(node),
        host={
            "CPU": shade_cell(usage["cpu_percent"] if usage else None),
            "Memory": shade_cell(usage["memory_percent"] if usage else None),
        },
    )
