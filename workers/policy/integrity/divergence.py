"""PURE: decides what follows when the weights become NaN, or the loss rises and stays high."""

from __future__ import annotations

from dataclasses import dataclass, replace

from keepstep.reasons import EventReason, Reason
from workers.contract.agent_messages import LossRise
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.verdict import FailureVerdict, has_failed, judge_failure
from workers.policy.integrity.rollback import (
    NEAR_STEPS,
    abandon_states,
    count_rollbacks,
    has_tried_rollback,
    keep_good_checkpoint,
    roll_back,
    stop_ruined,
)
from workers.policy.model.causes import FailureCause
from workers.policy.model.checkpoint_actions import SaveCheckpoint
from workers.policy.model.group import CoordinatorState, Group, Transition
from workers.policy.model.observation import GroupObservation

# For a script to restore its weights; learning-rate finders usually make 100 steps in all.
PATIENCE_STEPS = 100
PATIENCE_S = 600.0
_WEIGHTS = "keepstep:weights"  # in ``Generation.nonfinite``
_MAY_RESTART = (CoordinatorState.TRAINING, CoordinatorState.FINISHING)
# The group has chosen its next state, or its outcome.
_HAS_CHOSEN = (
    CoordinatorState.STAGING,
    CoordinatorState.LAUNCHING,
    CoordinatorState.CLOSING,
    CoordinatorState.ENDED,
)


@dataclass(frozen=True)
class _NanFinding:
    step: int
    rank: int | None
    evidence: str
    lag: int = 0  # steps by which the weights may have been NaN earlier


def handle_divergence(group: Group, seen: GroupObservation, now: float) -> Transition | None:
    """Return what follows from new evidence.

    None: there is none. A study's trial reports NaN as its result.
    """
    abandoned = max((rollback.generation for rollback in group.protection.rollbacks), default=-1)
    if group.generation.number <= abandoned or group.spec.trial or group.stage in _HAS_CHOSEN:
        return None
    ranks = [rank for rank in group.ranks if rank.generation == group.generation.number]
    nan = (
        _find_in_samples(ranks)
        or _find_in_checkpoint(group, ranks)
        or _find_in_metrics(group, ranks)
    )
    is_handled = group.log.nan_generation == group.generation.number
    if nan and not is_handled and not _may_recover(group, ranks):
        if _saves_good_state(group, seen, nan.step - nan.lag):
            return None
        return _handle_nan(group, nan, now)
    for agent in seen.agents:
        rise = agent.status.rise if agent.status else None
        if not rise or rise.generation <= abandoned:
            continue
        is_new = (rise.generation, rise.good_step) > group.log.last_rise
        if is_new and not _had_alarm(group, rise):
            return _handle_rise(group, rise, now)
    return _mention_nan(group, ranks, now)


def is_nan_in_doubt(group: Group, step: int) -> bool:
    """Return whether a rollback may soon abandon ``step``.

    Its checkpoint could only displace a good one.
    """
    if group.log.nan_generation == group.generation.number or step == group.step_to_keep:
        return False
    return any(0 < rank.nan_since <= step for rank in group.ranks)


def _may_recover(group: Group, ranks: list[RankReport]) -> bool:
    """Return whether the weights are NaN, but the script may still restore them."""
    restart = group.spec.restart
    affected = [rank for rank in ranks if rank.nan_since]
    if not affected or restart.stop_on_nan or restart.divergence == "warn":
        return False
    if group.stage is not CoordinatorState.TRAINING:
        return False
    if any(rank.failed_at or has_failed(rank) for rank in ranks):
        return False
    return not any(rank.ended_at or _has_lasted(group, rank) for rank in affected)


def _has_lasted(group: Group, rank: RankReport) -> bool:
    steps = (rank.step or 0) - rank.nan_since
    tries = count_rollbacks(group, FailureCause.NON_FINITE, rank.nan_since)
    # NaN that makes the ranks hang would otherwise roll back forever.
    if steps >= PATIENCE_STEPS or tries > 1:
        return True
    # Time alone never ends a job.
    return not tries and steps * (rank.step_seconds or 0.0) >= PATIENCE_S


def _mention_nan(group: Group, ranks: list[RankReport], now: float) -> Group | None:
    """Record one event per generation for NaN that causes no alarm so far."""
    rank = next((rank for rank in ranks if rank.nan_step), None)
    is_handled = group.log.nan_generation == group.generation.number
    if rank is None or _WEIGHTS in group.generation.nonfinite or is_handled:
        return None
    if rank.nan_since:
        result = f"The script has up to {PATIENCE_STEPS} steps to restore them"
    else:
        result = "The script has restored them"
    text = f"the weights of rank {rank.rank} were NaN at step {rank.nan_step}. {result}"
    group = group.with_generation(nonfinite=(*group.generation.nonfinite, _WEIGHTS))
    return group.with_event(now, Reason.NON_FINITE, text, rank.rank)


def _saves_good_state(group: Group, seen: GroupObservation, bad_step: int) -> bool:
    """Return whether stopping the ranks now would cut short a save that the rollback needs."""
    if group.stage is not CoordinatorState.TRAINING:
        return False
    if any(rank.ended_at or rank.failed_at for rank in group.ranks):
        return False
    return any(isinstance(task, SaveCheckpoint) and task.step < bad_step for task in seen.tasks)


def _find_in_samples(ranks: list[RankReport]) -> _NanFinding | None:
    affected = [rank for rank in ranks if rank.nan_since]
    first = min(affected, key=lambda rank: rank.nan_since, default=None)
    if first is None:
        return None
    earliest = (first.finite_step or first.restored or 0) + 1
    step = first.nan_since
    if earliest < step:
        when = f"became NaN in one of the steps {earliest} to {step}"
    else:
        when = f"have been NaN since step {step}"
    return _NanFinding(step, first.rank, f"the weights of rank {first.rank} {when}")


def _find_in_checkpoint(group: Group, ranks: list[RankReport]) -> _NanFinding | None:
    """Look for NaN in the newest checkpoint.

    A large buffer may hold NaN on purpose, so a ruined checkpoint needs two of three more signs.
    """
    if not group.stored.checkpoints:
        return None
    if not ranks and group.stage is not CoordinatorState.SAVING:
        return None  # a new coordinator waits for reports, if any can come
    newest = group.stored.checkpoints[-1]
    if not newest.ruined or newest.generation != group.generation.number:
        return None
    is_unsampled = all((rank.finite_step or 0) < newest.step for rank in ranks)
    # The samples saw the NaN come and go.
    if not is_unsampled and any(rank.nan_step for rank in ranks):
        return None
    # Lost reports may have cleared older NaN.
    compared = group.stored.checkpoints if ranks else group.stored.checkpoints[-2:]
    was_clean = any(not checkpoint.ruined for checkpoint in compared)
    signs = [is_unsampled, was_clean, not newest.finite]
    if signs.count(True) < 2:
        return None
    evidence = f"the saved arrays have been NaN since step {newest.step} at the latest"
    return _NanFinding(newest.step, rank=None, evidence=evidence)


def _find_in_metrics(group: Group, ranks: list[RankReport]) -> _NanFinding | None:
    """Look for NaN in the metrics.

    They count if the job says so, or if the script fails after they have turned NaN, and no sample
    clears its weights.
    """
    affected = [rank for rank in ranks if rank.nonfinite_since]
    first = min(affected, key=lambda rank: rank.nonfinite_since or 0, default=None)
    if first is None or first.nonfinite_since is None:
        return None
    cleared_step = max(first.finite_step or 0, (first.restored or 0) + 1)
    is_suspect = first.nonfinite_since > cleared_step and _has_snapshots(group)
    verdict = judge_failure(ranks) if is_suspect else None
    is_user_error = verdict is not None and verdict.kind is FailureClass.USER and not verdict.drill
    if not (group.spec.restart.stop_on_nan or is_user_error):
        return None
    names = ", ".join(name for name, _ in first.nonfinite)
    evidence = (
        f"rank {first.rank} has reported NaN or infinite values of {names} since step "
        f"{first.nonfinite_since}"
    )
    # A loss comes from the weights of the step before.
    return _NanFinding(first.nonfinite_since, first.rank, evidence, lag=1)


def _has_snapshots(group: Group) -> bool:
    return any(rank.restored_at and not rank.has_stepped_down for rank in group.ranks)


def _handle_nan(group: Group, nan: _NanFinding, now: float) -> Transition:
    verdict = FailureVerdict(
        FailureClass.USER,
        FailureCause.NON_FINITE,
        nan.rank,
        nan.evidence,
        FailureCause.NON_FINITE.value,
        now,
    )
    good_step = nan.step - 1 - nan.lag
    if group.spec.restart.divergence == "warn" and not group.spec.restart.stop_on_nan:
        group = group.with_log(nan_generation=group.generation.number)
        group = keep_good_checkpoint(group, good_step)
        text = f"{nan.evidence}. The job goes on, because it has `restart.divergence: warn`"
        return group.with_event(now, EventReason.DIVERGED, text, nan.rank)
    # The repeated steps make up for a missed checkpoint.
    group = replace(group, checkpointing=replace(group.checkpointing, missed=False))
    if group.stage not in _MAY_RESTART:
        text = f"{nan.evidence}. The next start goes back to an earlier checkpoint"
        group = group.with_event(now, EventReason.DIVERGED, text, nan.rank)
        return abandon_states(group, verdict.cause, good_step, nan.step)
    if not _has_snapshots(group):
        why = "KeepStep has no snapshots of it, so it cannot roll back"
        return stop_ruined(group, now, verdict, good_step, Reason.NON_FINITE, why)
    if has_tried_rollback(group, verdict.cause, nan.step):
        why = (
            "a rollback has not helped. Check the data and the learning rate there. "
            "If you expect NaN, set restart.divergence=warn"
        )
        return stop_ruined(group, now, verdict, nan.step - 1, Reason.NON_FINITE, why)
    text = (
        f"{nan.evidence}. KeepStep goes back to an earlier checkpoint and tries once more. "
        "If the NaN returns, the job stops"
    )
    group = group.with_event(now, EventReason.DIVERGED, text, nan.rank)
    return roll_back(group, now, verdict, good_step, nan.step)


def _had_alarm(group: Group, rise: LossRise) -> bool:
    """Return whether an earlier attempt may have raised the alarm for this rise.

    Only a job with snapshots remembers the alarms of earlier attempts.
    """
    is_known = any(step >= rise.good_step - NEAR_STEPS for step in group.protection.good_steps)
    return rise.is_from_history and (is_known or not _has_snapshots(group))


def _handle_rise(group: Group, rise: LossRise, now: float) -> Transition:
    group = group.with_log(last_rise=(rise.generation, max(rise.bad_step, rise.good_step)))
    evidence = (
        f"`{rise.metric}` rose from {rise.old:.4g} to {rise.new:.4g} after step {rise.good_step}, "
        "and has stayed high"
    )
    if not _has_snapshots(group):
        return group.with_event(
            now,
            EventReason.DIVERGED,
            f"{evidence}. KeepStep has no checkpoints of this job, so keep one of your own",
        )
    if has_tried_rollback(group, FailureCause.LOSS_RISE, rise.good_step):
        evidence += ". A rollback has not helped"
    elif group.spec.restart.divergence == "roll_back" and group.stage in _MAY_RESTART:
        group = group.with_event(
            now,
            EventReason.DIVERGED,
            f"{evidence}. KeepStep goes back to an earlier checkpoint and tries once more",
        )
        verdict = FailureVerdict(
            FailureClass.USER,
            FailureCause.LOSS_RISE,
            rank=None,
            evidence=evidence,
            signature=FailureCause.LOSS_RISE.value,
            at=now,
        )
        return roll_back(group, now, verdict, rise.good_step, rise.bad_step)
    job = group.spec.job_id
    text = (
        f"{evidence}. The job goes on, and keeps its last checkpoint from before, if it has one: "
        f"see `keepstep checkpoints {job}`. "
        f"To go back there, end the job, and run `keepstep retry {job} --step STEP` with other "
        "settings"
    )
    return keep_good_checkpoint(group, rise.good_step).with_event(now, EventReason.DIVERGED, text)
