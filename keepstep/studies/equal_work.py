"""Decides how many steps each job of a comparison needs for the same work. PURE."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from keepstep.studies.study import Options, Spec
from keepstep.studies.trial import Target, Trial


class Distance(NamedTuple):
    """The steps that a trial needed to the target. Unless it ``has_reached`` it, a lower bound.

    ``lag``: the steps by which the mean trails the metric. ``is_instant``: the first mean was at
    the target already.
    """

    steps: int
    has_reached: bool
    lag: float = 0.0
    is_instant: bool = False


@dataclass(frozen=True)
class Candidate:
    """A compared job and its trials. ``distances``: one for each trial; none without a target."""

    name: str
    spec: Spec
    labor_cost: float | None
    trials: Sequence[Trial] = ()
    distances: Sequence[Distance] = ()

    @property
    def batch(self) -> int | None:
        return self.trials[0].facts.global_batch

    @property
    def missed_target(self) -> bool:
        return not all(distance.has_reached for distance in self.distances)


Candidates = Mapping[str, Candidate]  # by the job's letter


class RunLength(NamedTuple):
    """The full run is ``steps`` steps of the job with the letter ``key``."""

    key: str
    steps: float


class EqualWork(NamedTuple):
    """The ``steps`` of the full run, by the job's letter and for each of its trials.

    ``text`` completes "Each job is priced for".
    """

    basis: str
    steps: Mapping[str, Sequence[float]]
    text: str


def measure_distance(trial: Trial, target: Target) -> Distance:
    """Return how many steps a trial needed to reach the target. It must have a curve."""
    window = target.find_window(trial.curve)
    if not window:
        return Distance(trial.curve[-1].step - trial.first_step, has_reached=False)
    return Distance(
        window[-1].step - trial.first_step,
        has_reached=True,
        lag=(window[-1].step - window[0].step) / 2,
        is_instant=window[0] == trial.curve[0],
    )


def has_same_batch(jobs: Candidates, options: Options) -> bool:
    """Return whether the user says that all batches are the same, and no trial shows otherwise."""
    return options.batch == "fixed" and len({job.batch for job in jobs.values()} - {None}) <= 1


def match_target(jobs: Candidates, options: Options) -> EqualWork:
    """Let each full run end at the target."""
    steps = {key: [distance.steps for distance in job.distances] for key, job in jobs.items()}
    text = f"a run that ends at {options.target}. For a longer run, add --total-steps N"
    return EqualWork("target", steps, text)


def match_samples(jobs: Candidates, length: RunLength, options: Options) -> EqualWork | None:
    """Let each job see the samples of the run ``length``. None if a batch size is unknown."""
    batches = {key: job.batch for key, job in jobs.items() if job.batch}
    if len(batches) == len(jobs):
        samples = length.steps * batches[length.key]
        steps = {key: [samples / batches[key]] * len(job.trials) for key, job in jobs.items()}
        text = f"{samples:,.0f} samples, as in {length.steps:,.0f} steps of {jobs[length.key].name}"
        return EqualWork("samples", steps, text)
    if has_same_batch(jobs, options):
        steps = {key: [length.steps] * len(job.trials) for key, job in jobs.items()}
        text = f"{length.steps:,.0f} steps, because you said that their batches are the same"
        return EqualWork("samples", steps, text)
    return None


def match_progress(jobs: Candidates, length: RunLength, options: Options) -> EqualWork:
    """Let each job learn as much as the run ``length``.

    A job that needed twice as many steps to the target gets twice as many for its full run.
    """
    needed = {
        key: [max(1.0, distance.steps - distance.lag) for distance in job.distances]
        for key, job in jobs.items()
    }
    factor = length.steps / median(needed[length.key])
    steps = {key: [factor * count for count in counts] for key, counts in needed.items()}
    text = (
        f"the progress of {length.steps:,.0f} steps of {jobs[length.key].name}, "
        f"assuming that it keeps learning as it did up to {options.target}"
    )
    return EqualWork("progress", steps, text)
