"""PURE: the values that a ``Group`` is made of."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from keepstep.protocol.report import StepTimes
from workers.contract.agent_messages import CatalogEntry
from workers.contract.assignment import EndOrder
from workers.contract.messages import (
    CheckpointCheck,
    CheckpointRecord,
    Failure,
    GroupEvent,
    Incident,
)
from workers.contract.timesheet import Bucket

KEPT_EVENTS = 200


@dataclass(frozen=True)
class EndRequest:
    """A request to end the group. ``save``: write the newest state to storage first."""

    at: float
    grace_s: float
    save: bool = False
    will_resume: bool = False  # the job is being suspended

    def merge(self, order: EndOrder) -> EndRequest:
        """Return this request combined with another one.

        Requests may arrive out of order, so the stricter value of each field wins: the shorter
        grace period, no save, and no resume.
        """
        return replace(
            self,
            grace_s=min(self.grace_s, order.grace_s),
            save=self.save and order.save,
            will_resume=self.will_resume and order.will_resume,
        )


@dataclass(frozen=True)
class RecoveryProgress:
    """The open incident and when its phases ended (Unix seconds)."""

    incident: Incident
    decided_at: float
    stopped_at: float | None = None


@dataclass(frozen=True)
class TimeAccount:
    """Where the time up to ``until`` went. See ``workers.policy.accounting``."""

    until: float
    generation: int  # the newest one with settled work
    best_step: int  # steps up to this one are repeated ones
    step: int = 0  # the newest settled step of that generation
    times: dict[int, StepTimes] = field(default_factory=dict)  # by rank, as of then
    seconds: dict[Bucket, float] = field(default_factory=dict)
    new_steps: int = 0
    closed: bool = False
    drill_s: float = 0.0  # see ``Timesheet``


@dataclass(frozen=True)
class Generation:
    """One start of all ranks. Each launch begins with a new one, which resets these fields."""

    number: int  # ``spec.first_generation - 1`` before the first launch
    has_stepped: bool = False  # a rank has finished a step, even a repeated one
    has_progressed: bool = False  # it has made progress
    nonfinite_metrics: tuple[str, ...] = ()  # metrics that an event reported as NaN or infinite
    stacks_asked_at: float | None = None  # when the stacks of silent ranks were requested


@dataclass(frozen=True)
class StepProgress:
    """How far the job has trained, over all its generations and attempts."""

    reports_steps: bool = False  # in any generation of the job, so later ones are expected to
    best_step: int | None = None
    # The newest count of the optimizer's updates, if the script reports no steps.
    counted_step: int | None = None
    # The most seconds between two steps that did not end in a hang, over all attempts.
    longest_pause: float = 0.0

    @property
    def reached_step(self) -> int | None:
        """The best step that the script has reported, or else its optimizer's count."""
        return self.best_step if self.reports_steps else self.counted_step


@dataclass(frozen=True)
class FailureHistory:
    """The failures that count against budgets, their incidents, and the resulting backoff."""

    failures: tuple[Failure, ...] = ()
    incidents: tuple[Incident, ...] = ()
    not_before: float | None = None  # earliest next start, after an error or repeated failures


@dataclass(frozen=True)
class CheckpointInventory:
    """What an attempt knows about the checkpoints in storage."""

    checkpoints: tuple[CheckpointRecord, ...] = ()  # committed by this attempt, oldest first
    checks: tuple[CheckpointCheck, ...] = ()  # results of reading checkpoints back, oldest first
    excluded: tuple[CatalogEntry, ...] = ()  # damaged checkpoints that this attempt ignores
    pruned: tuple[str, ...] = ()  # urls that retention removed

    @property
    def damaged_urls(self) -> frozenset[str]:
        """URLs of checkpoints that were damaged when last read."""
        newest = {check.url: check.problem for check in self.checks}
        return frozenset(url for url, problem in newest.items() if problem is not None)

    @property
    def excluded_urls(self) -> frozenset[str]:
        """URLs of ``excluded``."""
        return frozenset(entry.url for entry in self.excluded)


@dataclass(frozen=True)
class EventLog:
    """The newest events of an attempt, and the warnings that it has already given."""

    events: tuple[GroupEvent, ...] = ()
    next_seq: int = 1
    doubts: tuple[str, ...] = ()  # reasons of this attempt's warnings about every resume
    pauses: tuple[str, ...] = ()  # places whose long pauses were reported
    nan_generation: int = -1  # the newest one that trains on after a warning about its weights

    def with_event(self, event: GroupEvent) -> EventLog:
        events = (*self.events, event)[-KEPT_EVENTS:]
        return replace(self, events=events, next_seq=self.next_seq + 1)
