"""Notices that a job stays slow, and makes it avoid a node that slows or crashes it. PURE.

``speed`` holds the job's recent samples, its usual step time, and the time that waiting for one
slow node has cost. A sample is the median step time, which evaluations, saves and single stalls do
not change.

The job avoids a node once that loss reaches ``tolerated_loss_s``, or after three crashes there. It
asks for another node as for a spare. So it preempts no job, never shrinks, and trains on if no node
is free. ``nodes.rules.suspects`` gives the avoided node a check.

After an illegal memory access, the job leaves the node for its second try. It avoids that node only
once this try has succeeded elsewhere, because the script is the more likely cause.
"""

from collections.abc import Sequence
from dataclasses import replace
from statistics import median

from keepstep.common.formatting import format_duration
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.status_page import RING_STEPS
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.rules.insights.bottleneck import (
    BottleneckVerdict,
    find_bottleneck,
    mean_step,
)
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.nodes.model.records import DAY
from orchestrator.nodes.rules.suspects import MAX_STRIKES, gives_strike
from orchestrator.scheduling.model import (
    AvoidedNode,
    CrashRecord,
    NodeHistory,
    NodeTrouble,
    SpeedSamples,
)
from workers.contract.messages import FailureClass, GroupPhase, GroupReport, Incident, RankReport
from workers.policy.diagnosis.protection import SNAPSHOTS
from workers.policy.model.causes import FailureCause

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


CRASH_WINDOW_S = 7 * DAY
KEPT_CRASHES = 16
AVOID_S = DAY
MAX_AVOIDED = 3  # a script's own bug follows it to every node
# A job that would lose steps moves only at its next failure, and pays for a spare until then.
NEXT_FAILURE_S = 3600.0
TROUBLE_MESSAGES = {
    NodeTrouble.CRASHES: "ranks keep failing on node {node}",
    NodeTrouble.SLOWNESS: "the job keeps waiting for a slow rank on node {node}",
    NodeTrouble.WRONG_REPLICA: "the replica on node {node} has differed",
}


def find_unwanted_node(job: Job, attempt: Attempt, now: float) -> int | None:
    """Return the index of the node that the job wants to leave, if any."""
    node_id = _find_illegal_access_node(job) or _find_last_avoided_node(job, now)
    return next((place.index for place in attempt.nodes if place.node_id == node_id), None)


def _find_illegal_access_node(job: Job) -> str | None:
    """Return the id of the node of an illegal memory access that the job is recovering from."""
    if not job.open_incidents or job.open_incidents[-1].cause != FailureCause.ILLEGAL_ACCESS:
        return None
    may_leave = len(job.scheduling.node_history.avoided_nodes) < MAX_AVOIDED
    return job.open_incidents[-1].blamed_node if may_leave else None


def _find_last_avoided_node(job: Job, now: float) -> str | None:
    """Only the last one counts, or the job could go back and forth between two."""
    history = job.scheduling.node_history
    if not history.avoided_nodes:
        return None
    if not _moves_without_loss(job) and all(now - c.at > NEXT_FAILURE_S for c in history.crashes):
        return None
    return history.avoided_nodes[-1].node_id


def _moves_without_loss(job: Job) -> bool:
    return job.scheduling.can_resume is not False and job.protection.report == SNAPSHOTS


def watch_nodes(decision: JobDecision, report: GroupReport, has_new_stage: bool) -> None:
    """Record the job's crashes and speed, and avoid a node that stands out.

    Job and attempt must have taken in the report already. ``has_new_stage``: the script has begun
    another training, whose speed cannot be compared with the last one's.
    """
    if decision.job.spec.trial:  # a move would spoil the measurement of a study's short run
        return
    now = decision.now
    old = decision.job.scheduling.node_history
    unseen = [one for one in report.incidents if one.key > old.incidents_seen and _is_crash(one)]
    # The blame may change until the job has recovered. Those with the same recovery count once.
    recovered = {one.recovered_at: one for one in unseen if one.recovered_at is not None}.values()
    crashes = [crash for crash in old.crashes if now - crash.at < CRASH_WINDOW_S]
    crashes += [CrashRecord(one.blamed_node, now) for one in recovered if one.blamed_node]
    avoided = [node for node in old.avoided_nodes if now - node.at < AVOID_S]
    avoided += [
        AvoidedNode(one.blamed_node, now, NodeTrouble.CRASHES)
        for one in recovered
        if one.cause == FailureCause.ILLEGAL_ACCESS
        and one.blamed_node
        and all(place.node_id != one.blamed_node for place in decision.attempt.nodes)
    ]
    history = NodeHistory(
        crashes=tuple(crashes[-KEPT_CRASHES:]),
        incidents_seen=max((one.key for one in recovered), default=old.incidents_seen),
        speed=follow_speed(decision, report, has_new_stage),
        avoided_nodes=tuple(avoided),
    )
    candidate = _find_node_to_avoid(decision, history, unseen)
    if candidate:
        history = _avoid_node(decision, history, candidate)
    decision.update_job(scheduling=replace(decision.job.scheduling, node_history=history))


def _is_crash(incident: Incident) -> bool:
    """Return whether the node of an incident's blamed rank may be at fault."""
    if incident.blamed_rank is None:
        return False
    # A hang that is classed as infrastructure comes from a SIGSTOP or an injected fault.
    if incident.cause == FailureCause.HANG:
        return incident.kind is FailureClass.UNKNOWN
    return incident.cause == FailureCause.ILLEGAL_ACCESS or gives_strike(incident)


def _find_node_to_avoid(
    decision: JobDecision, history: NodeHistory, new_crashes: Sequence[Incident]
) -> AvoidedNode | None:
    if new_crashes and (node_id := new_crashes[-1].blamed_node):
        if new_crashes[-1].cause == FailureCause.REPLICAS_DIFFER:
            return AvoidedNode(node_id, decision.now, NodeTrouble.WRONG_REPLICA)
        if sum(crash.node_id == node_id for crash in history.crashes) >= MAX_STRIKES:
            return AvoidedNode(node_id, decision.now, NodeTrouble.CRASHES)
    speed = history.speed
    has_cost_too_much = speed.lost_s >= tolerated_loss_s(decision.job)
    # Unlike crashes, slowness is no reason to move a job that would lose steps.
    if speed.slow_node_id and has_cost_too_much and _moves_without_loss(decision.job):
        return AvoidedNode(speed.slow_node_id, decision.now, NodeTrouble.SLOWNESS)
    return None


def _avoid_node(decision: JobDecision, history: NodeHistory, node: AvoidedNode) -> NodeHistory:
    """Announce that the job leaves the node, unless it does already or has left too many."""
    avoided = history.avoided_nodes
    place = next((one for one in decision.attempt.nodes if one.node_id == node.node_id), None)
    is_leaving = bool(avoided) and avoided[-1].node_id == node.node_id
    if place is None or is_leaving or len(avoided) >= MAX_AVOIDED:
        return history
    trouble = TROUBLE_MESSAGES[node.trouble].format(node=place.label)
    when = "as soon as" if _moves_without_loss(decision.job) else "at its next failure, if"
    decision.add_event(
        EventReason.NODES_CHANGED,
        f"{trouble}. The job tries another node {when} one is free, and trains on until then",
    )
    return replace(history, avoided_nodes=(*avoided, node))
