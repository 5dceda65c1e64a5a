"""PURE: finds out whether a restart has continued the training, and warns if it has not.

Only proof makes steps count as lost: the restored step, the optimizer's own count, or the
fingerprints of the weights.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.reasons import EventReason
from workers.contract.messages import RankReport
from workers.contract.protection import LaterStage, StartHistory, StartKind
from workers.policy.diagnosis.protection import DECLARED, PROVEN, decide_protection, is_unseen
from workers.policy.model.group import Group

REMEDIES = {
    ProtectionLevel.OWN_CHECKPOINTS: (
        "Check that the script saves checkpoints often enough, and loads them"
    ),
    ProtectionLevel.SNAPSHOTS: "To have a checkpoint sooner, lower `checkpoint.every_steps`",
}


def remember_start(group: Group, now: float) -> Group:
    """Judge each generation's start once, by rank 0.

    Call it before the group takes the steps of its ranks.
    """
    starts = group.protection.starts
    rank = group.ranks[0]
    if starts.generation != group.generation.number:
        progress = group.progress
        step_before = progress.best_step if progress.reports_steps else progress.counted_step
        starts = replace(
            starts, generation=group.generation.number, kind=None, step_before=step_before
        )
    if rank.rank != 0:
        return group.with_protection(starts=starts)
    shows_no_steps = (
        group.generation.number > 0 and starts.step_before is None and is_unseen(group, now)
    )
    judged = _follow_start(starts, rank, shows_no_steps)
    subject = f"Generation {group.generation.number}"
    return _warn(group.with_protection(starts=judged), subject, starts, judged, rank, now)


def remember_later_stage(group: Group, now: float) -> Group:
    """Judge the starts of a ``LaterStage`` by the same rules.

    Call it after the group has taken the steps of its ranks.
    """
    later = group.protection.later_stage
    after_step = group.progress.best_step or 0
    if later and (later.after_step < after_step or group.ranks[0].counted):
        group = group.with_protection(later_stage=None)
        later = None
    if not _runs_later_stage(group.ranks[0], later):
        return group
    later = later or LaterStage(
        after_step, group.generation.number, starts=StartHistory(group.generation.number)
    )
    starts = later.starts
    rank = _as_counted(group.ranks[0])
    if starts.generation != group.generation.number:
        later = replace(later, previous_generation=starts.generation, resumed_step=None)
        starts = replace(
            starts, generation=group.generation.number, kind=None, step_before=later.step
        )
    shows_no_steps = later.previous_generation is not None and later.step is None
    judged = _follow_start(starts, rank, shows_no_steps)
    later = replace(later, starts=judged)
    if rank.step:
        step = rank.step if rank.loaded_step is not None or judged.counts_from_zero else 0
        later = replace(
            later,
            step=step,
            resumed_step=0 if judged.counts_from_zero else rank.loaded_step or None,
        )
    subject = f"In generation {group.generation.number}, the training after step {after_step:,}"
    return _warn(group.with_protection(later_stage=later), subject, starts, judged, rank, now)


def _runs_later_stage(rank: RankReport, later: LaterStage | None) -> bool:
    if rank.rank != 0 or rank.counted:
        return False
    if rank.step or rank.restored is not None:
        return rank.has_stepped_down
    if not rank.updates or not later:
        return False
    # A restart may skip the finished stage. Only a later stage that made the script's first counted
    # update has fingerprints.
    return bool(later.starts.first_update) or later.starts.generation == rank.generation


def _as_counted(rank: RankReport) -> RankReport:
    """Return the report as if no stage had come before the rank's updates."""
    step = rank.updates.step if rank.updates else None
    loaded_step = rank.updates.loaded_step if rank.updates else None
    return replace(
        rank, counted=step is not None, step=step, loaded_step=loaded_step, restored=None
    )


def _follow_start(starts: StartHistory, rank: RankReport, shows_no_steps: bool) -> StartHistory:
    """Update the history from the rank's report, and judge the start once that is possible.

    ``shows_no_steps``: a restarted training has never shown a step, and probably never will.
    """
    # The script has switched its optimizer, or loaded a state later.
    if rank.counted and rank.first_update is None:
        if starts.kind is StartKind.RESUMED and starts.switched_in not in (None, starts.generation):
            # The proof covers only the training before the switch.
            starts = replace(starts, kind=StartKind.UNVERIFIED)
        starts = replace(starts, first_update=None, switched_in=starts.generation)
    if starts.kind is not None or not (rank.step or shows_no_steps):
        return starts
    starts = replace(starts, kind=judge_start(starts, rank))
    if starts.kind is StartKind.FIRST:
        starts = replace(starts, first_update=rank.first_update, first_step=rank.loaded_step or 0)
    if starts.kind is StartKind.STARTED_OVER:
        starts = replace(
            starts, highest_lost_step=max(starts.highest_lost_step, starts.step_before or 0)
        )
    return starts


def judge_start(starts: StartHistory, rank: RankReport) -> StartKind:
    if not rank.step:
        return StartKind.UNVERIFIED
    if starts.step_before is None:
        return StartKind.FIRST
    if rank.restored is not None:
        return StartKind.RESUMED if rank.restored else StartKind.STARTED_OVER
    if rank.loaded_step:  # a script may load the same checkpoint at every start
        is_same_checkpoint = rank.loaded_step == starts.first_step
        return StartKind.STARTED_OVER if is_same_checkpoint else StartKind.RESUMED
    first = starts.first_update
    newest = rank.first_update
    if first is None or newest is None:
        return StartKind.UNVERIFIED
    if newest.has_optimizer_state and not first.has_optimizer_state:
        return StartKind.RESUMED
    if set(first.fingerprints) & set(newest.fingerprints):
        return StartKind.STARTED_OVER
    return StartKind.UNVERIFIED


def _warn(
    group: Group,
    subject: str,
    before: StartHistory,
    starts: StartHistory,
    rank: RankReport,
    now: float,
) -> Group:
    if starts.kind in (before.kind, StartKind.FIRST, StartKind.RESUMED):
        return group
    report = decide_protection(group, now) or group.protection.report
    if report is None or (not rank.step and _checks_own_start(report)):
        return group
    steps = max(0, (starts.step_before or 0) - starts.first_step)
    noun = "steps" if steps > 1 else "step"
    lost = f"{steps:,} {noun}" if steps else "its earlier work"
    if starts.kind is StartKind.STARTED_OVER:
        text = f"started over, so the job lost {lost}"
    elif rank.loaded_step == 0:
        text = (
            "began with a new optimizer. Unless the script has loaded its weights, "
            f"it started over and lost {lost}"
        )
    else:
        text = (
            "may have started over. KeepStep cannot tell whether the script has loaded its own "
            f"checkpoint. If not, the job lost {lost}"
        )
    sentences = (f"{subject} {text}", REMEDIES.get(report.level, report.remedy))
    return group.with_event(now, EventReason.STARTED_OVER, ". ".join(filter(None, sentences)))


def _checks_own_start(report: ProtectionReport) -> bool:
    """Return whether our code in the rank takes part in the resume, as with Keras's backups."""
    return report.level is not ProtectionLevel.NONE and report not in (DECLARED, PROVEN)
