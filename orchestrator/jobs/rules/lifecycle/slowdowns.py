"""Notices that a job stays slower than it was, or keeps waiting for one node. PURE.

It samples the median step time, which evaluations, saves and single stalls do not change.

``speed`` holds the job's recent samples, its usual step time, and the time that waiting for one
slow node has cost. ``avoided_nodes`` moves the job once that loss reaches ``tolerated_loss_s``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import median

from keepstep.common.formatting.units import format_duration
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.status_page import RING_STEPS
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.rules.insights.bottleneck import (
    BottleneckVerdict,
    find_bottleneck,
    mean_step,
)
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.nodes.model.node_history import SpeedSamples
from workers.contract.messages import GroupPhase, GroupReport, RankReport

# At least this much training lies between two samples.
SAMPLE_S = 10.0
SAMPLE_STEPS = 5
ENOUGH_SAMPLES = 6  # to know a speed
LASTING_SAMPLES = 12  # to call it a slowdown
SLOW_SHARE = 0.2  # a job or a node is slow if it costs this share of the speed
NOISE_SHARE = 0.1  # step times that differ by less count as equal
MIN_LOSS_S = 60.0  # so that a busy moment moves no job


def tolerated_loss_s(job: Job) -> float:
    """Return the seconds that a slow node may cost before the job leaves: those of two moves."""
    return max(MIN_LOSS_S, 2 * (job.scheduling.save_s + job.scheduling.restore_s))


def follow_speed(decision: JobDecision, report: GroupReport, has_new_stage: bool) -> SpeedSamples:
    """Return the job's speed samples after this report. A new stage or size starts them again."""
    speed = decision.job.scheduling.node_history.speed
    is_running = report.phase is GroupPhase.RUNNING
    ranks = [
        rank
        for rank in decision.attempt.ranks
        if is_running and not rank.serves and rank.generation == report.generation
    ]
    if has_new_stage or (ranks and len(ranks) != speed.ranks):
        total = decision.job.pace.total
        # A rank reports the median of its last ``RING_STEPS`` steps, so wait until half are new.
        return SpeedSamples(len(ranks), total.stepping_s, total.steps + RING_STEPS // 2)
    return _sample_speed(decision, speed, ranks) if ranks else speed


def _sample_speed(
    decision: JobDecision, speed: SpeedSamples, ranks: Sequence[RankReport]
) -> SpeedSamples:
    """Return ``speed`` with a new sample if one is due, and report a slowdown.

    A script that reports no steps gets no samples. Its ranks are ``counted``: KeepStep counts their
    optimizer updates as steps, and cannot see when the script begins another training, which may
    have another speed.
    """
    total = decision.job.pace.total
    elapsed_s = total.stepping_s - speed.trained_s
    if elapsed_s < SAMPLE_S or total.steps - speed.steps < SAMPLE_STEPS:
        return speed
    step_s = median(rank.step_seconds or 0.0 for rank in ranks)
    if step_s <= 0 or any(rank.counted for rank in ranks):
        return speed
    bottleneck = find_bottleneck(decision.attempt, decision.job.spec)
    # Limit the time that this sample stands for, because it says little about a long gap.
    sampled_s = min(elapsed_s, 2 * max(SAMPLE_S, SAMPLE_STEPS * step_s))
    slow_node_id = _find_slow_node(bottleneck, ranks, step_s)
    speed = _count_loss(speed, slow_node_id, bottleneck.share or 0.0, sampled_s)
    times = (*speed.step_times, step_s)[-LASTING_SAMPLES:]
    # The loss need not grow beyond the amount at which the job moves.
    lost_s = min(speed.lost_s, tolerated_loss_s(decision.job))
    speed = replace(
        speed, trained_s=total.stepping_s, steps=total.steps, step_times=times, lost_s=lost_s
    )
    return _report_slowdown(decision, speed, bottleneck)


def _find_slow_node(
    bottleneck: BottleneckVerdict, ranks: Sequence[RankReport], step_s: float
) -> str | None:
    """Return the id of the node that the job keeps waiting for, or None.

    ``bottleneck`` may name a slow rank, and the ``share`` of each step that this rank costs. It
    rests on the mean step time of several minutes. If the current median step, ``step_s``, is
    clearly faster than that mean, the delay was rare or is over, and no node is returned.
    """
    slow_rank = next((rank for rank in ranks if rank.rank == bottleneck.rank), None)
    if slow_rank is None or (bottleneck.share or 0.0) < SLOW_SHARE:
        return None
    mean = mean_step(slow_rank.recent_times)
    # Subtract the time for checkpoints, because saves raise the mean but not the median.
    if mean and step_s >= (1 - NOISE_SHARE) * (mean.seconds - mean.checkpoint):
        return slow_rank.node_id
    return None


def _count_loss(
    speed: SpeedSamples, node_id: str | None, share: float, seconds: float
) -> SpeedSamples:
    """Update the time that the slow node has cost, with a sample that covers ``seconds``.

    ``node_id``: the slow node in that sample, if any. ``share``: the part of each step that it
    costs. The sum shrinks while its node is not the slow one, so nodes that take turns never add up
    to much.
    """
    if node_id is not None and speed.slow_node_id in (None, node_id):
        return replace(speed, slow_node_id=node_id, lost_s=speed.lost_s + share * seconds)
    lost_s = max(0.0, speed.lost_s - seconds)
    return replace(speed, slow_node_id=speed.slow_node_id if lost_s else None, lost_s=lost_s)


def _report_slowdown(
    decision: JobDecision, speed: SpeedSamples, bottleneck: BottleneckVerdict
) -> SpeedSamples:
    """Track the usual step time, and report a lasting slowdown.

    After a report, the slow steps are the usual ones. So the next report needs a recovery, or
    another drop by ``SLOW_SHARE``.
    """
    times = speed.step_times
    usual_s = speed.usual_s
    if len(times) < ENOUGH_SAMPLES:
        return speed
    # The usual time falls only if all samples are faster, and only to the slowest of them. So a few
    # fast samples cannot lower it.
    if usual_s is None or max(times) < usual_s:
        return replace(speed, usual_s=max(times))
    # A slowdown needs every sample to have lost at least ``SLOW_SHARE`` of the usual speed.
    has_fast_sample = (1 - SLOW_SHARE) * min(times) < usual_s
    if len(times) < LASTING_SAMPLES or has_fast_sample:
        return speed
    # The node's name comes from the job's report, so mark the message as quoting the job.
    if bottleneck.node:
        decision.reported_texts.append(bottleneck.message)
    text = (
        f"the job has slowed down: a step takes {format_duration(median(times))} instead of "
        f"{format_duration(usual_s)}"
    )
    decision.add_event(
        EventReason.SLOWDOWN, f"{text}. {bottleneck.message} {bottleneck.next_step}".rstrip()
    )
    return replace(speed, usual_s=max(times))
