"""Decides how many steps each job of a comparison needs for the same work. PURE.

Each job is known by a letter, its ``key``. The full run is the real training that the study prices.
The target is ``study.until``, a value of the metric to reach. A distance is the number of steps
that one trial needed to reach it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, median
from typing import NamedTuple

from orchestrator.core.experiments.trials import TrialCurve, TrialResult
from orchestrator.core.spec.experiments import Study
from orchestrator.core.spec.job_spec import JobSpec

WINDOW = 10  # values per mean, because single steps are noisy


class RunLength(NamedTuple):
    """The full run is ``steps`` steps of the job with the letter ``key``."""

    key: str
    steps: float


@dataclass(frozen=True)
class TargetDistance:
    """The steps that a trial needed to the target.

    Unless it ``has_reached`` it, they are a lower bound.

    ``lag``: the steps by which the mean trails the metric. ``is_instant``: the first mean was at
    the target already.
    """

    steps: int
    has_reached: bool
    lag: float = 0.0
    is_instant: bool = False


@dataclass(frozen=True)
class ComparedJob:
    """A job and its trials. ``distances``: one for each of ``runs``; empty without a target."""

    name: str
    spec: JobSpec
    runs: Sequence[TrialResult]
    distances: Sequence[TargetDistance]

    @property
    def batch(self) -> int | None:
        return self.runs[0].facts.global_batch

    @property
    def missed_target(self) -> bool:
        return not all(distance.has_reached for distance in self.distances)


@dataclass(frozen=True)
class EqualWork:
    """How many steps each compared job needs for the same work.

    ``steps``: of the full run, by the job's letter and for each of its trials. ``text`` completes
    "Each job is priced for".
    """

    basis: str
    steps: Mapping[str, Sequence[float]]
    text: str


def find_length(specs: Mapping[str, JobSpec], study: Study) -> RunLength | None:
    """Return the length of the full run, or None if nothing gives one.

    The study's ``total_steps`` are those of the first job. Otherwise the first job that has
    ``success.steps`` decides.
    """
    if study.total_steps:
        return RunLength(next(iter(specs)), study.total_steps)
    for key, spec in specs.items():
        if spec.success.steps:
            return RunLength(key, spec.success.steps)
    return None


def find_target_index(curve: TrialCurve, metric: str, target: float) -> int | None:
    """Return the index of the point at which the curve's moving mean reaches ``target``, or None.

    A loss must fall. Any other metric must cross the target, coming from its first value.
    """
    indexes = [index for index, point in enumerate(curve) if point.value is not None]
    values = [point.value for point in curve if point.value is not None]
    window = _window_size(curve)
    must_fall = "loss" in metric.lower() or (values and values[0] >= target)
    for end in range(window, len(values) + 1):
        mean = fmean(values[end - window : end])
        has_reached = mean <= target if must_fall else mean >= target
        if has_reached:
            return indexes[end - 1]
    return None


def measure_distance(trial: TrialResult, metric: str, target: float) -> TargetDistance:
    """Return how many steps a trial needed to reach the target. It must have a curve.

    The target counts as reached when the moving mean over a window of values has reached it.
    """
    curve = trial.curve
    window_end = find_target_index(curve, metric, target)
    if window_end is None:
        return TargetDistance(curve[-1].step - trial.first_step, has_reached=False)
    window_start = window_end + 1 - _window_size(curve)
    # A mean trails the metric by half of its window.
    lag = (curve[window_end].step - curve[window_start].step) / 2
    return TargetDistance(
        curve[window_end].step - trial.first_step,
        has_reached=True,
        lag=lag,
        # The very first mean was already at the target.
        is_instant=window_start == 0,
    )


def describe_target(study: Study) -> str:
    return f"{study.metric} {study.until:g}"


def has_same_batch(jobs: Mapping[str, ComparedJob], study: Study) -> bool:
    """Return whether the user says that all batches are the same, and no trial shows otherwise."""
    return study.batch == "fixed" and len({job.batch for job in jobs.values()} - {None}) <= 1


def match_target(jobs: Mapping[str, ComparedJob], study: Study) -> EqualWork:
    """Let each full run end at the target."""
    steps = {key: [distance.steps for distance in job.distances] for key, job in jobs.items()}
    return EqualWork(
        "target",
        steps,
        f"a run that ends at {describe_target(study)}. For a longer run, add --total-steps N",
    )


def match_samples(
    jobs: Mapping[str, ComparedJob], length: RunLength, study: Study
) -> EqualWork | None:
    """Give each job as many steps as it needs to see the samples of the run ``length``.

    Return None if a batch size is unknown, unless the user says that all are the same.
    """
    batches = {key: job.batch for key, job in jobs.items() if job.batch}
    if len(batches) == len(jobs):
        samples = length.steps * batches[length.key]
        steps = {key: [samples / batches[key]] * len(job.runs) for key, job in jobs.items()}
        return EqualWork(
            "samples",
            steps,
            f"{samples:,.0f} samples, as in {length.steps:,.0f} steps of {jobs[length.key].name}",
        )
    if has_same_batch(jobs, study):
        steps = {key: [length.steps] * len(job.runs) for key, job in jobs.items()}
        return EqualWork(
            "samples",
            steps,
            f"{length.steps:,.0f} steps, because you said that their batches are the same",
        )
    return None


def match_progress(jobs: Mapping[str, ComparedJob], length: RunLength, study: Study) -> EqualWork:
    """Give each job as many steps as it needs to learn as much as the full run ``length``.

    We assume that the trials' ratio holds: a job that needed twice as many steps to the target as
    the job of ``length`` gets twice as many for its full run.
    """
    # The steps to the target, for each trial of each job. A distance was measured on a moving mean,
    # so subtract the ``lag`` by which that mean trails the metric.
    needed = {
        key: [max(1.0, distance.steps - distance.lag) for distance in job.distances]
        for key, job in jobs.items()
    }
    factor = length.steps / median(needed[length.key])
    steps = {key: [factor * count for count in counts] for key, counts in needed.items()}
    text = f"the progress of {length.steps:,.0f} steps of {jobs[length.key].name}"
    return EqualWork(
        "progress",
        steps,
        f"{text}, assuming that it keeps learning as it did up to {describe_target(study)}",
    )


def _window_size(curve: TrialCurve) -> int:
    """Return how many values of a curve to average. Values that are rare are means already."""
    is_dense = len(curve) > 1 and curve[1].step - curve[0].step < WINDOW
    return WINDOW if is_dense else 1
