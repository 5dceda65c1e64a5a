"""Says what limits the speed of a job, and what to try next. PURE.

It goes by the recent step times of the job's ranks.

A loss is a share of each step that goes into something other than computing. Ranks that serve, such
as parameter servers, make no steps and are left out.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import median, median_low

from keepstep.common.formatting import format_duration, format_percent
from keepstep.frameworks.registry import FRAMEWORKS, BottleneckAdvice
from keepstep.protocol.report import ENOUGH_STEPS, StepTimes
from orchestrator.jobs.model.entities import Attempt
from orchestrator.jobs.spec.job_spec import JobSpec
from workers.contract.messages import RankReport

USE_ALL_GPUS = (
    "Lower resources.gpus_per_node, or give each GPU work: "
    "check processes_per_node and the device that each rank uses."
)


class BottleneckKind(StrEnum):
    DATA = "data"
    COMMUNICATION = "communication"
    CHECKPOINT = "checkpoint"
    SLOW_RANK = "slow_rank"
    COMPUTE = "compute"
    UNKNOWN = "unknown"


# The share of a step from which a loss is worth acting on. Of those that reach it, the largest is
# the verdict.
THRESHOLDS = {
    BottleneckKind.DATA: 0.10,
    BottleneckKind.COMMUNICATION: 0.10,
    BottleneckKind.CHECKPOINT: 0.05,  # well above what the automatic intervals cost
    BottleneckKind.SLOW_RANK: 0.10,
}


@dataclass(frozen=True)
class BottleneckVerdict:
    """What limits a job's speed, and what to try next.

    ``share``: the part of each step that it takes, from 0 to 1. ``rank`` and ``node`` (its name)
    are set for a slow rank.
    """

    kind: BottleneckKind
    message: str
    next_step: str
    share: float | None = None
    rank: int | None = None
    node: str | None = None


@dataclass(frozen=True)
class MeanStep:
    """The mean step of a rank in seconds, without evaluation and compilation.

    Parts that are not measured are 0.
    """

    seconds: float
    data_wait: float
    communication: float
    checkpoint: float

    @property
    def own_work(self) -> float:
        """The seconds of a step that the rank spends on loading and computing.

        All ranks have the same step time, but a slow one has more work of its own.
        """
        return max(0.0, self.seconds - self.communication - self.checkpoint)

    @property
    def compute(self) -> float:
        return max(0.0, self.own_work - self.data_wait)


def mean_step(times: StepTimes | None) -> MeanStep | None:
    """Return the mean step, or None if no step was measured."""
    if times is None or times.steps <= 0:
        return None
    # Evaluation, which is ``between_steps``, and compiling are not part of a step.
    seconds = times.seconds - times.between_steps - times.compile
    if seconds <= 0:
        return None
    return MeanStep(
        seconds=seconds / times.steps,
        data_wait=(times.data_wait or 0.0) / times.steps,
        communication=(times.communication or 0.0) / times.steps,
        checkpoint=(times.checkpoint or 0.0) / times.steps,
    )


def find_bottleneck(attempt: Attempt | None, spec: JobSpec) -> BottleneckVerdict:
    """Return what has limited the job's speed in the last minutes in which ``attempt`` trained.

    That is the largest loss that reaches its threshold. If none does, it is computing, or unknown
    if a kind of waiting is not measured.
    """
    ranks = [rank for rank in attempt.ranks if not rank.serves] if attempt else []
    times = [
        rank.recent_times
        for rank in ranks
        if rank.recent_times and rank.recent_times.steps >= ENOUGH_STEPS
    ]
    steps = [step for step in map(mean_step, times) if step]
    if not steps or len(steps) < len(ranks):
        return _too_few_steps_verdict(ranks)
    # The shortest step counts, because longer ones include the wait for another rank's evaluation.
    step_s = min(step.seconds for step in steps)
    measures_communication = all(one.communication is not None for one in times)
    # If we can see ranks wait for each other, slow data on a few of them shows below as a slow
    # rank, so the typical wait counts here. Otherwise the longest wait counts.
    data_waits = [step.data_wait for step in steps]
    data_wait = median_low(data_waits) if measures_communication else max(data_waits)
    losses = [
        _data_verdict(data_wait / step_s, spec),
        _checkpoint_verdict(max(step.checkpoint for step in steps) / step_s, spec),
    ]
    if measures_communication and len(ranks) > 1:
        # The shortest communication time counts, because the rank that arrives last waits only for
        # the network.
        losses += [
            _communication_verdict(min(step.communication for step in steps) / step_s),
            _slow_rank_verdict(ranks, steps, step_s),
        ]
    notable_losses = [loss for loss in losses if (loss.share or 0.0) >= THRESHOLDS[loss.kind]]
    if notable_losses:
        return max(notable_losses, key=lambda loss: loss.share or 0.0)
    if any(one.data_wait is None for one in times):
        return _missing_signal_verdict("data", select_advice(spec).measure_data)
    if not measures_communication:
        return _missing_signal_verdict("communication", select_advice(spec).measure_communication)
    share = min(1.0, median(step.compute for step in steps) / step_s)
    message = (
        f"Computing takes {format_percent(share)} of each step. Little time is lost to waiting."
    )
    return BottleneckVerdict(BottleneckKind.COMPUTE, message, _advise_on_gpus(attempt, spec), share)


def _advise_on_gpus(attempt: Attempt | None, spec: JobSpec) -> str:
    """Return the advice for a job that is limited by computing, but may not use all its GPUs."""
    meter = attempt.meter if attempt else None
    if meter is not None and meter.idle_gpus:
        return USE_ALL_GPUS
    if spec.has_gpus_without_rank or (meter is not None and meter.had_idle_gpus):
        return "Check on the job's page that all its GPUs work."
    return ""


def _data_verdict(share: float, spec: JobSpec) -> BottleneckVerdict:
    return _loss_verdict(
        BottleneckKind.DATA, "Waiting for data", share, select_advice(spec).faster_data
    )


def _communication_verdict(share: float) -> BottleneckVerdict:
    advice = (
        "Exchange gradients less often: use larger batches, "
        "or accumulate gradients under no_sync()."
    )
    advice += (
        " If batches differ in length, balance them first: "
        "ranks that take turns at being late look the same."
    )
    return _loss_verdict(BottleneckKind.COMMUNICATION, "Communication between ranks", share, advice)


def _checkpoint_verdict(share: float, spec: JobSpec) -> BottleneckVerdict:
    advice = (
        "Save less often: check checkpoint.every_steps, checkpoint.every_seconds and the "
        "script's own saves."
    )
    if spec.checkpoint.snapshot_every_steps != "auto":
        advice = "Set checkpoint.snapshot_every_steps to auto, which weighs their cost."
    return _loss_verdict(BottleneckKind.CHECKPOINT, "Saving the training state", share, advice)


def _loss_verdict(
    kind: BottleneckKind, subject: str, share: float, advice: str
) -> BottleneckVerdict:
    share = min(1.0, share)
    return BottleneckVerdict(
        kind, f"{subject} takes {format_percent(share)} of each step.", advice, share
    )


def _slow_rank_verdict(
    ranks: Sequence[RankReport], steps: Sequence[MeanStep], step_s: float
) -> BottleneckVerdict:
    """Return the verdict that the job waits for the rank with the most work of its own.

    ``steps``: the mean step of each rank. The caller decides whether the share is large enough.
    """
    rank, slow = max(zip(ranks, steps, strict=True), key=lambda pair: pair[1].own_work)
    others = [step for step in steps if step is not slow]
    usual_work_s = median_low(step.own_work for step in others)
    # A barrier in the script looks like work. So the extra work counts as a delay only as far as
    # the other ranks also wait longer than this one.
    others_wait_s = median(step.communication for step in others) - slow.communication
    delay_s = min(slow.own_work - usual_work_s, others_wait_s)
    share = min(1.0, delay_s / step_s)
    node = rank.place.label
    message = (
        f"Rank {rank.rank} on node {node} needs {format_duration(slow.own_work)} per step, "
        f"and a typical rank {format_duration(usual_work_s)}. "
    )
    message += f"Waiting for it takes {format_percent(share)} of each step."
    advice = (
        f"Unless your script gives this rank more work, check its node: `keepstep node get {node}`."
    )
    extra_data_wait_s = slow.data_wait - median_low(step.data_wait for step in others)
    if extra_data_wait_s > delay_s / 2:  # data explains most of the delay
        advice = (
            f"This rank waits longer for data. Check the disk and the free CPUs of node {node}."
        )
    return BottleneckVerdict(BottleneckKind.SLOW_RANK, message, advice, share, rank.rank, node)


def _too_few_steps_verdict(ranks: Sequence[RankReport]) -> BottleneckVerdict:
    if not ranks:
        return BottleneckVerdict(
            BottleneckKind.UNKNOWN, "No rank has started, so there are no step times.", ""
        )
    if not any(rank.step or rank.recent_times for rank in ranks):
        return BottleneckVerdict(
            BottleneckKind.UNKNOWN,
            "The script has reported no steps.",
            "Make sure that it calls run.step() in each step.",
        )
    return BottleneckVerdict(BottleneckKind.UNKNOWN, "Too few steps were measured.", "")


def _missing_signal_verdict(signal: str, advice: str) -> BottleneckVerdict:
    message = (
        f"KeepStep cannot see how long this script waits for {signal}. Nothing else stands out."
    )
    return BottleneckVerdict(BottleneckKind.UNKNOWN, message, advice)


def select_advice(spec: JobSpec) -> BottleneckAdvice:
    return FRAMEWORKS[spec.framework].advice
