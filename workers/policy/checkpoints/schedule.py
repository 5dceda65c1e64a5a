"""PURE: decides which steps are written to storage, and when."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from workers.contract.agent_messages import AgentStatus
from workers.contract.messages import RankReport, SaveProgress
from workers.policy.checkpoints.interval import auto_interval
from workers.policy.heartbeats import heartbeat_s
from workers.policy.model.group import Group
from workers.policy.model.observation import AgentObservation

# Request a step this many heartbeats ahead: one for the age of the reports, one for the request to
# reach every rank.
LEAD_HEARTBEATS = 2
RETRY_S = 10.0
RETRY_MAX_S = 600.0
STORAGE_PAUSE_S = 1.0
STORAGE_PAUSE_MAX_S = 60.0


def find_common_pin(
    statuses: Sequence[AgentStatus], world_size: int
) -> tuple[int | None, set[int]]:
    """Return (the step that every rank has pinned, steps that only some ranks can pin any more)."""
    pins = {rank: step for status in statuses for rank, step in status.pinned.items()}
    if not pins:
        return None, set()
    newest = max(pins.values())
    ready = len(pins) == world_size and set(pins.values()) == {newest}
    passed = {
        rank.rank
        for status in statuses
        for rank in status.ranks
        if rank.rank not in pins and (rank.step or 0) > newest + 1
    }
    stale = {step for step in pins.values() if step < newest}
    if passed and not ready:
        stale.add(newest)
    return (newest if ready else None), stale


def sum_save_progress(agents: Iterable[AgentObservation]) -> SaveProgress | None:
    """Return the progress of the current checkpoint, summed over the nodes that respond."""
    parts = [
        a.status.saving
        for a in agents
        if a.status and a.status.saving and a.missing_since is None and not a.node_lost
    ]
    if not parts:
        return None
    step = max(part.step for part in parts)
    return SaveProgress(
        step,
        sum(part.bytes for part in parts if part.step == step),
        sum(part.total_bytes for part in parts if part.step == step),
    )


def choose_checkpoint_step(
    group: Group,
    ranks: Sequence[RankReport],
    asked: tuple[int, int],
    now: float,
    missed: bool = False,
) -> int | None:
    """Return the step to request if a checkpoint is due by time, or was ``missed``.

    ``asked``: (generation, step) of the last request.
    """
    is_due_now = missed and not _pins_soon(group, ranks)
    interval_s = -math.inf if is_due_now else checkpoint_interval_s(group, now)
    steps = [r.step for r in ranks if r.step]
    if interval_s is None or not steps or len(steps) < group.spec.world_size:
        return None
    begun = group.started_at or max(r.first_step_at or now for r in ranks)
    last = group.stored.checkpoints[-1].committed_at if group.stored.checkpoints else begun
    asked_generation, asked_step = asked
    is_pending = asked_generation == group.generation.number and min(steps) <= asked_step
    if now - last < interval_s or is_pending:
        return None
    return choose_future_step(ranks)


def _pins_soon(group: Group, ranks: Sequence[RankReport]) -> bool:
    """Return whether ``every_steps`` brings a checkpoint before a request could."""
    every = group.spec.checkpoint.every_steps
    if not isinstance(every, int):
        return False
    return choose_future_step(ranks) // every > min(rank.step or 0 for rank in ranks) // every


def choose_future_step(ranks: Sequence[RankReport]) -> int:
    """Return a step that no rank finishes before a request reaches it."""
    seconds = max(1e-3, max(r.step_seconds or 1.0 for r in ranks))
    lead_s = LEAD_HEARTBEATS * heartbeat_s(len({r.node_index for r in ranks}))
    return max(r.step or 0 for r in ranks) + max(2, math.ceil(lead_s / seconds))


def checkpoint_backoff_s(failures: int) -> float:
    """Return the seconds to wait for the next checkpoint after this many failures in a row."""
    return min(RETRY_S * 2.0 ** (min(failures, 10) - 1), RETRY_MAX_S) if failures else 0.0


def storage_backoff_s(waited_s: float) -> float:
    """Return the seconds until a job that waits for its storage tries again."""
    return min(max(STORAGE_PAUSE_S, waited_s / 4), STORAGE_PAUSE_MAX_S)


def has_restart_cost_checkpoint(group: Group) -> bool:
    """Return whether the last periodic checkpoint before the restored step is missing.

    False once another was requested since the restart.
    """
    restore = group.restore
    every = group.spec.checkpoint.every_steps
    if restore is None or restore.url is not None or not isinstance(every, int):
        return False
    due = restore.reached_step // every * every
    return (
        due > (group.checkpoint_step or group.spec.committed_step)
        and group.checkpointing.asked[0] < group.generation.number
    )


def checkpoint_interval_s(group: Group, now: float) -> float | None:
    """Return the seconds from a checkpoint to the next request. None if only steps count."""
    policy = group.spec.checkpoint
    fixed = None if policy.every_seconds == "auto" else policy.every_seconds
    if "auto" not in (policy.every_steps, policy.every_seconds):
        return fixed
    failures = [
        failure
        for failure in group.history.failures
        if failure.at > now - group.spec.restart.window_s and not failure.is_drill
    ]
    started_at = group.started_at if group.started_at is not None else now
    begun = min([failure.at for failure in failures] + [started_at])
    write_seconds = [checkpoint.write_seconds for checkpoint in group.stored.checkpoints]
    auto = auto_interval(write_seconds, now - begun, len(failures))
    return auto if fixed is None else min(auto, fixed)
