"""Answers about nodes and their health."""

from __future__ import annotations

from typing import Literal, TypedDict

NodeState = Literal["READY", "UNREACHABLE"]
NodeStatus = Literal["healthy", "warning", "cordoned", "draining", "drained", "lost"]
Wish = Literal["schedulable", "cordoned", "draining"]
CheckLevel = Literal["quick", "load"]
CheckStatus = Literal["passed", "failed", "skipped", "unknown"]


class Condition(TypedDict):
    """One fact about a node's health."""

    type: str
    subject: str
    status: Literal["true", "unknown"]
    reason: str
    message: str
    since: str
    severity: Literal["info", "warning", "critical"]
    owner: Literal["monitor", "server"]
    action: Literal["record", "warn", "cordon", "drain"]
    evidence: str
    remedy: str
    latched: bool


class Cordon(TypedDict):
    """An owner's wish to keep jobs off a node."""

    wish: Wish
    owner: str
    reason: str
    at: str


class CheckResult(TypedDict):
    """One part of a check."""

    name: str
    status: CheckStatus
    message: str
    seconds: float


class Check(TypedDict):
    """A finished check of a node."""

    level: CheckLevel
    status: CheckStatus
    at: str
    results: list[CheckResult]


class GpuUsage(TypedDict):
    """The newest sample of one GPU."""

    index: int
    name: str | None
    busy_percent: float | None
    memory_percent: float | None
    temperature_c: float | None
    power_w: float | None


class WarmUsage(TypedDict):
    """A warm launcher of a node."""

    framework: str
    ready: bool
    memory_mb: int


class Usage(TypedDict):
    """The newest sample of a node."""

    cpu_percent: float | None
    memory_percent: float | None
    disk_free_gb: float | None
    gpus: list[GpuUsage]
    warm_launchers: list[WarmUsage]


class NodeEvent(TypedDict):
    """One line in the history of a node or of the cluster."""

    at: str
    reason: str
    message: str
    actor: str


class Node(TypedDict):
    """A machine of the cluster."""

    id: str
    name: str
    address: str
    state: NodeState
    head: bool
    cpus: float
    gpus: int
    memory_gb: float
    free_cpus: float
    free_gpus: float
    free_memory_gb: float
    labels: dict[str, str]
    stale: bool
    wish: Wish
    cordons: list[Cordon]
    status: NodeStatus
    since: str
    why: str | None
    next_step: str | None
    remedy: str | None
    jobs: list[str]
    conditions: list[Condition]
    pending_check: CheckLevel | None
    last_check: Check | None
    usage: Usage | None
    history: list[NodeEvent] | None


class Alarm(TypedDict):
    """A problem of the whole cluster that needs a person."""

    reason: str
    message: str
    since: str


class Cluster(TypedDict):
    """What concerns all nodes together."""

    alarms: list[Alarm]
    history: list[NodeEvent]
