"""Answers about nodes, their health, and the status of the whole cluster."""

from __future__ import annotations

from typing import Annotated, Literal, TypedDict

from keepstep.schemas.formats import SchemaKeywords, Time
from keepstep.schemas.jobs import JobState

NodeState = Literal["READY", "UNREACHABLE"]
NodeStatus = Literal["healthy", "warning", "cordoned", "draining", "drained", "lost"]
DesiredNodeState = Literal["schedulable", "cordoned", "draining"]
CheckLevel = Literal["quick", "load"]
CheckStatus = Literal["passed", "failed", "skipped", "busy", "unknown"]


class Condition(TypedDict):
    """One fact about a node's health."""

    type: Annotated[str, SchemaKeywords(examples=["XidFatal"])]
    subject: str
    """The part of the node, such as `GPU 3`. Empty for the whole node."""
    status: Literal["true", "unknown"]
    """`unknown`: it held when its signal could last be read."""
    reason: str
    """One word for programs."""
    message: str
    since: Time
    severity: Literal["info", "warning", "critical"]
    owner: Literal["monitor", "server"]
    """Who found it and ends it: the node's monitor, or the server."""
    action: Literal["record", "warn", "cordon", "drain"]
    """What it calls for."""
    evidence: str
    remedy: str
    latched: bool
    """true if it stays after its signal is gone, until a reboot or until you clear it."""


class Cordon(TypedDict):
    """An owner's request to keep jobs off a node."""

    wish: DesiredNodeState
    owner: str
    """`keepstep`, `the cloud`, or the person who asked."""
    reason: str
    at: Time
    deadline: Time | None
    """When the machine goes away. null unless this is a drain with a deadline."""


class CheckResult(TypedDict):
    """The result of one active check. ``message``: what was measured, or what went wrong."""

    name: str
    status: CheckStatus
    message: str
    seconds: float


class Check(TypedDict):
    """A finished check of a node."""

    level: CheckLevel
    status: CheckStatus
    """The worst of its results. `busy`: it left out a GPU that was in use."""
    at: Time
    results: list[CheckResult]


class GpuUsage(TypedDict):
    """None: the GPU does not report this value."""

    index: int
    name: str | None
    busy_percent: float | None
    memory_percent: float | None
    temperature_c: float | None
    power_w: float | None
    uuid: str | None
    job_id: str | None
    """The job whose ranks have this GPU. null if there is none, or if KeepStep cannot tell."""


class Usage(TypedDict):
    """The newest sample. None: unknown."""

    cpu_percent: float | None
    memory_percent: float | None
    disk_free_gb: float | None
    gpus: list[GpuUsage]


class NodeEvent(TypedDict):
    """One line in the history of a node or of the cluster."""

    at: Time
    reason: str
    message: str
    actor: str
    """`keepstep`, `the cloud`, or the person who asked."""


class Node(TypedDict):
    """A node of the cluster."""

    id: str
    """Ray's id. It changes each time the node starts."""
    name: str
    """Its machine's name. Workers of one name share their cordons, conditions, history and list of
    jobs.
    """
    address: str
    state: NodeState
    """What the cluster observes."""
    head: bool
    """true if it is also Ray's head. A head that runs no jobs is not listed."""
    cpus: float
    gpus: int
    gpu_type: str | None
    """The label `gpu_type`, else the type that Ray found. null if it is unknown, or the node has no
    GPUs.
    """
    memory_gb: float
    free_cpus: float
    free_gpus: float
    free_memory_gb: float
    labels: dict[str, str]
    stale: bool
    """true if this server cannot reach Ray, so the fields above are the last ones that
    were saved.
    """
    wish: DesiredNodeState
    """What people or KeepStep want: the strictest of `cordons`."""
    cordons: list[Cordon]
    """At most one by a person and one by KeepStep."""
    status: NodeStatus
    """State, wish and conditions in one word. `warning`: it has a problem, but takes jobs."""
    since: Time
    """When the problem or cordon began. For a healthy node, when it joined or was uncordoned."""
    why: str | None
    """Why it is not healthy, or that a healthy node with GPUs has `unavailable_checks`."""
    next_step: str | None
    """What happens next."""
    remedy: str | None
    """What you should do. null: nothing."""
    needs_action: bool
    """true if a person should look at it."""
    takes_jobs: bool
    """false if it is lost, cordoned, shutting down, or lacks the storage."""
    jobs: list[str]
    """Ids of the jobs on it."""
    conditions: list[Condition]
    """The worst comes first."""
    unavailable_checks: list[str]
    """The health checks that cannot work on this node, each as "what: why"."""
    commands: list[str]
    """Which of `KEEPSTEP_REPAIR_COMMAND` and `KEEPSTEP_CHECK_COMMAND` are set on this node."""
    repair: (
        Literal["waiting", "blocked", "evacuating", "running", "verifying", "succeeded", "failed"]
        | None
    )
    """The state of its automatic repair. `blocked` and `failed` need a person."""
    pending_check: CheckLevel | None
    """The check that is due or running."""
    last_check: Check | None
    usage: Usage | None
    """Its monitor's newest sample. null if there is none."""
    history: list[NodeEvent] | None
    """The newest 100 events, oldest first. null in lists."""


class Alarm(TypedDict):
    """A problem of the whole cluster that needs a person."""

    reason: str
    """`BreakerTripped`, `NoNodeLeft` or `HeadUnhealthy`."""
    message: str
    since: Time


class Cluster(TypedDict):
    """What concerns all nodes together."""

    alarms: list[Alarm]
    history: list[NodeEvent]
    """The newest 100 alarms and resets, oldest first."""
    failures: int
    """Incidents of the last 30 days, without drills and errors of scripts."""
    node_hours: float
    """How long jobs held nodes in those days."""


class Invitation(TypedDict):
    """How machines join the cluster. Keep it as secret as an admin's token."""

    command: str
    """The line to run on each machine."""
    url: str
    """The server's address in that line."""
    token: str
    """The join token in that line."""
    expires_at: Time
    """Machines that have joined by then stay."""


class StatusItem(TypedDict):
    """One outage or problem. Many alike ones are folded into one item."""

    message: str
    """What happened, and what to do. Text in double quotes comes from a job."""
    at: Time
    link: str
    """The path of the page with the details."""
    nodes: list[str]
    job_ids: list[str]


class GpuHolder(TypedDict):
    """The GPUs that one user holds in one project."""

    project: str
    user: str
    gpus: int
    jobs: list[str]
    """Their names, the largest first."""


class Status(TypedDict):
    """The cluster at a glance. It has only the jobs that you may view."""

    needs_action: list[StatusItem]
    """What needs a person now, the most urgent first. A failed job stays until you run it again, or
    until it ended before `since`.
    """
    handled: list[StatusItem]
    """What KeepStep has handled or is handling, the newest first."""
    since: Time
    jobs: dict[JobState, int]
    """How many jobs are in each state. Ended jobs count from `since`."""
    gpus: int
    free_gpus: int
    unavailable_gpus: int
    """Idle GPUs on nodes that take no jobs."""
    holders: list[GpuHolder]
    """Who holds the other GPUs, the most first."""
