"""PURE: rules for steps that were counted from outside, in a script that never calls KeepStep.

Such a "counted" step is an update of the script's optimizer. A rank's ``loaded_step`` is that
optimizer's own count before its first update, which shows the checkpoint that the script loaded.

Counted steps give speed, lost steps and recovery times. They say nothing about saved state, so they
never become a group's ``best_step``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workers.contract.messages import RankReport
from workers.contract.protection import StartKind
from workers.policy.model.group import Group


def remember_counted(group: Group, ranks: Sequence[RankReport]) -> Group:
    """Keep the highest counted step in the group's progress.

    Until the group has such a step, all ranks must report a count. After that, one rank is enough,
    because a lost node reports nothing.

    ``progress.counted_step`` is None until counting begins, and 0 if the job's step is unknown.
    """
    counted = [rank for rank in ranks if rank.counted]
    needed_ranks = 1 if group.progress.counted_step else group.spec.world_size
    if len(counted) < needed_ranks:
        return group
    # Without ``loaded_step``, a rank counts only the updates since its start. That is the job's
    # step only if this start is known to have begun at 0.
    lacks_own_count = any(rank.loaded_step is None for rank in counted)
    if lacks_own_count and not group.protection.starts.counts_from_zero:
        return group.with_progress(counted_step=0)  # it counts, but the job's step is unknown
    # Keep the earlier highest step only if the script has loaded its optimizer's state. Otherwise
    # the count begins again.
    earlier_step = group.progress.counted_step if find_loaded_step(counted) else None
    highest_step = max(earlier_step or 0, *(rank.step or 0 for rank in counted))
    return group.with_progress(counted_step=highest_step)


def follow_reporting(group: Group, ranks: Sequence[RankReport]) -> Group:
    """Update whether the script counts as one that reports its steps.

    Calling keepstep.start() is not proof. A trainer may call it at every start and then step down,
    which means that it trains as it would without KeepStep.
    """
    # A rank has reported if it has a step of its own, or has restored its state. The step counts
    # even after the rank has stepped down, because a short training may begin and end between two
    # reports.
    has_reported = any(
        (rank.step and not rank.counted) or (rank.reports_steps and rank.restored is not None)
        for rank in ranks
    )
    if not group.progress.reports_steps:
        has_called_start = any(rank.reports_steps for rank in ranks)
        if has_reported or (has_called_start and not group.protection.has_stepped_down):
            return _begin_reporting(group)
        return group
    # So far, the script counts as one that reports. That is withdrawn only if all ranks have
    # stepped down, and the job has never had a step or a restored state.
    has_state = (
        has_reported
        or group.progress.best_step is not None
        or bool(group.restore and group.restore.step)
    )
    if not has_state and all(rank.has_stepped_down for rank in ranks):
        return group.with_progress(reports_steps=False)
    return group


def _begin_reporting(group: Group) -> Group:
    """Record that the script has called keepstep.start().

    Its steps count from 1, whatever its optimizers did before.
    """
    account = group.time_account
    # If the time account has a best step and the job has none, the account has booked only counted
    # updates. Reset its steps, and move its generation back, so that it books this start again.
    if account.best_step and group.progress.best_step is None:
        account = replace(
            account,
            generation=min(account.generation, group.generation.number - 1),
            step=0,
            best_step=0,
        )
    return replace(group, time_account=account).with_progress(reports_steps=True, counted_step=None)


def find_loaded_step(ranks: Sequence[RankReport]) -> int | None:
    """Return the step of the checkpoint that the script has loaded itself, or None if unknown.

    A new optimizer gives None too, because the script may have loaded only weights.
    """
    lowest_step = min((rank.loaded_step or 0 for rank in ranks), default=0)
    return lowest_step or None


def find_resumed_step(group: Group, ranks: Sequence[RankReport]) -> int | None:
    """Return the step from which the script has continued.

    0 if it has provably started over, and None if the step is unknown.
    """
    starts = group.protection.starts
    has_started_over = (
        starts.kind is StartKind.STARTED_OVER
        and starts.counts_from_zero
        and any(report.counted for report in ranks)
    )
    return 0 if has_started_over else find_loaded_step(ranks)


def job_step(rank: RankReport, counts_from_zero: bool = False) -> int | None:
    """Return the rank's step, or None if that only counts the updates since a restart.

    ``counts_from_zero``: this start is known to have begun at step 0.
    """
    counts_since_restart = rank.counted and rank.generation and rank.loaded_step is None
    if counts_since_restart and not counts_from_zero:
        return None
    return rank.step
