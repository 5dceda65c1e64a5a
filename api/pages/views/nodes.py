"""Lays out the REST answers about nodes for the pages: groups, heat map and capacity. PURE."""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from urllib.parse import quote

from keepstep.schemas import Node

SHADES = (5, 40, 70, 88)  # percent at which the next darker shade begins
WARM_C = 75
HOT_C = 85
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
    temperature_c: float | None = None


@dataclass(frozen=True)
class CapacitySummary:
    """How many GPUs are "used", "free", "sick" or "lost"; CPUs if the cluster has no GPU."""

    unit: str
    total: Counter[str]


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
    on_gpus = any(node["gpus"] for node in workers)
    total = Counter[str]()
    for node in workers:
        size = int(node["gpus"] if on_gpus else node["cpus"])
        idle = int(node["free_gpus"] if on_gpus else node["free_cpus"])
        uses = {"used": size - idle, "free" if node["takes_jobs"] else "sick": idle}
        total.update(uses if node["state"] == "READY" else {"lost": size})
    return CapacitySummary("GPU" if on_gpus else "CPU", total)


def find_hottest_gpu(workers: Sequence[Node]) -> tuple[float, str] | None:
    """Return the highest temperature in °C, and the name of its node."""
    readings = [
        (gpu["temperature_c"], node["name"])
        for node in workers
        if node["usage"]
        for gpu in node["usage"]["gpus"]
        if gpu["temperature_c"] is not None
    ]
    return max(readings, default=None)


def shade_cell(
    percent: float | None, action: str = "record", temperature_c: float | None = None
) -> HeatMapCell:
    """Return the cell for a utilization. ``action``: that of the part's worst condition."""
    if action in ("cordon", "drain"):
        return HeatMapCell("gone", "fault", temperature_c)
    heat = ("", " warm", " hot")[bisect_right((WARM_C, HOT_C), temperature_c or 0)]
    style, text = "blank", "\N{EN DASH}"
    if percent is not None and math.isfinite(percent):
        style, text = f"u{bisect_right(SHADES, percent)}", f"{percent:.0f}"
    if action == "warn":
        style, text = "warned", f"{text}!"
    return HeatMapCell(style + heat, text, temperature_c)


def build_gpu_cells(node: Node) -> dict[int, HeatMapCell]:
    """Return a cell for each GPU that Ray or the monitor knows, by index."""
    readings: dict[int, tuple[float | None, float | None]]
    readings = dict.fromkeys(range(node["gpus"]), (None, None))
    for gpu in node["usage"]["gpus"] if node["usage"] else ():
        readings[gpu["index"]] = gpu["busy_percent"], gpu["temperature_c"]
    # The worst condition comes first, so in reverse it overwrites the others of its GPU.
    actions = {one["subject"]: one["action"] for one in reversed(node["conditions"])}
    return {
        index: shade_cell(percent, actions.get(f"GPU {index}", "record"), temperature_c)
        for index, (percent, temperature_c) in sorted(readings.items())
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
