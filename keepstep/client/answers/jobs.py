"""Answers about jobs and their events, attempts and ranks."""

from __future__ import annotations

from typing import Any, Literal, TypedDict

JobState = Literal["PENDING", "STARTING", "RUNNING", "RECOVERING", "SUSPENDED", "CANCELLING", "SUCCEEDED", "FAILED", "CANCELLED"]
AttemptState = Literal["PLANNED", "ACTIVE", "ENDING", "REMOVING", "ENDED"]
Outcome = Literal["SUCCEEDED", "FAILED", "LOST", "STOPPED"]
RankState = Literal["LAUNCHED", "RUNNING", "EXITED"]
RankPhase = Literal["start", "restore", "compile", "step", "eval", "save", "done", "paused", "serve"]
FailureClass = Literal["user_error", "out_of_memory", "disk_full", "infrastructure", "unknown"]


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


class Job(TypedDict):
    """A job."""

    id: str
    name: str
    state: JobState
    reason: str
    message: str
    warnings: list[Event]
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
    folder: str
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
    role: str | None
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


class Plan(TypedDict):
    """What would happen to a job that was submitted now."""

    fits: bool
    reason: str
    message: str
    nodes: list[NodeRef]
    origin: Origin | None
    caveat: str


class Drill(TypedDict):
    """What a drill did."""

    message: str
