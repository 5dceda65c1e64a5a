"""What is saved about a set and its members. PURE values."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from orchestrator.core.model.states import JobState


class MemberStatus(StrEnum):
    DUE = "due"  # it continues when the set has a free place
    ACTIVE = "active"  # it counts against ``max_parallel``
    SETTLED = "settled"  # its result is saved
    FAILED = "failed"  # its job failed or was cancelled


@dataclass(frozen=True)
class ExperimentMember:
    """The saved record of one member of a sweep or study.

    ``score``: the metric at ``step``; None if it is missing or NaN, or if the job failed.
    ``run_s``: the time that it has run.
    """

    number: int
    name: str
    job_id: str = ""  # the store fills it in when the member starts
    status: MemberStatus = MemberStatus.ACTIVE
    rung: int = 0
    step: int | None = None
    score: float | None = None
    run_s: float = 0.0


@dataclass(frozen=True)
class ExperimentOutcome:
    state: JobState
    reason: str
    message: str


@dataclass(frozen=True)
class ExperimentState:
    """The saved progress of a sweep or study.

    ``ending``: how the set ends once all its members have ended.
    """

    total: int  # members; for a study, the most that it may need
    started: int = 0
    rung: int = 0
    counts: dict[JobState, int] = field(default_factory=dict)  # of its own jobs
    best: ExperimentMember | None = None
    run_s: float = 0.0  # of all members
    killed_at: float | None = None  # when a study killed a rank of its current trial
    ending: ExperimentOutcome | None = None
    parallel: int = 1  # the most members that run or wait for nodes at a time
