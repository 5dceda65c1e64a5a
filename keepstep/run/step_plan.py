"""Decides what a rank does after a step: take a snapshot, pause or stop. PURE.

All of that waits for a safe point: a step after an update, with no epoch's end pending. A restart
from any other step would not be exact.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class Save(IntEnum):
    """What a step saves. Each value includes the ones before it."""

    NOTHING = 0
    SNAPSHOT = 1
    CHECKPOINT = 2  # a pinned snapshot, which stays until the agent has stored it
    LAST_SNAPSHOT = 3  # it is never skipped, and gets its pin when the rank pauses or ends


class SnapshotStatus(NamedTuple):
    """What the snapshots of a training need at this step. The default needs none."""

    owed: Save = Save.NOTHING  # from earlier steps
    is_due: bool = False  # by the interval
    checkpoint_every: int | None = None  # in steps
    ranks_may_drift: bool = False  # they may be steps apart, so no step would be complete on all


class StepRequests(NamedTuple):
    """The steps of the job at which others want something. 0 means never."""

    checkpoint_at: int = 0
    pause_at: int = 0
    stop_at: int = 0


class StepPlan(NamedTuple):
    save: Save = Save.NOTHING
    owed: Save = Save.NOTHING  # left to a later step
    pauses: bool = False
    stops: bool = False


def plan_step(
    step: int, is_safe_point: bool, status: SnapshotStatus, requests: StepRequests
) -> StepPlan:
    """Return what to do after the job's step ``step``."""
    wanted = max(status.owed, Save.SNAPSHOT if status.is_due else Save.NOTHING)
    is_periodic = status.checkpoint_every is not None and step % status.checkpoint_every == 0
    if is_periodic or step == requests.checkpoint_at:
        wanted = Save.CHECKPOINT
    if not is_safe_point:
        return StepPlan(owed=wanted)
    if 0 < requests.stop_at <= step:
        return StepPlan(save=Save.CHECKPOINT, stops=True)
    pauses = 0 < requests.pause_at <= step
    if wanted is Save.SNAPSHOT and status.ranks_may_drift:
        return StepPlan(owed=wanted, pauses=pauses)
    return StepPlan(save=wanted, pauses=pauses)
