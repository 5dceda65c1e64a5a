"""Answers about a job's history: incidents, metrics, checkpoints, profiles and logs."""

from __future__ import annotations

from typing import Literal, TypedDict

from keepstep.client.answers.jobs import Event, FailureClass

Source = Literal["memory", "peer", "storage", "none"]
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
    warnings: list[Event]
    restored_from: Source
    phases_ms: dict[str, float]
    recovery_seconds: float | None
    recovered_at: str | None


class IncidentCost(Incident):
    """An incident and its cost."""

    cost: float | None
    currency: str | None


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
    ruined: bool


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


class LogLine(TypedDict):
    attempt: int
    generation: int
    rank: int
    text: str


class LogSearch(TypedDict):
    lines: list[LogLine]
    complete: bool
