"""A trial: its job spec, and what it has measured. PURE.

A trial is a short run of a job, with which a study answers a question about that job. Some studies
kill a rank of a trial on purpose, which KeepStep records as a drill.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from statistics import fmean, median
from typing import Any, NamedTuple

from keepstep.protocol.reasons import Reason, mark_if_from_job
from keepstep.protocol.trial_facts import TrialFacts, read_facts
from orchestrator.core.insights.bottleneck import MeanStep, mean_step
from orchestrator.core.ledger.totals import LedgerTotals
from orchestrator.core.model.entities import Attempt, Job, JobEvent, TrackedCheckpoint
from orchestrator.core.model.periods import HOUR
from orchestrator.core.model.states import JobState
from orchestrator.core.spec.changes import with_changes
from orchestrator.core.spec.experiments import Study
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.core.spec.sections import CheckpointSettings, Success
from orchestrator.core.spec.sweep_values import member_name
from workers.contract.messages import Incident, RankReport
from workers.contract.timesheet import Bucket

RESTARTS = 3  # for the kill of a study, and for real failures
# Node hours per failure, from Kokolis et al., "Revisiting Reliability in Large-Scale ML Research
# Clusters", HPCA 2025.
PRIOR_NODE_HOURS = 24_000 / 6.5
FEWEST_TIMED = 5  # steps


class CurvePoint(NamedTuple):
    """A metric at one step. ``at``: Unix seconds. ``value``: None for NaN and infinity."""

    step: int
    at: float
    value: float | None


TrialCurve = Sequence[CurvePoint]


@dataclass(frozen=True)
class ClusterReliability:
    """The cluster's failures of the last 30 days, without drills and errors of scripts."""

    failures: int = 0
    node_hours: float = 0.0
    currency: str | None = None

    @property
    def failures_per_node_hour(self) -> float:
        """The estimated failure rate.

        The mean of a gamma prior that is worth one failure, so that a young cluster gets a
        published rate.
        """
        return (self.failures + 1) / (self.node_hours + PRIOR_NODE_HOURS)

    def seconds_between_failures(self, nodes: int) -> float:
        return HOUR / self.failures_per_node_hour / nodes

    @property
    def note(self) -> str:
        """The sentences with which a report explains its failure rate."""
        noun = "failure" if self.failures == 1 else "failures"
        history = f"{self.failures} {noun} in {self.node_hours:,.1f} node hours of the last 30 days"
        rate = f"one failure in {1 / self.failures_per_node_hour:,.0f} node hours"
        return (
            f"This cluster had {history}. Together with a published rate, "
            f"which counts as one failure, KeepStep expects {rate}."
        )


@dataclass(frozen=True)
class TrialResult:
    """A trial's job and what it has measured.

    ``attempt``: the newest with timed steps. ``curve``: of the study's metric. ``logs``: by
    generation and rank. While the trial runs, only the first three are filled in.
    """

    job: Job
    attempt: Attempt | None = None
    curve: TrialCurve = ()
    totals: LedgerTotals = field(default_factory=LedgerTotals)
    events: Sequence[JobEvent] = ()
    incidents: Sequence[Incident] = ()
    checkpoint: TrackedCheckpoint | None = None
    logs: Mapping[tuple[int, int], str] = field(default_factory=dict)
    gpu_types: frozenset[str] = frozenset()
    logs_truncated: bool = False

    @property
    def ranks(self) -> list[RankReport]:
        return [rank for rank in self.attempt.ranks if not rank.serves] if self.attempt else []

    @property
    def first_step(self) -> int:
        """The step that it starts from."""
        return self.job.origin.step if self.job.origin else 0

    @property
    def log(self) -> str:
        """The log of rank 0, over all generations."""
        return "".join(text for (_, rank), text in sorted(self.logs.items()) if rank == 0)

    @cached_property
    def facts(self) -> TrialFacts:
        return read_facts(self.log)

    @property
    def hourly_price(self) -> float | None:
        """The price per hour of its nodes; None unless all have one."""
        cost = self.totals.cost()
        held_s = self.totals.held_s
        if cost is None or not held_s or self.totals.missing_prices:
            return None
        return cost / held_s * HOUR

    @property
    def recovery_s(self) -> float | None:
        """How long it took to recover from the study's kill, which counts as a drill."""
        for incident in self.incidents:
            if incident.drill and incident.recovery_seconds is not None:
                return incident.recovery_seconds
        return None

    @property
    def recovery_failed(self) -> bool:
        """Whether the trial has not recovered from the study's kill.

        False without a kill, which a restart or a preemption can forestall.
        """
        return self.recovery_s is None and any(incident.drill for incident in self.incidents)

    @property
    def failure(self) -> str | None:
        """Why an ended trial is of no use; None if it is usable."""
        job = self.job
        ran_without_steps = job.spec.trial and job.started_at and not job.best_step
        if ran_without_steps and job.state is not JobState.FAILED:
            # The study cancels a trial that reports no step for that long.
            when = " within timeouts.start_s" if job.state is JobState.CANCELLED else ""
            remedy = "Call `run.restore` and `run.step`, or add KeepStep's callback."
            return f"{job.name} reported no step{when}. {remedy}"
        has_all_steps = (
            job.spec.trial is not None
            and (job.best_step or 0) >= self.first_step + job.spec.trial.steps
        )
        # A trial exits right after its last step, and skips the rest of the training script. A
        # shell script around it may then fail, but the measurement is complete.
        if job.state is JobState.SUCCEEDED or (job.state is JobState.FAILED and has_all_steps):
            return None
        if job.reason == Reason.RUN_TIMEOUT:
            return (
                f"{job.name} reached the study's time limit at step {job.best_step or 0}. "
                "Raise --minutes, or lower --steps."
            )
        message = mark_if_from_job(job.message, job.message_source).rstrip(".")
        return f"{job.name} ended as {job.state}: {message}. Run `keepstep get {job.id}` for more."


@dataclass(frozen=True)
class TrialTiming:
    """How long a trial takes to start, run a step and end.

    ``step_s``: includes snapshots and evaluation. ``start_s``: from getting its nodes to the end of
    the first step, without preparing them. ``parts``: of a typical rank. ``communication``,
    ``data_wait``: shares of a step; None if KeepStep cannot measure them.
    """

    step_s: float
    start_s: float
    end_s: float
    parts: MeanStep
    communication: float | None
    data_wait: float | None

    def seconds_for(self, steps: float) -> float:
        """Return how long a whole run of ``steps`` takes. The first step is part of ``start_s``."""
        return self.start_s + max(0.0, steps - 1) * self.step_s + self.end_s


class UnusableTrialError(Exception):
    """A trial cannot answer the question. The message says why."""


class TrialNeededError(Exception):
    """A study cannot go on until this trial has run."""

    def __init__(self, name: str, spec: JobSpec) -> None:
        self.name = name
        self.spec = spec


@dataclass(frozen=True)
class StudyContext:
    """What a study works with.

    ``planned``: the specs of all trials that it may need, by name. ``spec`` is that of the study.
    """

    spec: JobSpec
    planned: Mapping[str, JobSpec]
    ended: Mapping[str, TrialResult]
    cluster: ClusterReliability

    @property
    def study(self) -> Study:
        assert self.spec.study is not None
        return self.spec.study

    def run(self, name: str, **trial: Any) -> TrialResult:
        """Return the result of the trial ``name``, or ask for that trial to be run.

        Until the trial has ended, this raises TrialNeededError. The server then starts the trial,
        and later evaluates the study again from its beginning. ``trial``: changes to the section
        ``trial`` of the planned spec.
        """
        if name in self.ended:
            return self.ended[name]
        spec = self.planned[name]
        if trial:
            spec = with_changes(spec, {"trial": trial})
        raise TrialNeededError(name, spec)


def study_name(spec: JobSpec, study: Study) -> str:
    """Return NAME-KIND, so that the name in ``spec`` still finds the real job."""
    return member_name(spec, study.kind)


def trial_spec(spec: JobSpec, study: Study, name: str, **trial: Any) -> JobSpec:
    """Return ``spec`` as a short run under the name NAME-KIND-``name``.

    ``trial``: more fields for the spec's section ``trial``. Raises InvalidSpecError. The trial
    keeps its number of ranks, survives NaN, need not finish the job's work, and stays out of the
    job's storage.
    """
    # A trial that logs fingerprints of its state tests whether the job resumes exactly. It takes a
    # snapshot after every step, so that it can resume wherever the study interrupts it.
    snapshot_every_steps = 1 if trial.get("fingerprints") else spec.checkpoint.snapshot_every_steps
    checkpoint = CheckpointSettings(
        every_steps=None, every_seconds=None, snapshot_every_steps=snapshot_every_steps
    )
    cleared_fields: dict[str, Any] = {
        "study": None,
        "after": (),
        "max_cost": None,
        "success": Success(),
        "outputs": {},
        "checkpoint": checkpoint,
    }
    max_user_errors = spec.restart.max_user_errors
    changes = {
        "name": member_name(spec, f"{study.kind}-{name}"),
        "trial": {"steps": study.steps, "seed": study.seed, **trial},
        "resources": {"min_nodes": None, "spare_nodes": 0},
        "restart": {
            "stop_on_nan": False,
            # Leave enough restarts for the study's kill, and for real failures.
            "max_infrastructure": max(spec.restart.max_infrastructure, RESTARTS),
        },
        "restart.max_user_errors": 0 if max_user_errors == "auto" else max_user_errors,
        "timeouts.run_hours": study.minutes / 60,
    }
    return with_changes(spec.model_copy(update=cleared_fields), changes)


def measure_timing(trial: TrialResult) -> TrialTiming:
    """Return the speed of a trial, also if its time ran out or it was stopped at the target.

    Raises UnusableTrialError.
    """
    job = trial.job
    # Each rank reports the sums of its step times. Use only ranks that have timed enough steps.
    times = [rank.times for rank in trial.ranks if rank.times and rank.times.steps >= FEWEST_TIMED]
    # A trial that was cut short at its time limit or at the study's target still shows its speed,
    # but not how long the script takes to end.
    was_stopped = job.reason == Reason.RUN_TIMEOUT or job.is_at_target
    if trial.failure and not (was_stopped and times):
        raise UnusableTrialError(trial.failure)
    steps = [step for step in map(mean_step, times) if step]
    if not steps:
        raise UnusableTrialError(
            f"{job.name} ended at step {job.best_step}, too early to measure its speed. "
            "Let the script train longer."
        )
    parts = MeanStep(
        seconds=median(step.seconds for step in steps),
        data_wait=median(step.data_wait for step in steps),
        communication=median(step.communication for step in steps),
        checkpoint=median(step.checkpoint for step in steps),
    )
    measures_communication = all(rank_times.communication is not None for rank_times in times)
    measures_data_wait = all(rank_times.data_wait is not None for rank_times in times)
    # The ledger has the time for starting and ending, summed over all attempts of the trial.
    seconds = trial.totals.seconds
    attempts = max(1, job.attempt)
    return TrialTiming(
        # Unlike ``parts.seconds``, this includes the time between steps, such as evaluation.
        step_s=median(
            (rank_times.seconds - rank_times.compile) / rank_times.steps for rank_times in times
        ),
        start_s=(seconds.get(Bucket.STARTUP, 0.0) + seconds.get(Bucket.FIRST_STEP, 0.0)) / attempts,
        end_s=0.0 if was_stopped else seconds.get(Bucket.ENDING, 0.0) / attempts,
        parts=parts,
        communication=parts.communication / parts.seconds if measures_communication else None,
        data_wait=parts.data_wait / parts.seconds if measures_data_wait else None,
    )


class MedianRange(NamedTuple):
    """The median of repeated trials, and the lowest and highest."""

    value: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> MedianRange:
        return cls(median(values), min(values), max(values))

    def scaled_by(self, factor: float) -> MedianRange:
        return MedianRange(*(factor * each for each in self))

    def plus(self, amount: float) -> MedianRange:
        return MedianRange(*(amount + each for each in self))

    def in_words(self, format_value: Callable[[float], str | None]) -> str:
        """Return "12 s (11 to 14)". The ends name their units only if one differs."""
        value, low, high = (str(format_value(number)) for number in self)
        units = {text.partition(" ")[2] for text in (value, low, high)}  # all after the first space
        if len(units) == 1 and value.count(" ") <= 1:  # a text like "1 h 5 min" must stay whole
            low, _, _ = low.partition(" ")
            high, _, _ = high.partition(" ")
        return value if low == high else f"{value} ({low} to {high})"


def known_mean(values: Sequence[float | None]) -> float | None:
    """Return the mean, or None if there are no values or any of them is unknown."""
    known = [value for value in values if value is not None]
    return fmean(known) if known and len(known) == len(values) else None


def total_steps(spec: JobSpec, study: Study, first_step: int) -> int | None:
    """Return the steps of the full run; None if neither the study nor the job gives them."""
    if study.total_steps:
        return study.total_steps
    remaining = (spec.success.steps or 0) - first_step
    return remaining if remaining > 0 else None


def flatten_row(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a row for JSON, in which each MedianRange becomes NAME, NAME_low and NAME_high."""
    values = dict(row)
    ends = {}
    for name, cell in row.items():
        if isinstance(cell, MedianRange):
            values[name] = cell.value
            ends[f"{name}_low"] = cell.low
            ends[f"{name}_high"] = cell.high
    return values | ends
