"""PURE: rules for steps that were counted from outside, in a script that never calls KeepStep.

They give speed, lost steps and recovery times. They say nothing about saved state, so they never
become a group's ``best_step``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workers.contract.messages import RankReport
from workers.contract.protection import StartKind
from workers.policy.model.group import Group


def remember_counted(group: Group, ranks: Sequence[RankReport]) -> Group:
    """Keep the highest counted step.

    The first needs all ranks. Later ones do not, because a lost node reports nothing.
    """
    counted = [r for r in ranks if r.counted]
    needed_ranks = 1 if group.progress.counted_step else group.spec.world_size
    if len(counted) < needed_ranks:
        return group
    if any(r.loaded_step is None for r in counted) and not group.protection.starts.counts_from_zero:
        return group.with_progress(counted_step=0)
    # A new optimizer begins a new count.
    earlier = group.progress.counted_step if loaded_step(counted) else None
    return group.with_progress(counted_step=max(earlier or 0, *(r.step or 0 for r in counted)))


def follow_reporting(group: Group, ranks: Sequence[RankReport]) -> Group:
    """Decide whether the script reports its steps.

    A trainer may call keepstep.start() and then step down, at every start.
    """
    # A short stage may begin and end between two reports. Its steps are still there after the rank
    # has stepped down.
    has_reported = any(
        (r.step and not r.counted) or (r.reports_steps and r.restored is not None) for r in ranks
    )
    if not group.progress.reports_steps:
        has_called_start = any(r.reports_steps for r in ranks)
        if has_reported or (has_called_start and not group.protection.has_stepped_down):
            return _begin_reporting(group)
        return group
    has_state = (
        has_reported
        or group.progress.best_step is not None
        or bool(group.restore and group.restore.step)
    )
    if not has_state and all(r.has_stepped_down for r in ranks):
        return group.with_progress(reports_steps=False)
    return group


def _begin_reporting(group: Group) -> Group:
    """Record that the script has called keepstep.start().

    Its steps count from 1, whatever its optimizers did before.
    """
    account = group.time_account
    if account.best_step and group.progress.best_step is None:
        account = replace(
            account,
            generation=min(account.generation, group.generation.number - 1),
            step=0,
            best_step=0,
        )
    return replace(group, time_account=account).with_progress(reports_steps=True, counted_step=None)


def loaded_step(ranks: Sequence[RankReport]) -> int | None:
    """Return the step of the script's own checkpoint.

    None for a new optimizer too, because the script may have loaded only weights.
    """
    return min((r.loaded_step or 0 for r in ranks), default=0) or None


def resumed_step(group: Group, ranks: Sequence[RankReport]) -> int | None:
    """Return the step from which the script has continued.

    0 if it has provably started over, and None if the step is unknown.
    """
    starts = group.protection.starts
    has_started_over = (
        starts.kind is StartKind.STARTED_OVER
        and starts.counts_from_zero
        and any(r.counted for r in ranks)
    )
    return 0 if has_started_over else loaded_step(ranks)


def job_step(rank: RankReport, counts_from_zero: bool = False) -> int | None:
    """Return the rank's step, unless that only counts since a restart."""
    if rank.counted and rank.generation and rank.loaded_step is None and not counts_from_zero:
        return None
    return rank.step
