"""What the rule of a set sees, and what it decides. PURE values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.schemas import Findings
from orchestrator.core.model.entities import Job, JobEvent
from orchestrator.core.model.experiment_state import ExperimentMember, ExperimentState
from orchestrator.core.model.states import DesiredJobState, JobState
from orchestrator.core.spec.job_spec import JobSpec


class MemberObservation(NamedTuple):
    """A member of a set with its job. ``job``: None if it was deleted."""

    member: ExperimentMember
    job: Job | None


class MemberScore(NamedTuple):
    """A member's newest value of the metric up to its rung.

    ``step``: None if it has none. ``value``: None also for NaN.
    """

    step: int | None
    value: float | None


@dataclass(frozen=True)
class ExperimentView:
    """The members that a rule may have to decide about.

    Its size does not grow with the set, except once per rung.

    ``scores`` (by number) come from storage, so they arrive later.
    ``problem``: why that takes long.
    """

    counts: dict[JobState, int]
    active: Sequence[MemberObservation] = ()
    due: Sequence[MemberObservation] = ()  # the first ``max_parallel``
    all_members: Sequence[ExperimentMember] = ()  # only for a sweep, while none is active or due
    scores: Mapping[int, MemberScore] = field(default_factory=dict)
    problem: str = ""


class MemberStart(NamedTuple):
    """Make a job for a member.

    ``follows``: its job in the set that this one retries, whose checkpoint it starts from.
    """

    member: ExperimentMember
    spec: JobSpec
    stop_at: int | None = None
    follows: Job | None = None


@dataclass
class ExperimentDecision:
    """One decision.

    The store saves it in one transaction, except for ``requests``, which follow.
    """

    state: ExperimentState
    members: list[ExperimentMember] = field(default_factory=list)  # that have changed
    starts: list[MemberStart] = field(default_factory=list)
    promotions: dict[str, int | None] = field(default_factory=dict)  # job id -> its new ``stop_at``
    requests: dict[str, DesiredJobState] = field(default_factory=dict)  # by job id
    events: list[JobEvent] = field(default_factory=list)
    findings: Findings | None = None
    cancels_members: bool = False  # all members that have not ended
