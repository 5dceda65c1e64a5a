"""PURE: decides which steps are written to storage, and when.

A rank pins a snapshot to keep it from being overwritten. A step can become a checkpoint once all
ranks have pinned it. They do so by themselves at ``every_steps``, or on the coordinator's request.
"""

import math
from collections.abc import Iterable, Sequence
from statistics import median

from keepstep.common.save_intervals import (
    FIRST_CHECKPOINT_S,
    FailureRisk,
    SaveCost,
    choose_checkpoint_interval,
)
from workers.contract.agent_messages import AgentStatus
from workers.contract.messages import Failure, RankReport, SaveProgress
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.observation import AgentObservation, heartbeat_s

# Request a step this many heartbeats ahead: one for the age of the reports, one for the request to
# reach every rank.
LEAD_HEARTBEATS = 2
MIN_LEAD_STEPS = 2
SHORTEST_STEP_S = 1e-3
GUESSED_STEP_S = 1.0  # for a rank that has not measured its steps yet
RETRY_S = 10.0
RETRY_MAX_S = 600.0
STORAGE_PAUSE_S = 1.0
STORAGE_PAUSE_MAX_S = 60.0
MEASURED_WRITES = 5
MEASURED_GAPS = 4
RECENT_S = 86_400.0  # failures that are further apart form no series


def find_common_pin(
    statuses: Sequence[AgentStatus], world_size: int
) -> tuple[int | None, set[int]]:
    """Return the step that every rank has pinned, or None, and the stale pinned steps.

    A step is stale if it can no longer become a checkpoint, because some rank has moved on.
    """
    step_by_rank = {rank: step for status in statuses for rank, step in status.pinned.items()}
    if not step_by_rank:
        return None, set()
    newest_step = max(step_by_rank.values())
    is_common = len(step_by_rank) == world_size and set(step_by_rank.values()) == {newest_step}
    # A rank's pin may appear one step late. If the rank is further ahead and has no pin, it has
    # missed the step.
    has_rank_passed = any(
        rank.rank not in step_by_rank and (rank.step or 0) > newest_step + 1
        for status in statuses
        for rank in status.ranks
    )
    stale_steps = {step for step in step_by_rank.values() if step < newest_step}
    if has_rank_passed and not is_common:
        stale_steps.add(newest_step)
    return (newest_step if is_common else None), stale_steps


def sum_save_progress(agents: Iterable[AgentObservation]) -> SaveProgress | None:
    """Return the progress of the current checkpoint, summed over the nodes that respond."""
    parts = [
        agent.status.saving
        for agent in agents
        if agent.status
        and agent.status.saving
        and agent.missing_since is None
        and not agent.node_lost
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
    """Return the step to request if a checkpoint is due by time or was ``missed``, else None.

    ``asked``: (generation, step) of the last request. No new one is made until all ranks are past
    that step.
    """
    # A missed checkpoint is requested at once, unless a periodic one comes just as soon. An
    # interval of -inf has always passed.
    is_due_now = missed and not _pins_soon(group, ranks)
    interval_s = -math.inf if is_due_now else checkpoint_interval_s(group, now)
    steps = [rank.step for rank in ranks if rank.step]
    # The interval is None if the job does not save by time. And we cannot choose a future step
    # until all ranks have reported their current one.
    if interval_s is None or not steps or len(steps) < group.spec.world_size:
        return None
    started_at = group.started_at or max(rank.first_step_at or now for rank in ranks)
    checkpoints = group.inventory.checkpoints
    last_saved_at = checkpoints[-1].committed_at if checkpoints else started_at
    asked_generation, asked_step = asked
    is_pending = asked_generation == group.generation.number and min(steps) <= asked_step
    if now - last_saved_at < interval_s or is_pending:
        return None
    return choose_future_step(ranks)


def _pins_soon(group: Group, ranks: Sequence[RankReport]) -> bool:
    """Return whether ``every_steps`` brings a checkpoint before a request could."""
    every_steps = group.spec.checkpoint.every_steps
    if not isinstance(every_steps, int):
        return False
    slowest_step = min(rank.step or 0 for rank in ranks)
    next_periodic_step = (slowest_step // every_steps + 1) * every_steps
    return next_periodic_step <= choose_future_step(ranks)


def choose_future_step(ranks: Sequence[RankReport]) -> int:
    """Return a step that no rank finishes before a request reaches it."""
    step_s = max(SHORTEST_STEP_S, max(rank.step_seconds or GUESSED_STEP_S for rank in ranks))
    node_count = len({rank.node_index for rank in ranks})
    lead_s = LEAD_HEARTBEATS * heartbeat_s(node_count)
    lead_steps = max(MIN_LEAD_STEPS, math.ceil(lead_s / step_s))
    return max(rank.step or 0 for rank in ranks) + lead_steps


def checkpoint_backoff_s(failures: int) -> float:
    """Return the seconds to wait for the next checkpoint after this many failures in a row."""
    doublings = min(failures, 10) - 1  # limited, so that the power cannot overflow
    return min(RETRY_S * 2.0**doublings, RETRY_MAX_S)


def storage_backoff_s(waited_s: float) -> float:
    """Return the seconds until a job that has waited ``waited_s`` for its storage tries again."""
    return min(max(STORAGE_PAUSE_S, waited_s / 4), STORAGE_PAUSE_MAX_S)


def has_restart_skipped_checkpoint(group: Group) -> bool:
    """Return whether a restart from memory has skipped a periodic checkpoint.

    That is the last one that was due up to the restored step. Returns False once another checkpoint
    was requested since the restart.
    """
    restore = group.restore
    every_steps = group.spec.checkpoint.every_steps
    # Only a restore from storage has a URL.
    if restore is None or restore.url is not None or not isinstance(every_steps, int):
        return False
    due_step = restore.step // every_steps * every_steps
    asked_generation, _ = group.checkpointing.asked
    return due_step > group.stored_step and asked_generation < group.generation.number


def checkpoint_interval_s(group: Group, now: float) -> float | None:
    """Return the seconds from a checkpoint to the next request. None if only steps count.

    If either setting is "auto", a fixed ``every_seconds`` is the interval's upper limit.
    """
    policy = group.spec.checkpoint
    fixed_s = None if policy.every_seconds == "auto" else policy.every_seconds
    if "auto" not in (policy.every_steps, policy.every_seconds):
        return fixed_s
    return min(_choose_auto_interval(group, now), fixed_s or math.inf)


def _choose_auto_interval(group: Group, now: float) -> float:
    checkpoints = group.inventory.checkpoints[-MEASURED_WRITES:]
    if not checkpoints:
        return FIRST_CHECKPOINT_S
    write_s = median(checkpoint.write_seconds for checkpoint in checkpoints)
    # Snapshots survive all other failures.
    losses = [each for each in group.history.failures if each.cause == FailureCause.NODE_LOST]
    quiet_since = max([group.started_at or now, *(loss.at for loss in losses)])
    risk = FailureRisk(
        len(group.spec.nodes), max(0.0, now - quiet_since), measure_failure_gap(group, losses)
    )
    return choose_checkpoint_interval(SaveCost(checkpoint_delay_s(group.ranks), write_s), risk)


def checkpoint_delay_s(ranks: Sequence[RankReport]) -> float:
    """Return by how many seconds a checkpoint delays training, as the first rank has measured."""
    return next((rank.save_costs.checkpoint_s for rank in ranks if rank.save_costs), 0.0)


def measure_failure_gap(group: Group, failures: Sequence[Failure]) -> float | None:
    """Return the mean seconds between the newest ``failures``, or None if they form no series.

    The attempt's start counts like a failure. Failures with no new step between them count as one.
    """
    time_by_step = {failure.step: failure.at for failure in failures if not failure.is_drill}
    times = sorted(time_by_step.values())
    if times and group.started_at is not None and group.started_at < times[0]:
        times.insert(0, group.started_at)
    recent = [at for at in times if times[-1] - at < RECENT_S][-MEASURED_GAPS - 1 :]
    return (recent[-1] - recent[0]) / (len(recent) - 1) if len(recent) > 1 else None
