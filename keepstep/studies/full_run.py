"""Projects the time and cost of a job's full run from its trials. PURE.

    time = start + steps x time of a step + ending + expected failures x (start + repeated work)

Each failure counts as a lost node.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from keepstep.common.formatting.units import format_money, format_quantity
from keepstep.common.save_intervals import FailureRisk, SaveCost, choose_checkpoint_interval
from keepstep.studies.findings import MedianRange
from keepstep.studies.study import HOUR, Reliability, Spec, Study
from keepstep.studies.trial import Trial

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
