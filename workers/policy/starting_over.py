"""PURE: finds out whether a restart has continued the training, and warns if it has not.

Only proof makes steps count as lost: the restored step, the optimizer's own count, or the fingerprints of the weights.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.protection import ProtectionLevel
from keepstep.reasons import EventReason
from workers.contract.messages import RankReport
from workers.contract.protection import StartHistory, StartKind
from workers.policy.group import Group
from workers.policy.protection import decide_protection, is_unseen

REMEDIES = {
    ProtectionLevel.OWN_CHECKPOINTS: "Check that the script saves checkpoints often enough, and loads them",
    ProtectionLevel.SNAPSHOTS: "To have a checkpoint sooner, lower `checkpoint.every_steps`",
}


def remember_start(group: Group, now: float) -> Group:
    """Judge each generation's start once, by rank 0. Call it before the group takes the steps of its ranks."""
    starts, rank = group.protection.starts, group.ranks[0]
    if starts.generation != group.generation:
        step_before = group.best_step if group.reports_steps else group.counted_step
        starts = replace(starts, generation=group.generation, kind=None, step_before=step_before)
    if rank.rank != 0:
        return _with_starts(group, starts)
    if rank.counted and rank.first_update is None:  # the script has switched its optimizer, or loaded a state later
        starts = replace(starts, first_update=None)
    if starts.kind is not None or not (rank.step or _shows_no_steps(group, starts, now)):
        return _with_starts(group, starts)
    starts = replace(starts, kind=judge_start(starts, rank))
    if starts.kind is StartKind.FIRST:
        starts = replace(starts, first_update=rank.first_update, first_step=rank.loaded_step or 0)
    if starts.kind is StartKind.STARTED_OVER:
        starts = replace(starts, highest_lost_step=max(starts.highest_lost_step, starts.step_before or 0))
    return _warn(_with_starts(group, starts), rank, now)


def _shows_no_steps(group: Group, starts: StartHistory, now: float) -> bool:
    """Return whether a restarted script has never shown a step, and probably never will."""
    return group.generation > 0 and starts.step_before is None and is_unseen(group, now)


def judge_start(starts: StartHistory, rank: RankReport) -> StartKind:
    if not rank.step:
        return StartKind.UNVERIFIED
    if starts.step_before is None:
        return StartKind.FIRST
    if rank.restored is not None:
        return StartKind.RESUMED if rank.restored else StartKind.STARTED_OVER
    if rank.loaded_step:  # a script may load the same checkpoint at every start
        return StartKind.STARTED_OVER if rank.loaded_step == starts.first_step else StartKind.RESUMED
    first, newest = starts.first_update, rank.first_update
    if first is None or newest is None:
        return StartKind.UNVERIFIED
    if newest.has_optimizer_state and not first.has_optimizer_state:
        return StartKind.RESUMED
    return StartKind.STARTED_OVER if set(first.fingerprints) & set(newest.fingerprints) else StartKind.UNVERIFIED


def _warn(group: Group, rank: RankReport, now: float) -> Group:
    starts, report = group.protection.starts, decide_protection(group, now) or group.protection.report
    if report is None:
        return group
    has_new_optimizer = rank.loaded_step == 0
    resume = group.spec.restart.resume
    had_no_checkpoint = resume is not None and bool(resume.args) and not rank.has_resume_arguments
    steps = max(0, (starts.step_before or 0) - starts.first_step)
    lost = f"{steps:,} step{'s' * (steps > 1)}" if steps else "its earlier work"
    if starts.kind is StartKind.STARTED_OVER:
        text = f"started over, so the job lost {lost}"
    elif starts.kind is StartKind.UNVERIFIED and has_new_optimizer:
        text = f"began with a new optimizer. Unless the script has loaded its weights, it started over and lost {lost}"
    elif starts.kind is StartKind.UNVERIFIED and (report.level is ProtectionLevel.NONE or had_no_checkpoint):
        text = f"may have started over. Unless the script has loaded its own checkpoint, the job lost {lost}"
    else:
        return group
    sentences = (f"Generation {group.generation} {text}", REMEDIES.get(report.level, report.remedy))
    return group.say(now, EventReason.STARTED_OVER, ". ".join(filter(None, sentences)))


def _with_starts(group: Group, starts: StartHistory) -> Group:
    return group if starts is group.protection.starts else replace(group, protection=replace(group.protection, starts=starts))
