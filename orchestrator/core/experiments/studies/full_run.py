"""Projects the time and cost of a job's full run from its trials.

All studies use this one estimator. PURE.

    time = start + steps x time of a step + ending + expected failures x (start + repeated work)

Each failure counts as a lost node.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from keepstep.common.formatting.units import format_money
from keepstep.common.save_intervals import FailureRisk, SaveCost, choose_checkpoint_interval
from orchestrator.core.experiments.trials import (
    ClusterReliability,
    MedianRange,
    TrialResult,
    measure_timing,
)
from orchestrator.core.model.periods import HOUR
from orchestrator.core.model.resources import format_quantity
from orchestrator.core.spec.job_spec import JobSpec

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

    def describe_hardware(self, currency: str | None) -> str:
        """Return "2 nodes with 8 H100 GPUs each, at 48.00 USD per hour"."""
        return (
            self.hardware
            if self.hourly is None
            else f"{self.hardware}, at {format_money(self.hourly, currency)} per hour"
        )


def estimate_run(
    spec: JobSpec,
    runs: Sequence[TrialResult],
    steps: Sequence[float],
    cluster: ClusterReliability,
    killed: TrialResult | None = None,
) -> RunEstimate:
    """Project the time and cost of the job ``spec`` from its trials ``runs``, on their nodes.

    ``steps``: the length of the full run, for each of ``runs``. ``killed``: a trial that shows
    whether the job survives a kill. Raises UnusableTrialError.
    """
    nodes = runs[0].job.spec.resources.nodes
    spares = spec.resources.spare_nodes
    between_failures_s = cluster.seconds_between_failures(nodes)
    timings = [measure_timing(run) for run in runs]
    undisturbed_s = [
        timing.seconds_for(count) for timing, count in zip(timings, steps, strict=True)
    ]

    # This is the time between two saves, and is infinite if the job starts over after a failure.
    unsaved_s = _unsaved_seconds(spec, runs, killed)
    # On average, a failure comes halfway between two saves.
    repeated_s = min(unsaved_s, median(undisturbed_s)) / 2
    failures = median(undisturbed_s) / between_failures_s
    lost_s = failures * (median(timing.start_s for timing in timings) + repeated_s)
    seconds = [each + lost_s for each in undisturbed_s]

    # Trials run without spares, but the full run pays for them.
    hourly_prices = [
        run.hourly_price * (1 + spares / nodes) for run in runs if run.hourly_price is not None
    ]
    is_priced = len(hourly_prices) == len(runs)
    cost = None
    if is_priced:
        pairs = zip(seconds, hourly_prices, strict=True)
        cost = MedianRange.of([run_s * price / HOUR for run_s, price in pairs])
    return RunEstimate(
        steps=round(median(steps)),
        seconds=MedianRange.of(seconds),
        failures=failures,
        lost_s=lost_s,
        hardware=_describe_nodes(runs, spares),
        hourly=median(hourly_prices) if is_priced else None,
        cost=cost,
    )


def best_interval(write_s: float, nodes: int) -> float:
    """Return the seconds between the automatic checkpoints of a job that has run for long."""
    risk = FailureRisk(nodes, quiet_s=math.inf)
    return write_s + choose_checkpoint_interval(SaveCost(0.0, write_s), risk)


def checkpoint_interval(spec: JobSpec, step_s: float, auto_s: float) -> float | None:
    """Return the seconds between the job's checkpoints; None if it asks for none.

    ``auto_s``: what "auto" stands for.
    """
    every_steps = spec.checkpoint.every_steps
    by_steps = every_steps * step_s if isinstance(every_steps, int) else every_steps
    intervals_s = []
    for setting in (by_steps, spec.checkpoint.every_seconds):  # each: seconds, "auto" or None
        if setting:
            intervals_s.append(auto_s if setting == "auto" else float(setting))
    return min(intervals_s, default=None)


def describe_range(trials: int) -> str:
    """Return where the range of an estimate comes from."""
    if trials == 1:
        return "With one trial, there is no range. Raise --repeats."
    return (
        f"Figures are the median of {trials} trials, and ranges go from the lowest to the "
        "highest. A long run can fall outside them."
    )


def _unsaved_seconds(
    spec: JobSpec, runs: Sequence[TrialResult], killed: TrialResult | None
) -> float:
    """Return the time between two saves that outlive a node; infinite if the job starts over.

    On several nodes, those saves are snapshots. On a single node, only checkpoints count.
    ``killed``: the trial in which a rank was killed, if any.
    """
    if killed is not None and killed.recovery_failed:
        return math.inf
    step_s = median(measure_timing(run).step_s for run in runs)
    if runs[0].job.spec.resources.nodes > 1:  # another node has a replica of the snapshot
        every = spec.checkpoint.snapshot_every_steps
        # With "auto", the trial's steps include a young job's frequent snapshots. Those cost more
        # than the work that rarer ones repeat later.
        return step_s if every == "auto" else every * step_s
    # An "auto" checkpoint interval depends on how long a write takes. If no trial has written a
    # checkpoint, we cannot compute it, and count on no such checkpoints.
    write_times_s = [
        trial.checkpoint.write_seconds for trial in (*runs, killed) if trial and trial.checkpoint
    ]
    auto_s = best_interval(median(write_times_s), nodes=1) if write_times_s else math.inf
    interval_s = checkpoint_interval(spec, step_s, auto_s)
    return math.inf if interval_s is None else interval_s


def _describe_nodes(runs: Sequence[TrialResult], spares: int) -> str:
    """Return a text such as "2 nodes and 1 spare with 8 H100 GPUs each"."""
    resources = runs[0].job.spec.resources
    if resources.gpus_per_node:
        gpu_type = " or ".join(sorted({name for run in runs for name in run.gpu_types}))
        devices = format_quantity(resources.gpus_per_node, f"{gpu_type} GPU".lstrip())
    else:
        devices = format_quantity(resources.cpus_per_node, "CPU")
    nodes = format_quantity(resources.nodes, "node")
    if spares:
        nodes += f" and {format_quantity(spares, 'spare')}"
    return (
        f"{nodes} with {devices} each"
        if resources.nodes + spares > 1
        else f"{nodes} with {devices}"
    )
