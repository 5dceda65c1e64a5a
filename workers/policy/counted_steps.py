"""PURE: rules for steps that were counted from outside, in a script that never calls KeepStep.

They give speed, lost steps and recovery times. They say nothing about saved state, so they never become a group's ``best_step``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workers.contract.messages import RankReport
from workers.policy.group import Group


def remember_counted(group: Group, ranks: Sequence[RankReport]) -> Group:
    """Keep the highest counted step. The first needs all ranks. Later ones do not, because a lost node reports nothing."""
    counted = [r for r in ranks if r.counted]
    if len(counted) < (1 if group.counted_step else group.spec.world_size):
        return group
    if any(r.loaded_step is None for r in counted):
        return replace(group, counted_step=0)
    earlier = group.counted_step if loaded_step(counted) else None  # a new optimizer begins a new count
    return replace(group, counted_step=max(earlier or 0, *(r.step or 0 for r in counted)))


def begin_reporting(group: Group) -> Group:
    """Record that the script has called keepstep.start(). Its steps count from 1, whatever its optimizers did before."""
    books = group.books
    if books.best_step and group.best_step is None:
        books = replace(books, generation=min(books.generation, group.generation - 1), step=0, best_step=0)
    return replace(group, reports_steps=True, counted_step=None, books=books)


def loaded_step(ranks: Sequence[RankReport]) -> int | None:
    """Return the step of the script's own checkpoint. None for a new optimizer too, because the script may have loaded only weights."""
    return min((r.loaded_step or 0 for r in ranks), default=0) or None


def job_step(rank: RankReport) -> int | None:
    """Return the rank's step, unless that only counts since a restart."""
    return None if rank.counted and rank.generation and rank.loaded_step is None else rank.step
