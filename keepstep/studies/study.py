"""What a study is given, the spec of a trial, and what a trial has measured. PURE."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from statistics import fmean, median
from typing import TYPE_CHECKING, Any, NamedTuple

from keepstep.client.submission.sweeps import is_loss
from keepstep.common.formatting import format_quantity
from keepstep.protocol.reasons import Reason
from keepstep.protocol.trial_facts import TrialFacts, read_facts

if TYPE_CHECKING:
    from keepstep.schemas import Checkpoint, Event, Incident, Job, Ledger, Rank


WINDOW = 10  # values per mean, because single steps are noisy
PARTS = ("communication", "data_wait", "checkpoint", "compute")  # of a step


class NoAnswerError(Exception):
    """The trials cannot answer the question. The message says why."""


class CurvePoint(NamedTuple):
    """A metric at one step. ``at``: Unix seconds. ``value``: None for NaN and infinity."""

    step: int
    at: float
    value: float | None


class Target(NamedTuple):
    """A value that a metric should reach."""

    metric: str
    value: float

    def __str__(self) -> str:
        return f"{self.metric} {self.value:g}"

    def find_window(self, curve: Sequence[CurvePoint]) -> Sequence[CurvePoint]:
        """Return the first run of points whose mean has reached the target; empty if none has.

        A loss must fall. Any other metric must cross the target, coming from its first value.
        """
        points = [point for point in curve if point.value is not None]
        values = [point.value for point in curve if point.value is not None]
        # Values that are rare are means already.
        is_dense = len(curve) > 1 and curve[1].step - curve[0].step < WINDOW
        size = WINDOW if is_dense else 1
        must_fall = is_loss(self.metric) or (values and values[0] >= self.value)
        for end in range(size, len(values) + 1):
            mean = fmean(values[end - size : end])
            if mean <= self.value if must_fall else mean >= self.value:
                return points[end - size : end]
        return []


@dataclass(frozen=True)
class Timing:
    """How long a trial takes to start, run a step and end.

    ``step_s`` includes snapshots and evaluation. ``start_s``: from getting its nodes to the end of
    the first step, without preparing them. ``shares``: of a typical rank's step, for each of
    ``PARTS``; None if KeepStep cannot measure it.
    """

    step_s: float
    start_s: float
    end_s: float
    shares: Mapping[str, float | None]

    def seconds_for(self, steps: float) -> float:
        """Return how long a whole run of ``steps`` takes. The first step is part of ``start_s``."""
        return self.start_s + max(0.0, steps - 1) * self.step_s + self.end_s


@dataclass(frozen=True)
class Trial:
    """An ended trial.

    ``curve``: of the study's metric. ``logs``: by rank. ``checkpoint``: the newest.
    """

    job: Job
    ledger: Ledger
    ranks: Sequence[Rank] = ()
    curve: Sequence[CurvePoint] = ()
    events: Sequence[Event] = ()
    incidents: Sequence[Incident] = ()
    checkpoint: Checkpoint | None = None
    logs: Mapping[int, str] = field(default_factory=dict)
    gpu_types: frozenset[str] = frozenset()
    is_at_target: bool = False

    @property
    def first_step(self) -> int:
        """The step that the job starts from."""
        return self.job["origin"]["step"] if self.job["origin"] else 0

    @cached_property
    def facts(self) -> TrialFacts:
        return read_facts(self.logs.get(0, ""))

    @property
    def hourly_price(self) -> float | None:
        """The price per hour of its nodes; None unless all have one."""
        cost = self.ledger["cost"]
        if cost is None or not self.ledger["held_seconds"] or self.ledger["missing_prices"]:
            return None
        return cost / self.ledger["held_seconds"] * 3600

    @property
    def kill(self) -> Incident | None:
        """The incident of the study's kill. A restart or a preemption can forestall that."""
        return next((incident for incident in self.incidents if incident["drill"]), None)

    @property
    def recovery_failed(self) -> bool:
        return self.kill is not None and self.kill["recovery_seconds"] is None

    def find_event(self, reason: str) -> str | None:
        """Return the first event with this reason as a sentence, or None."""
        for event in self.events:
            if event["reason"] == reason:
                return f"{event['message'].rstrip('.')}."
        return None

    @property
    def failure(self) -> str | None:
        """Why the trial has not done its work; None if it has."""
        job = self.job
        trial = job["spec"]["trial"]
        if trial and job["started_at"] and not job["best_step"] and job["state"] != "FAILED":
            when = " within timeouts.start_s" if job["state"] == "CANCELLED" else ""
            return (
                f"{job['name']} reported no step{when}. "
                "Call `run.restore` and `run.step`, or add KeepStep's callback."
            )
        # A trial exits right after its last step. A shell script around it may then fail.
        has_all_steps = trial and (job["best_step"] or 0) >= self.first_step + trial["steps"]
        was_stopped = job["state"] == "CANCELLED" and self.is_at_target
        if job["state"] == "SUCCEEDED" or has_all_steps or was_stopped:
            return None
        if job["reason"] == Reason.RUN_TIMEOUT:
            return (
                f"{job['name']} reached the study's time limit at step {job['best_step'] or 0}. "
                "Raise --minutes, or lower --steps."
            )
        message = job["message"].rstrip(".")
        return (
            f"{job['name']} ended as {job['state']}: {message}. "
            f"Run `keepstep get {job['id']}` for more."
        )

    @property
    def is_reusable(self) -> bool:
        """Whether a later call of the study can use it, instead of running it again."""
        rehearsal = self.job["rehearsal"]
        if rehearsal:
            return rehearsal["verdict"] is not None and self.job["state"] != "FAILED"
        return self.failure is None or self.job["reason"] == Reason.RUN_TIMEOUT

    def require_curve(self, metric: str) -> None:
        """Raise NoAnswerError unless the trial has reported the study's metric."""
        if not self.curve:
            names = ", ".join([*self.job["metrics"]][:10])
            remedy = f"Choose one that it has: {names}." if names else "Pass it to `run.step`."
            raise NoAnswerError(
                self.failure or f"{self.job['name']} reported no metric {metric!r}. {remedy}"
            )

    def measure_timing(self) -> Timing:
        """Return the trial's speed, also if its time ran out. Raises NoAnswerError."""
        job = self.job
        steps_s = [rank["mean_step_seconds"] for rank in self.ranks if rank["mean_step_seconds"]]
        if self.failure and not (job["reason"] == Reason.RUN_TIMEOUT and steps_s):
            raise NoAnswerError(self.failure)
        if not steps_s:
            raise NoAnswerError(
                f"{job['name']} ended at step {job['best_step']}, too early to measure its speed. "
                "Let the script train longer."
            )
        shares = {}
        for part in PARTS:
            values = [rank["shares"][part] for rank in self.ranks if rank["shares"]]  # type: ignore[literal-required]
            shares[part] = median(values) if values and None not in values else None
        # The ledger adds up the starts and ends of all attempts.
        seconds = self.ledger["buckets"]
        attempts = max(1, job["attempt"])
        was_stopped = job["state"] == "CANCELLED" or job["reason"] == Reason.RUN_TIMEOUT
        return Timing(
            step_s=median(steps_s),
            start_s=(seconds.get("startup", 0.0) + seconds.get("first_step", 0.0)) / attempts,
            end_s=0.0 if was_stopped else seconds.get("ending", 0.0) / attempts,
            shares=shares,
        )


def mean_share(timings: Sequence[Timing], part: str) -> float | None:
    """Return the mean share of a step that ``part`` takes; None unless all trials measured it."""
    known = [share for timing in timings if (share := timing.shares[part]) is not None]
    return fmean(known) if len(known) == len(timings) else None


Spec = dict[str, Any]
HOUR = 3600.0
MAX_NAME = 200
RESTARTS = 3  # for the kill of a study, and for real failures
# Node hours per failure, from Kokolis et al., "Revisiting Reliability in Large-Scale ML Research
# Clusters", HPCA 2025.
PRIOR_NODE_HOURS = 24_000 / 6.5


@dataclass(frozen=True)
class Options:
    """The options of ``keepstep study``. ``tolerance`` is a share, such as 0.02.

    ``batch``: "fixed" or "grows". ``until``: the value of ``metric`` to reach.
    """

    steps: int = 100
    minutes: float = 30
    seed: int = 0
    repeats: int = 3
    metric: str = "loss"
    tolerance: float = 0.02
    nodes: Sequence[int] = ()
    batch: str | None = None
    until: float | None = None
    total_steps: int | None = None
    hours: Sequence[float] = ()
    wage: float | None = None

    @property
    def target(self) -> Target | None:
        return None if self.until is None else Target(self.metric, self.until)


class StudiedJob(NamedTuple):
    """A job's spec as the user has ``given`` it, and ``spec`` with the server's defaults."""

    given: Spec
    spec: Spec


class Reliability(NamedTuple):
    """The cluster's failures of the last 30 days, without drills and errors of scripts."""

    failures: int = 0
    node_hours: float = 0.0

    @property
    def node_hours_per_failure(self) -> float:
        """A gamma prior that is worth one failure gives a young cluster a published rate."""
        return (self.node_hours + PRIOR_NODE_HOURS) / (self.failures + 1)

    def seconds_between_failures(self, nodes: int) -> float:
        return HOUR * self.node_hours_per_failure / nodes

    @property
    def note(self) -> str:
        days = format_quantity(round(self.node_hours_per_failure / 24, 1), "day")
        return f"Assumes one failure per node every {days}."


@dataclass(frozen=True)
class Study:
    """One study. Only a comparison has several ``jobs``.

    ``run`` takes a trial's spec, and returns the trial once it has ended. An equal spec gives the
    same trial again.
    """

    name: str
    jobs: Sequence[StudiedJob]
    options: Options
    reliability: Reliability
    run: Callable[[Spec], Trial]

    @property
    def spec(self) -> Spec:
        return self.jobs[0].spec

    def plan_trial(self, suffix: str, job: StudiedJob | None = None, **trial: Any) -> Spec:
        """Return ``job``, by default the first, as a short run with the name NAME-``suffix``.

        ``trial``: more fields of the spec's section ``trial``. The run keeps its number of ranks,
        survives NaN, need not finish the job's work, and stays out of the job's storage.
        """
        given, spec = job or self.jobs[0]
        restart = spec["restart"]
        max_user_errors = restart["max_user_errors"]
        replaced = {
            "name": f"{self.name[: MAX_NAME - 1 - len(suffix)]}-{suffix}",
            "trial": {"steps": self.options.steps, "seed": self.options.seed, **trial},
            "max_cost": None,
            "rehearse": "pauses" in trial,  # the server kills a rank at the pause
            "success": {},
            "outputs": {},
            "checkpoint": {
                "every_steps": None,  # the project may have a default
                "every_seconds": None,
                "snapshot_every_steps": spec["checkpoint"]["snapshot_every_steps"],
            },
        }
        return change_sections(
            given | replaced,
            labels={"study": self.name},
            resources={"min_nodes": None, "spare_nodes": 0},
            restart={
                "stop_on_nan": False,
                "verification": "warn",
                "max_infrastructure": max(restart["max_infrastructure"], RESTARTS),
                "max_user_errors": 0 if max_user_errors == "auto" else max_user_errors,
            },
            timeouts={"run_hours": self.options.minutes / 60},
        )

    def count_total_steps(self, first_step: int) -> int | None:
        """Return the steps of the full run; None if neither the options nor the job give them."""
        remaining = (self.spec["success"]["steps"] or 0) - first_step
        return self.options.total_steps or (remaining if remaining > 0 else None)


def change_sections(spec: Spec, **sections: Mapping[str, Any]) -> Spec:
    """Return ``spec`` with new values for some fields of its sections."""
    return spec | {name: {**(spec.get(name) or {}), **fields} for name, fields in sections.items()}
