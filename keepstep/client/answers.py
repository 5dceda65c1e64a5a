"""What the server answers: dictionaries with the names and types of the REST API.

The description of each field is in the OpenAPI document of the server, at /docs. Times are ISO 8601 in UTC with Z.
"""

from __future__ import annotations

from typing import Any, Literal, TypedDict

JobState = Literal["PENDING", "STARTING", "RUNNING", "RECOVERING", "SUSPENDED", "CANCELLING", "SUCCEEDED", "FAILED", "CANCELLED"]
AttemptState = Literal["PLANNED", "ACTIVE", "ENDING", "REMOVING", "ENDED"]
Outcome = Literal["SUCCEEDED", "FAILED", "LOST", "STOPPED"]
RankState = Literal["LAUNCHED", "RUNNING", "EXITED"]
RankPhase = Literal["start", "restore", "compile", "step", "eval", "save", "done", "paused"]
FailureClass = Literal["user_error", "out_of_memory", "disk_full", "infrastructure", "unknown"]
Source = Literal["memory", "peer", "storage", "none"]
NodeState = Literal["READY", "UNREACHABLE"]
NodeStatus = Literal["healthy", "warning", "cordoned", "draining", "drained", "lost"]
Wish = Literal["schedulable", "cordoned", "draining"]
CheckLevel = Literal["quick", "load"]
CheckStatus = Literal["passed", "failed", "skipped", "unknown"]


class FieldProblem(TypedDict):
    """One bad field."""

    field: str
    message: str


class Problem(TypedDict):
    """An error. ``code`` is stable; ``errors`` has one entry for each bad field."""

    type: str
    title: str
    status: int
    code: str
    detail: str
    errors: list[FieldProblem]


class Budget(TypedDict):
    """Failures within the window, and how many of them may be followed by a restart."""

    used: int
    limit: int


class CheckpointProgress(TypedDict):
    """A checkpoint that is being written."""

    step: int
    bytes: int
    total_bytes: int


class Origin(TypedDict):
    """The checkpoint of another job that a job starts from."""

    job_id: str
    step: int
    url: str


class Job(TypedDict):
    """A job."""

    id: str
    name: str
    state: JobState
    reason: str
    message: str
    spec: dict[str, Any]
    priority: int
    labels: dict[str, str]
    attempt: int
    generation: int
    step: int | None
    best_step: int | None
    metrics: dict[str, float | str]
    restarts: int
    budgets: dict[FailureClass, Budget]
    world_size: int
    created_at: str
    started_at: str | None
    ended_at: str | None
    parent: str | None
    origin: Origin | None
    suspended_at: str | None
    checkpoint_step: int | None
    unreachable_since: str | None
    checkpoint_progress: CheckpointProgress | None
    estimated_end_at: str | None
    estimated_start_at: str | None


class NodeRef(TypedDict):
    """A node of an attempt."""

    index: int
    node_id: str
    name: str


class Attempt(TypedDict):
    """One placement of a job on nodes."""

    attempt: int
    state: AttemptState
    outcome: Outcome | None
    reason: str
    message: str
    nodes: list[NodeRef]
    generation: int
    created_at: str
    started_at: str | None
    ended_at: str | None


class StepShares(TypedDict):
    """How a rank's recent steps divide up. None: KeepStep cannot measure it."""

    compute: float
    data_wait: float | None
    communication: float | None
    checkpoint: float


class Rank(TypedDict):
    """One training process of the newest attempt."""

    rank: int
    local_rank: int
    node_index: int
    node_id: str
    node_name: str
    generation: int
    pid: int | None
    state: RankState
    phase: RankPhase | None
    phase_at: str | None
    step: int | None
    step_at: str | None
    step_seconds: float | None
    own_work_seconds: float | None
    shares: StepShares | None
    exit_code: int | None
    signal: int | None
    started_at: str | None
    ended_at: str | None
    error: dict[str, str] | None


_Blame = TypedDict("_Blame", {"class": FailureClass})  # no class can have a field of this name


class Incident(_Blame):
    """One failure and its recovery."""

    attempt: int
    generation: int
    at: str
    cause: str
    message: str
    action: str
    blamed_rank: int | None
    blamed_node: str | None
    blamed_node_name: str | None
    exit_code: int | None
    signal: int | None
    excerpt: str
    stacks: dict[str, str]
    drill: str | None
    last_step: int | None
    resumed_step: int | None
    lost_steps: int | None
    restored_from: Source
    phases_ms: dict[str, float]
    recovery_seconds: float | None
    recovered_at: str | None


class IncidentCost(Incident):
    """An incident and its cost."""

    cost: float | None
    currency: str | None


class Event(TypedDict):
    """One line of a job's history."""

    id: int | None
    at: str
    reason: str
    message: str
    source: str
    attempt: int | None
    generation: int | None
    rank: int | None


MetricPoint = tuple[int, str, float | None, float | None, float | None]  # step, time, value, min, max; a list in JSON


class Metric(TypedDict):
    """The history of one metric."""

    name: str
    points: list[MetricPoint]


class Checkpoint(TypedDict):
    """A committed checkpoint."""

    step: int
    attempt: int
    generation: int
    url: str
    bytes: int
    files: int
    world_size: int
    committed_at: str
    write_seconds: float
    verified_at: str | None
    problem: str | None
    pinned: bool
    finite: bool


class Plan(TypedDict):
    """What would happen to a job that was submitted now."""

    fits: bool
    reason: str
    message: str
    nodes: list[NodeRef]
    origin: Origin | None


class Profile(TypedDict):
    """A trace of a few steps of one rank."""

    id: str
    rank: int
    generation: int
    requested_at: str
    state: Literal["RUNNING", "READY", "FAILED"]
    steps: int | None
    file: str | None
    bytes: int | None
    problem: str | None


class Drill(TypedDict):
    """What a drill did."""

    message: str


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


class Usage(TypedDict):
    """The newest sample of a node."""

    cpu_percent: float | None
    memory_percent: float | None
    disk_free_gb: float | None
    gpus: list[GpuUsage]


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


class Verdict(TypedDict):
    """A finding, and what to do about it."""

    kind: str
    message: str
    next_step: str


class Totals(TypedDict):
    """Where time and money went."""

    held_seconds: float
    buckets: dict[str, float]
    gpu_hours: float
    cpu_hours: float
    cost: float | None
    currency: str | None
    missing_prices: list[str]
    cost_of_failures: float | None
    cost_per_1000_steps: float | None
    steps: int
    goodput: float | None
    cost_by_bucket: dict[str, float] | None
    gpu_hours_by_bucket: dict[str, float]
    cpu_hours_by_bucket: dict[str, float]
    largest_waste: Verdict | None


class AttemptTotals(Totals):
    """One attempt's part of a ledger."""

    attempt: int
    created_at: str
    outcome: Outcome | None


class Ledger(Totals):
    """Where the time and money of one job went."""

    queued_seconds: float
    suspended_seconds: float
    ettr: float | None
    verdict: Verdict
    attempts: list[AttemptTotals]


class UsageGroup(Totals):
    """The usage of one job, day or label value."""

    key: str | None
    name: str | None


class UsageReport(TypedDict):
    """Groups, and the sum of all of them."""

    items: list[UsageGroup]
    next_cursor: str | None
    total: Totals


class LogLine(TypedDict):
    attempt: int
    generation: int
    rank: int
    text: str


class LogSearch(TypedDict):
    lines: list[LogLine]
    complete: bool
