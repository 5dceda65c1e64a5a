"""Projects the time and cost of a job's full run from its trials. PURE.

    time = start + steps x time of a step + ending + expected failures x (start + repeated work)

Each failure counts as a lost node. In a comparison, each job gets the steps that it needs for the
same work.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from keepstep.common.formatting import format_money, format_quantity
from keepstep.common.save_intervals import FailureRisk, SaveCost, choose_checkpoint_interval
from keepstep.studies.findings import MedianRange
from keepstep.studies.study import HOUR, Options, Reliability, Spec, Study, Target, Trial

METHOD = (
    "The full run has one start, its steps at the speed of the trials, "
    "and the expected failures. A failure costs another start and the steps since the last "
    "snapshot, or on a single node since the last checkpoint. "
    "The queue, preparing the nodes, pauses for checkpoints and evaluations that no trial "
    "reached are left out."
)
NO_LENGTH = (
    "KeepStep does not know how long the full run is. Add --total-steps N, or set success.steps."
)


@dataclass(frozen=True)
class RunEstimate:
    """The projected time and cost of a job's full run.

    ``seconds`` and ``cost`` include ``lost_s``, the time that the expected ``failures`` take.
    ``hourly``: the price of all its nodes, with spares. It and ``cost`` are None if a price is
    missing.
    """

    steps: int
    seconds: MedianRange
    failures: float
    lost_s: float
    hardware: str
    hourly: float | None
    cost: MedianRange | None
    currency: str | None

    def format_money(self, amount: float) -> str:
        return format_money(amount, self.currency)

    def describe_hardware(self) -> str:
        """Return "2 nodes with 8 H100 GPUs each, at 48.00 USD per hour"."""
        price = "" if self.hourly is None else f", at {self.format_money(self.hourly)} per hour"
        return self.hardware + price


def estimate_run(
    spec: Spec,
    trials: Sequence[Trial],
    steps: Sequence[float],
    reliability: Reliability,
    killed: Trial | None = None,
) -> RunEstimate:
    """Project the time and cost of the job ``spec`` on the nodes of its ``trials``.

    ``steps``: the length of the full run, for each of the trials. ``killed``: a trial that shows
    whether the job survives a kill. Raises NoAnswerError.
    """
    nodes = trials[0].job["spec"]["resources"]["nodes"]
    spares = spec["resources"]["spare_nodes"]
    timings = [trial.measure_timing() for trial in trials]
    undisturbed_s = [
        timing.seconds_for(count) for timing, count in zip(timings, steps, strict=True)
    ]
    # On average, a failure comes halfway between two saves.
    repeated_s = min(_unsaved_seconds(spec, trials, killed), median(undisturbed_s)) / 2
    failures = median(undisturbed_s) / reliability.seconds_between_failures(nodes)
    lost_s = failures * (median(timing.start_s for timing in timings) + repeated_s)
    seconds = [each + lost_s for each in undisturbed_s]
    # Trials run without spares, but the full run pays for them.
    prices = [
        trial.hourly_price * (1 + spares / nodes)
        for trial in trials
        if trial.hourly_price is not None
    ]
    is_priced = len(prices) == len(trials)
    costs = [run_s * price / HOUR for run_s, price in zip(seconds, prices, strict=False)]
    return RunEstimate(
        steps=round(median(steps)),
        seconds=MedianRange.of(seconds),
        failures=failures,
        lost_s=lost_s,
        hardware=_describe_nodes(trials, spares),
        hourly=median(prices) if is_priced else None,
        cost=MedianRange.of(costs) if is_priced else None,
        currency=trials[0].ledger["currency"],
    )


def best_interval(write_s: float, nodes: int) -> float:
    """Return the seconds between the automatic checkpoints of a job that has run for long."""
    risk = FailureRisk(nodes, quiet_s=math.inf)
    return write_s + choose_checkpoint_interval(SaveCost(0.0, write_s), risk)


def checkpoint_interval(spec: Spec, step_s: float, auto_s: float) -> float:
    """Return the seconds between the job's checkpoints; infinite if it asks for none.

    ``auto_s``: what "auto" stands for.
    """
    every_steps = spec["checkpoint"]["every_steps"]
    by_steps = every_steps * step_s if isinstance(every_steps, int) else every_steps
    settings = filter(None, (by_steps, spec["checkpoint"]["every_seconds"]))
    return min((auto_s if each == "auto" else float(each) for each in settings), default=math.inf)


def describe_method(study: Study) -> list[str]:
    """Return the notes on where an estimate and its range come from."""
    spread = (
        "With one trial, there is no range. Raise --repeats."
        if study.options.repeats == 1
        else f"Figures are the median of {study.options.repeats} trials, and ranges go from the "
        "lowest to the highest. A long run can fall outside them."
    )
    return [spread, METHOD, study.reliability.note]


def _unsaved_seconds(spec: Spec, trials: Sequence[Trial], killed: Trial | None) -> float:
    """Return the time between two saves that outlive a node; infinite if the job starts over."""
    if killed is not None and killed.recovery_failed:
        return math.inf
    step_s = median(trial.measure_timing().step_s for trial in trials)
    if trials[0].job["spec"]["resources"]["nodes"] > 1:  # another node protects the snapshot
        every = spec["checkpoint"]["snapshot_every_steps"]
        # With "auto", the trial's steps include a young job's frequent snapshots. Those cost more
        # than the work that rarer ones repeat later.
        return step_s * (1 if every == "auto" else int(every))
    writes_s = [
        trial.checkpoint["write_seconds"]
        for trial in (*trials, killed)
        if trial and trial.checkpoint
    ]
    auto_s = best_interval(median(writes_s), nodes=1) if writes_s else math.inf
    return checkpoint_interval(spec, step_s, auto_s)


def _describe_nodes(trials: Sequence[Trial], spares: int) -> str:
    """Return a text such as "2 nodes and 1 spare with 8 H100 GPUs each"."""
    resources = trials[0].job["spec"]["resources"]
    devices = format_quantity(resources["cpus_per_node"], "CPU")
    if resources["gpus_per_node"]:
        gpu_type = " or ".join(sorted({name for trial in trials for name in trial.gpu_types}))
        devices = format_quantity(resources["gpus_per_node"], f"{gpu_type} GPU".lstrip())
    nodes = format_quantity(resources["nodes"], "node")
    if spares:
        nodes += f" and {format_quantity(spares, 'spare')}"
    return f"{nodes} with {devices}{' each' if resources['nodes'] + spares > 1 else ''}"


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
