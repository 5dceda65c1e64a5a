"""PURE: saves the newest state after the ranks have ended for good.

``checkpointing`` takes the results of its tasks. It saves the step that a restart would choose. If
a node is absent, another one rebuilds its share and writes it too. If the job will resume, a base
checkpoint may follow. See ``keepstep.snapshot.formats.checkpoint_format``.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.reasons import Reason
from workers.contract.agent_messages import RestoreOrder
from workers.policy.checkpoints.checkpointing import has_running_task, plan_read_back
from workers.policy.integrity.verification import choose_repeat_base
from workers.policy.model.actions import ChangeActiveNodes, CoordinatorAction, StopRanks
from workers.policy.model.checkpoint_actions import SaveCheckpoint
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.model.observation import (
    AGENT_RETURN_S,
    GroupObservation,
    list_checkpoint_writers,
    list_lost_agents,
    list_state_holders,
)
from workers.policy.snapshots.inheritance import drop_stale_snapshots, has_inherited
from workers.policy.snapshots.restore_plan import (
    find_state_in_memory,
    is_in_all_slots,
    plan_repairs,
)

FINAL_SAVE_S = 900.0  # KeepStep gives up sooner if storage accepts no data
# The group has already waited for its nodes when it ends for these.
AFTER_WAITING = (Reason.NODE_LOST, Reason.PROCESSES_STUCK)
GONE = "a node that held part of the final state is gone"
NO_STORAGE = "a node that holds part of the final state cannot use the storage"
STUCK = "processes that hold the final state survived SIGKILL"

FinalSaveResult = tuple[CoordinatorAction, ...] | str | None


def save_final_checkpoint(group: Group, seen: GroupObservation, now: float) -> FinalSaveResult:
    """Return the next actions (empty: wait), a message if the newest state cannot be saved, or None
    when it is stored.
    """
    base_tasks = {task for task in seen.tasks if isinstance(task, SaveCheckpoint) and task.is_base}
    last = _save_newest(group, replace(seen, tasks=seen.tasks - base_tasks), now)
    if last is not None or not _wants_base(group, seen, now):
        return last
    return () if base_tasks else _save_base(group, seen)


def _wants_base(group: Group, seen: GroupObservation, now: float) -> bool:
    """Return whether the job is being suspended or preempted, and can afford one more write."""
    if (
        group.stage is not CoordinatorState.SAVING
        or group.result.outcome is not None
        or group.checkpointing.base_generation == group.generation.number
    ):
        return False
    is_urgent = group.membership.vacate is not None and group.membership.vacate.urgent
    if is_urgent or list_lost_agents(seen, now) or now - group.since > FINAL_SAVE_S:
        return False
    return group.end.will_resume if group.end else group.membership.should_vacate


def _save_base(group: Group, seen: GroupObservation) -> tuple[CoordinatorAction, ...] | None:
    """Save the snapshot from which the next attempt should repeat a step, if all ranks have it."""
    newest = group.stored.checkpoints[-1] if group.stored.checkpoints else None
    if (
        newest is None
        or newest.generation != group.generation.number
        or newest.url in group.stored.damaged
    ):
        return None
    headers = [header for agent in seen.agents if agent.status for header in agent.status.sketches]
    complete = {
        step
        for step in {header.base_step for header in headers}
        if is_in_all_slots(group, seen, step)
    }
    step = choose_repeat_base(
        group, newest.step, [header for header in headers if header.base_step in complete]
    )
    return None if step is None else (SaveCheckpoint(group.generation.number, step, is_base=True),)


def _save_newest(group: Group, seen: GroupObservation, now: float) -> FinalSaveResult:
    absent = _find_absent_nodes(group, seen, now)
    if not absent and group.result.reason == Reason.STORAGE_UNAVAILABLE:
        absent = dict.fromkeys(nodes_without_storage(group, seen), NO_STORAGE)
    seen = replace(seen, agents=tuple(a for a in seen.agents if a.index not in absent))
    newest = (
        find_state_in_memory(group, seen, group.checkpointing.last_unusable)
        if list_checkpoint_writers(group, seen)
        else None
    )
    earlier = group.spec.committed_step if has_inherited(group, seen) else 0
    is_stored = newest is not None and newest.step <= (group.checkpoint_step or earlier)
    last: FinalSaveResult = _prepare(group, seen)
    if last is None and (newest is not None or (group.is_rolling_back and not absent)):
        last = _write_kept(group, seen, newest)
    if last is None:
        last = (
            _conclude(group, newest, absent)
            if newest is None or is_stored
            else _write(group, seen, newest, absent)
        )
    if (
        isinstance(last, tuple)
        and group.storage_wait is not None
        and group.may_wait_to_save
        and not is_stored
    ):
        return last if now >= group.storage_wait.retry_at else ()
    if isinstance(last, tuple) and _is_overdue(group, seen, now):
        return (
            _shortfall(group, absent) if is_stored else f"not written within {FINAL_SAVE_S:.0f} s"
        )
    return last


def _is_overdue(group: Group, seen: GroupObservation, now: float) -> bool:
    """A write ends by itself if it stalls, so only a request to end the group cuts it short."""
    is_cut_short = group.end is not None and now - group.end.at > FINAL_SAVE_S
    return now - group.since > FINAL_SAVE_S and (
        is_cut_short or not any(isinstance(task, SaveCheckpoint) for task in seen.tasks)
    )


def _find_absent_nodes(group: Group, seen: GroupObservation, now: float) -> dict[int, str]:
    """Return the nodes for which we no longer wait, with the reason."""
    if group.depends_on_holder and group.membership.is_untried:
        return dict.fromkeys(group.spec.active_indexes, GONE)
    has_waited = group.result.reason in AFTER_WAITING
    is_late = has_waited or now - group.since > AGENT_RETURN_S
    stuck = {
        a.index: STUCK
        for a in seen.agents
        if is_late and a.status and (a.status.stuck or (has_waited and not a.status.stopped))
    }
    return stuck | {a.index: GONE for a in list_lost_agents(seen, now) if is_late or a.node_lost}


def nodes_without_storage(group: Group, seen: GroupObservation) -> list[int]:
    """Return the nodes whose probes fail, if the others can save the newest state without them."""
    failing = {
        a.index
        for a in seen.agents
        if a.status and (a.status.storage.read_problem or a.status.storage.write_problem)
    }
    if not 0 < len(failing) < len(seen.agents):
        return []
    newest = find_state_in_memory(group, seen)
    of_others = find_state_in_memory(
        group, replace(seen, agents=tuple(a for a in seen.agents if a.index not in failing))
    )
    return (
        sorted(failing)
        if newest is not None and of_others is not None and of_others.step == newest.step
        else []
    )


def _prepare(group: Group, seen: GroupObservation) -> tuple[CoordinatorAction, ...] | None:
    """Return what must happen before the nodes' reports of their memory count. None: nothing."""
    if not all(
        a.missing_since is None
        and a.status
        and a.status.stopped
        and a.status.fenced >= group.generation.number
        for a in seen.agents
    ):
        return (StopRanks(group.generation.number),)
    if has_running_task(seen) or any(
        a.status is None or a.missing_since is not None
        for a in list_checkpoint_writers(group, seen)
    ):
        return ()
    if any(
        a.status and a.status.lineup not in (None, group.spec.active_nodes_hash)
        for a in list_state_holders(group, seen)
    ):
        return (ChangeActiveNodes(group.spec.active_indexes),)
    return drop_stale_snapshots(group, seen) or None


def _write_kept(
    group: Group, seen: GroupObservation, newest: RestoreOrder | None
) -> FinalSaveResult:
    """Save the state from before a resume that differed, if the ranks have ended before that was
    done.
    """
    step = group.step_to_keep
    attempted = {(c.generation, c.step) for c in group.stored.checkpoints} | {
        group.checkpointing.failed
    }
    if (
        step is None
        or (newest and step >= newest.step)
        or (group.generation.number, step) in attempted
    ):
        return None
    # A rollback that abandons this step also forgets it.
    is_held = is_in_all_slots(group.with_protection(rollbacks=()), seen, step)
    return (SaveCheckpoint(group.generation.number, step),) if is_held else None


def _write(
    group: Group, seen: GroupObservation, newest: RestoreOrder, absent: dict[int, str]
) -> FinalSaveResult:
    step = newest.step
    if newest.world_size is not None:
        return (
            f"the ranks ended without a common snapshot, and the parts of step {step} are not on "
            "the nodes of these ranks"
        )
    if group.checkpointing.last_problem is not None:
        return group.checkpointing.last_problem
    bad = next(
        (
            c.url
            for c in group.stored.checkpoints
            if (c.generation, c.step) == (group.generation.number, step)
        ),
        None,
    )
    if bad:
        return f"step {step}: the checkpoint at {bad} is damaged"
    return (
        SaveCheckpoint(
            group.generation.number, step, True, frozenset(absent), plan_repairs(group, seen, step)
        ),
    )


def _conclude(group: Group, newest: RestoreOrder | None, absent: dict[int, str]) -> FinalSaveResult:
    """Handle a group whose memory has nothing newer than storage."""
    if newest is None and (group.progress.best_step or 0) > (group.checkpoint_step or 0):
        if absent:
            return absent[min(absent)]
        if group.membership.is_untried:
            return "the job was changing its nodes, and the new ones did not have the state yet"
    check = None if absent else plan_read_back(group)  # it would wait for the absent nodes
    return _shortfall(group, absent) if check is None else (check,)


def _shortfall(group: Group, absent: dict[int, str]) -> str | None:
    """Return why storage lacks the newest step.

    A lost node counts only if the job has finished: any other can repeat its steps.
    """
    unusable = group.checkpointing.last_unusable
    stored = group.checkpoint_step
    instead = "" if stored is None else f", so the newest checkpoint has step {stored}"
    if group.replicas.bars(group.progress.best_step or 0):
        return f"it would mix replicas that differ{instead}"
    if unusable:
        return f"a snapshot of step {unusable[0]} was damaged{instead}"
    is_short = group.stage is CoordinatorState.FINISHING and (group.progress.best_step or 0) > (
        stored or 0
    )
    return absent[min(absent)] + instead if absent and is_short else None
