"""PURE: finds out whether a restart has continued the training, and warns if it has not.

Only proof makes steps count as lost: the restored step, the optimizer's own count, or the
fingerprints of the weights.

In a script that reports no steps, KeepStep counts the optimizer's updates, and the report is
``counted``. A later stage is a training without snapshots that follows one with them.

``starts`` is a ``StartHistory``. Its ``kind`` is None until the newest start is judged, and
``step_before`` is how far the training had come before that start. ``loaded_step`` is the
optimizer's own count before its first update, and ``first_update`` a fingerprint of the weights at
that moment.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.reasons import EventReason
from workers.contract.messages import RankReport
from workers.contract.protection import LaterStage, StartHistory, StartKind
from workers.policy.diagnosis.protection import (
    DECLARED,
    PROVEN,
    decide_protection,
    runs_without_visible_steps,
)
from workers.policy.model.group import Group

REMEDIES = {
    ProtectionLevel.OWN_CHECKPOINTS: (
        "Check that the script saves checkpoints often enough, and loads them"
    ),
    ProtectionLevel.SNAPSHOTS: "To have a checkpoint sooner, lower `checkpoint.every_steps`",
}


def remember_start(group: Group, now: float) -> Group:
    """Record whether this generation has resumed or started over, and warn in the second case.

    Only rank 0's report decides, and only once. Call it before the group's progress includes the
    new steps, because it notes how far the job had come before.
    """
    starts = group.protection.starts
    rank = group.ranks[0]
    if starts.generation != group.generation.number:  # the first report of this generation
        progress = group.progress
        step_before = progress.best_step if progress.reports_steps else progress.counted_step
        starts = replace(
            starts, generation=group.generation.number, kind=None, step_before=step_before
        )
    if rank.rank != 0:  # the node of rank 0 has not reported
        return group.with_protection(starts=starts)
    # After a restart of a script that has never shown a step, don't wait forever to judge the
    # start.
    shows_no_steps = (
        group.generation.number > 0
        and starts.step_before is None
        and runs_without_visible_steps(group, now)
    )
    new_starts = _update_start_history(starts, rank, shows_no_steps)
    subject = f"Generation {group.generation.number}"
    return _warn_if_started_over(
        group.with_protection(starts=new_starts), subject, starts, new_starts, rank, now
    )


def remember_later_stage(group: Group, now: float) -> Group:
    """Track a later stage, and judge each of its starts as ``remember_start`` does for the job.

    Call it after the group's progress includes the ranks' new steps.
    """
    later = group.protection.later_stage
    job_step = group.progress.best_step or 0
    # The stage is over once the job reports a new step, or its updates count as the job's steps.
    if later and (later.after_step < job_step or group.ranks[0].counted):
        group = group.with_protection(later_stage=None)
        later = None
    if not _runs_later_stage(group.ranks[0], later):
        return group
    generation = group.generation.number
    later = later or LaterStage(job_step, generation, starts=StartHistory(generation))
    starts = later.starts
    # From here on, the stage's optimizer updates count as the rank's steps.
    rank = _as_counted(group.ranks[0])
    if starts.generation != generation:  # the stage has been restarted
        later = replace(later, previous_generation=starts.generation, resumed_step=None)
        starts = replace(starts, generation=generation, kind=None, step_before=later.step)
    # If the stage has been restarted without ever showing a step, don't wait for one to judge this
    # start.
    shows_no_steps = later.previous_generation is not None and later.step is None
    new_starts = _update_start_history(starts, rank, shows_no_steps)
    later = replace(later, starts=new_starts)
    if rank.step:
        # The count is the stage's true step only if it continues the optimizer's own, or began at
        # zero. Otherwise record 0, which means unknown.
        knows_step = rank.loaded_step is not None or new_starts.counts_from_zero
        later = replace(
            later,
            step=rank.step if knows_step else 0,
            resumed_step=0 if new_starts.counts_from_zero else (rank.loaded_step or None),
        )
    subject = f"In generation {generation}, the training after step {job_step:,}"
    group = group.with_protection(later_stage=later)
    return _warn_if_started_over(group, subject, starts, new_starts, rank, now)


def _runs_later_stage(rank: RankReport, later: LaterStage | None) -> bool:
    """Return whether the report is that of rank 0, and shows it in a later stage.

    ``later`` is the stage that is known from earlier reports, if any.
    """
    if rank.rank != 0 or rank.counted:
        return False
    # This process has run a stage with snapshots. It is in a later stage once it has stepped down,
    # which means that it trains on without them.
    if rank.step or rank.restored is not None:
        return rank.has_stepped_down
    if not rank.updates or not later:
        return False
    # A restarted script may skip the finished stage, so its first updates may be those of the later
    # one. We assume so in two cases: before the restart, too, the script's first counted update was
    # in the later stage, which left a ``first_update`` there. Or this generation is already known
    # to run that stage.
    return bool(later.starts.first_update) or later.starts.generation == rank.generation


def _as_counted(rank: RankReport) -> RankReport:
    """Return the report with the optimizer's updates as its steps, as if no stage came before."""
    step = rank.updates.step if rank.updates else None
    loaded_step = rank.updates.loaded_step if rank.updates else None
    return replace(
        rank, counted=step is not None, step=step, loaded_step=loaded_step, restored=None
    )


def _update_start_history(
    starts: StartHistory, rank: RankReport, shows_no_steps: bool
) -> StartHistory:
    """Update the history from the rank's report, and judge the start once that is possible.

    ``shows_no_steps``: a restarted training has never shown a step, and probably never will.
    """
    # A rank stops reporting ``first_update`` if the script switches to another optimizer or loads
    # a state after that update. The recorded fingerprint then proves nothing, so we drop it.
    # ``switched_in`` remembers the newest generation with such a switch.
    if rank.counted and rank.first_update is None:
        has_switched_before = starts.switched_in not in (None, starts.generation)
        if starts.kind is StartKind.RESUMED and has_switched_before:
            # An earlier generation has switched too, and may have trained on after that. The proof
            # of the resume covers only the training before the switch.
            starts = replace(starts, kind=StartKind.UNVERIFIED)
        starts = replace(starts, first_update=None, switched_in=starts.generation)
    is_judged = starts.kind is not None
    can_judge = rank.step or shows_no_steps
    if is_judged or not can_judge:
        return starts
    starts = replace(starts, kind=judge_start(starts, rank))
    # Later starts are compared with the job's first one.
    if starts.kind is StartKind.FIRST:
        starts = replace(starts, first_update=rank.first_update, first_step=rank.loaded_step or 0)
    if starts.kind is StartKind.STARTED_OVER:
        starts = replace(
            starts, highest_lost_step=max(starts.highest_lost_step, starts.step_before or 0)
        )
    return starts


def judge_start(starts: StartHistory, rank: RankReport) -> StartKind:
    """Return whether a start has resumed or started over, by the best evidence that there is.

    That is the step that KeepStep restored, then the optimizer's own count, and last a comparison
    of this start's first update with that of the job's first start.
    """
    if not rank.step:
        return StartKind.UNVERIFIED
    # No earlier start has shown a step.
    if starts.step_before is None:
        return StartKind.FIRST
    if rank.restored is not None:
        return StartKind.RESUMED if rank.restored else StartKind.STARTED_OVER
    # The script has loaded a checkpoint. If its step is the one that the job's first start had
    # loaded, the script loads the same checkpoint at every start, and has not resumed.
    if rank.loaded_step:
        is_same_checkpoint = rank.loaded_step == starts.first_step
        return StartKind.STARTED_OVER if is_same_checkpoint else StartKind.RESUMED
    job_first_update = starts.first_update
    new_first_update = rank.first_update
    if job_first_update is None or new_first_update is None:
        return StartKind.UNVERIFIED
    # The optimizer has state, such as momentum, before its first update, and had none at the job's
    # first start. So the script has loaded it.
    if new_first_update.has_optimizer_state and not job_first_update.has_optimizer_state:
        return StartKind.RESUMED
    # The weights are the same as at the job's first start.
    if set(job_first_update.fingerprints) & set(new_first_update.fingerprints):
        return StartKind.STARTED_OVER
    return StartKind.UNVERIFIED


def _warn_if_started_over(
    group: Group,
    subject: str,
    old_starts: StartHistory,
    starts: StartHistory,
    rank: RankReport,
    now: float,
) -> Group:
    """Add a warning if a start has just been judged as started over or as unverified.

    ``old_starts`` and ``starts`` are the history before and after that. ``subject`` begins the
    message.
    """
    if starts.kind in (old_starts.kind, StartKind.FIRST, StartKind.RESUMED):
        return group
    report = decide_protection(group, now) or group.protection.report
    # The warning takes its remedy from the protection report. Without a step, the start is only
    # unverified, which needs no warning if KeepStep's code in the rank takes part in the resume.
    if report is None or (not rank.step and _checks_own_start(report)):
        return group
    # ``first_step`` is the step at which the job's first start began, so the steps up to it are not
    # lost.
    lost_steps = max(0, (starts.step_before or 0) - starts.first_step)
    noun = "steps" if lost_steps > 1 else "step"
    lost = f"{lost_steps:,} {noun}" if lost_steps else "its earlier work"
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
