"""PURE: decides what follows when the weights become NaN.

Ranks check a sample of their weights. ``finite_step`` in a report is the last step with a valid
sample, and ``nan_since`` the step since which the samples are NaN. ``nonfinite`` is about metrics.

An alarm is the reaction to NaN. It may start a rollback, which abandons the states after the last
good step and restarts from a checkpoint. ``event_log.nan_generation`` is the generation that has
been warned about NaN and trains on, because of ``restart.divergence: warn``.
"""

from dataclasses import dataclass

from keepstep.protocol.reasons import EventReason, Reason
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.verdict import FailureVerdict, has_failed, judge_failure
from workers.policy.integrity.rollback import (
    abandon_states,
    count_rollbacks,
    has_tried_rollback,
    keep_good_checkpoint,
    roll_back,
    stop_ruined,
)
from workers.policy.model.actions import SaveCheckpoint
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, Transition
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Launching, Restoring, Saving

# For a script to restore its weights; learning-rate finders usually make 100 steps in all.
PATIENCE_STEPS = 100
PATIENCE_S = 600.0
_WEIGHTS_KEY = "keepstep:weights"  # in ``Generation.nonfinite_metrics``


@dataclass(frozen=True)
class _NanFinding:
    """Evidence that the training state is NaN, from ``step`` on."""

    step: int
    rank: int | None
    evidence: str
    lag: int = 0  # steps by which the weights may have been NaN earlier


def handle_divergence(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """React to NaN in the training state.

    Returns None if there is nothing new to act on.
    """
    rolled_back_generation = max(
        (rollback.generation for rollback in group.protection.rollbacks), default=-1
    )
    is_abandoned = group.generation.number <= rolled_back_generation
    # Do nothing if a rollback has given up this generation already, or if the group has chosen its
    # next state or its outcome. A trial of a study reports NaN as its result.
    if is_abandoned or group.spec.trial or _has_chosen(group):
        return None
    ranks = [rank for rank in group.ranks if rank.generation == group.generation.number]
    nan = (
        _find_nan_in_samples(ranks)
        or _find_nan_in_checkpoint(group, ranks)
        or _find_nan_in_metrics(group, ranks)
    )
    has_warned = group.event_log.nan_generation == group.generation.number
    if nan and not has_warned and not _may_recover(group, ranks):
        # Let a checkpoint from before the NaN finish first. A later decision finds the NaN again.
        if _is_saving_good_state(group, observation, nan.step - nan.lag):
            return None
        return _handle_nan(group, nan, now)
    return _mention_nan(group, ranks, now)


def _has_chosen(group: Group) -> bool:
    match group.state:
        case Restoring(checkpoint=checkpoint):
            return checkpoint is not None
        case Launching():
            return True
    return group.ending is not None and not group.ending.save


def is_nan_in_doubt(group: Group, step: int) -> bool:
    """Return whether weights were NaN at ``step``, and a rollback may soon abandon that step.

    A checkpoint of it could then only displace a good one.
    """
    if group.event_log.nan_generation == group.generation.number:  # the job only warns
        return False
    return any(0 < rank.nan_since <= step for rank in group.ranks)


def _may_recover(group: Group, ranks: list[RankReport]) -> bool:
    """Return whether the weights are NaN, but the script may still restore them.

    A learning-rate finder does that, for example. It can only while all ranks still train, and for
    a limited time.
    """
    restart = group.spec.restart
    affected = [rank for rank in ranks if rank.nan_since]
    # Waiting only serves to avoid a rollback. With these settings, we act at once.
    if not affected or restart.stop_on_nan or restart.divergence == "warn":
        return False
    if not group.is_training:
        return False
    if any(rank.failed_at or has_failed(rank) for rank in ranks):
        return False
    return not any(rank.ended_at or _has_nan_lasted_too_long(group, rank) for rank in affected)


def _has_nan_lasted_too_long(group: Group, rank: RankReport) -> bool:
    """Return whether to stop waiting for the script to restore the NaN weights of a rank."""
    nan_steps = (rank.step or 0) - rank.nan_since
    rollback_count = count_rollbacks(group, FailureCause.NON_FINITE, rank.nan_since)
    # Stop after PATIENCE_STEPS, or after two rollbacks for this NaN. Without the second limit, NaN
    # that makes the ranks hang would roll back forever.
    if nan_steps >= PATIENCE_STEPS or rollback_count > 1:
        return True
    # PATIENCE_S applies only before the first rollback. The next alarm would end the job, and
    # elapsed time alone must not cause that.
    nan_s = nan_steps * (rank.step_seconds or 0.0)
    return not rollback_count and nan_s >= PATIENCE_S


def _mention_nan(group: Group, ranks: list[RankReport], now: float) -> Group | None:
    """Add one event per generation about NaN weights that have caused no alarm so far.

    Returns None if there is nothing to add.
    """
    rank = next((rank for rank in ranks if rank.nan_step), None)
    has_warned = group.event_log.nan_generation == group.generation.number
    # ``nonfinite_metrics`` lists the metrics that have had their event about NaN. The weights have
    # a key there too.
    is_mentioned = _WEIGHTS_KEY in group.generation.nonfinite_metrics
    if rank is None or is_mentioned or has_warned:
        return None
    if rank.nan_since:
        result = f"The script has up to {PATIENCE_STEPS} steps to restore them"
    else:
        result = "The script has restored them"
    text = f"the weights of rank {rank.rank} were NaN at step {rank.nan_step}. {result}"
    group = group.with_generation(
        nonfinite_metrics=(*group.generation.nonfinite_metrics, _WEIGHTS_KEY)
    )
    return group.with_event(now, Reason.NON_FINITE, text, rank.rank)


def _is_saving_good_state(group: Group, observation: GroupObservation, bad_step: int) -> bool:
    """Return whether stopping the ranks now would cut short a save that the rollback needs."""
    if not group.is_training:
        return False
    if any(rank.ended_at or rank.failed_at for rank in group.ranks):
        return False
    return any(
        isinstance(task, SaveCheckpoint) and task.step < bad_step for task in observation.tasks
    )


def _find_nan_in_samples(ranks: list[RankReport]) -> _NanFinding | None:
    """Return a finding for the rank whose sampled weights have been NaN the longest, or None."""
    affected = [rank for rank in ranks if rank.nan_since]
    first = min(affected, key=lambda rank: rank.nan_since, default=None)
    if first is None:
        return None
    first_unchecked_step = (first.finite_step or first.restored or 0) + 1
    step = first.nan_since
    if first_unchecked_step < step:
        when = f"became NaN in one of the steps {first_unchecked_step} to {step}"
    else:
        when = f"have been NaN since step {step}"
    return _NanFinding(step, first.rank, f"the weights of rank {first.rank} {when}")


def _find_nan_in_checkpoint(group: Group, ranks: list[RankReport]) -> _NanFinding | None:
    """Return a finding if the newest checkpoint of this generation is ruined by NaN, or None.

    A large buffer may hold NaN on purpose, so that takes two of three further signs: no sample has
    cleared the weights, an earlier checkpoint was clean, or the metrics are NaN too.
    """
    if not group.inventory.checkpoints:
        return None
    if not ranks and (group.is_finishing or not isinstance(group.state, Saving)):
        return None  # a new coordinator waits for reports, if any can come
    newest = group.inventory.checkpoints[-1]
    if not newest.ruined or newest.generation != group.generation.number:
        return None
    # No rank has had a valid sample at or after the checkpoint's step.
    is_unsampled = all((rank.finite_step or 0) < newest.step for rank in ranks)
    # If the samples saw NaN and then valid weights again, the script has recovered.
    if not is_unsampled and any(rank.nan_step for rank in ranks):
        return None
    # Without rank reports, compare only with the previous checkpoint. The lost reports may have
    # shown that NaN in older ones was harmless.
    compared = group.inventory.checkpoints if ranks else group.inventory.checkpoints[-2:]
    was_clean = any(not checkpoint.ruined for checkpoint in compared)
    signs = [is_unsampled, was_clean, not newest.finite]
    if signs.count(True) < 2:
        return None
    evidence = f"the saved arrays have been NaN since step {newest.step} at the latest"
    return _NanFinding(newest.step, rank=None, evidence=evidence)


def _find_nan_in_metrics(group: Group, ranks: list[RankReport]) -> _NanFinding | None:
    """Return a finding if metrics have turned NaN or infinite and that matters, or None.

    It matters if the job has ``stop_on_nan``. It also does if the script fails afterward, and no
    sample has shown that its weights are valid.
    """
    affected = [rank for rank in ranks if rank.nonfinite_since]
    first = min(affected, key=lambda rank: rank.nonfinite_since or 0, default=None)
    if first is None or first.nonfinite_since is None:
        return None
    # Metrics that were NaN by the last valid sample, or by the first step after the restore, say
    # nothing against the weights.
    cleared_step = max(first.finite_step or 0, (first.restored or 0) + 1)
    is_suspect = first.nonfinite_since > cleared_step and _has_snapshots(group)
    # Blame the NaN only for an error of the script itself, and not for a drill (an injected
    # failure).
    verdict = judge_failure(ranks) if is_suspect else None
    is_user_error = verdict is not None and verdict.kind is FailureClass.USER and not verdict.drill
    if not (group.spec.restart.stop_on_nan or is_user_error):
        return None
    names = ", ".join(name for name, _ in first.nonfinite)
    evidence = (
        f"rank {first.rank} has reported NaN or infinite values of {names} since step "
        f"{first.nonfinite_since}"
    )
    # A loss is computed from the weights of the step before, so ``lag`` dates the NaN weights one
    # step earlier.
    return _NanFinding(first.nonfinite_since, first.rank, evidence, lag=1)


def _has_snapshots(group: Group) -> bool:
    """Return whether some rank has called ``run.restore``, and still takes snapshots."""
    return any(rank.restored_at and not rank.has_stepped_down for rank in group.ranks)


def _handle_nan(group: Group, nan: _NanFinding, now: float) -> Transition:
    """Act on NaN in the state: only warn if the job says so, else roll back once, then fail."""
    verdict = FailureVerdict(
        FailureClass.USER,
        FailureCause.NON_FINITE,
        nan.rank,
        nan.evidence,
        FailureCause.NON_FINITE.value,
        now,
    )
    # This is the last step at which the weights may still have been valid.
    good_step = nan.step - 1 - nan.lag
    if group.spec.restart.divergence == "warn" and not group.spec.restart.stop_on_nan:
        group = group.with_log(nan_generation=group.generation.number)
        group = keep_good_checkpoint(group, good_step)
        text = f"{nan.evidence}. The job goes on, because it has `restart.divergence: warn`"
        return group.with_event(now, EventReason.DIVERGED, text, nan.rank)
    # If a checkpoint was skipped because of the NaN, the repeated steps will make up for it.
    group = group.with_checkpointing(missed=False)
    if not (group.is_training or group.is_finishing):  # the ranks are being stopped anyway
        text = f"{nan.evidence}. KeepStep gives up the steps since the last good checkpoint"
        group = group.with_event(now, EventReason.DIVERGED, text, nan.rank)
        return abandon_states(group, verdict.cause, good_step, nan.step)
    if not _has_snapshots(group):
        why = "KeepStep has no snapshots of it, so it cannot roll back"
        return stop_ruined(group, now, verdict, good_step, why)
    if has_tried_rollback(group, verdict.cause, nan.step):
        why = (
            "a rollback has not helped. Check the data and the learning rate there. "
            "If you expect NaN, set restart.divergence=warn"
        )
        return stop_ruined(group, now, verdict, nan.step - 1, why)
    text = (
        f"{nan.evidence}. KeepStep goes back to an earlier checkpoint and tries once more. "
        "If the NaN returns, the job stops"
    )
    group = group.with_event(now, EventReason.DIVERGED, text, nan.rank)
    return roll_back(group, now, verdict, good_step, nan.step)
