"""PURE: saves the newest state after the ranks have ended for good.

``checkpointing`` takes the results of its tasks. It saves the step that a restart would choose. If
a node is absent, another one rebuilds its share and writes it too. If the job will resume, a base
checkpoint may follow. See ``keepstep.snapshot.formats.checkpoint_format``.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.reasons import Reason
from workers.contract.agent_messages import RestoreOrder
from workers.policy.checkpoints.checkpointing import (
    has_running_task,
    has_tried_saving,
    plan_read_back,
)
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
    """Take the next step toward the final checkpoint.

    Return actions (empty: wait), a message if the state cannot be saved, or None once it is stored.
    """
    base_tasks = {task for task in seen.tasks if isinstance(task, SaveCheckpoint) and task.is_base}
    result = _save_newest(group, replace(seen, tasks=seen.tasks - base_tasks), now)
    if result is not None or not _wants_base(group, seen, now):
        return result
    return () if base_tasks else _save_base(group, seen)


def _wants_base(group: Group, seen: GroupObservation, now: float) -> bool:
    """Return whether the job is being suspended or preempted, and can afford one more write."""
    if group.stage is not CoordinatorState.SAVING or group.result.outcome is not None:
        return False
    if group.checkpointing.base_generation == group.generation.number:
        return False
    is_urgent = group.membership.vacate is not None and group.membership.vacate.urgent
    if is_urgent or list_lost_agents(seen, now) or now - group.since > FINAL_SAVE_S:
        return False
    return group.end.will_resume if group.end else group.membership.should_vacate


def _save_base(group: Group, seen: GroupObservation) -> tuple[CoordinatorAction, ...] | None:
    """Save the snapshot from which the next attempt should repeat a step, if all ranks have it."""
    if not group.stored.checkpoints:
        return None
    newest = group.stored.checkpoints[-1]
    if newest.generation != group.generation.number or newest.url in group.stored.damaged:
        return None
    headers = [header for agent in seen.agents if agent.status for header in agent.status.sketches]
    base_steps = {header.base_step for header in headers}
    complete = {step for step in base_steps if is_in_all_slots(group, seen, step)}
    usable = [header for header in headers if header.base_step in complete]
    step = choose_repeat_base(group, newest.step, usable)
    return None if step is None else (SaveCheckpoint(group.generation.number, step, is_base=True),)


def _save_newest(group: Group, seen: GroupObservation, now: float) -> FinalSaveResult:
    absent = _find_absent_nodes(group, seen, now)
    if not absent and group.result.reason == Reason.STORAGE_UNAVAILABLE:
        absent = dict.fromkeys(nodes_without_storage(group, seen), NO_STORAGE)
    seen = replace(seen, agents=tuple(a for a in seen.agents if a.index not in absent))
    newest = None
    if list_checkpoint_writers(group, seen):
        newest = find_state_in_memory(group, seen, group.checkpointing.last_unusable)
    earlier = group.spec.committed_step if has_inherited(group, seen) else 0
    is_stored = newest is not None and newest.step <= (group.checkpoint_step or earlier)
    result: FinalSaveResult = _prepare(group, seen)
    if result is None and (newest is not None or (group.is_rolling_back and not absent)):
        result = _write_kept(group, seen, newest)
    if result is None:
        if newest is None or is_stored:
            result = _conclude(group, newest, absent)
        else:
            result = _write(group, seen, newest, absent)
    if not isinstance(result, tuple):
        return result
    if group.storage_wait is not None and group.may_wait_to_save and not is_stored:
        return result if now >= group.storage_wait.retry_at else ()
    if not _is_overdue(group, seen, now):
        return result
    return _shortfall(group, absent) if is_stored else f"not written within {FINAL_SAVE_S:.0f} s"


def _is_overdue(group: Group, seen: GroupObservation, now: float) -> bool:
    """Return whether to give up on the final checkpoint.

    A write ends by itself if it stalls, so only a request to end the group cuts it short.
    """
    is_cut_short = group.end is not None and now - group.end.at > FINAL_SAVE_S
    is_writing = any(isinstance(task, SaveCheckpoint) for task in seen.tasks)
    return now - group.since > FINAL_SAVE_S and (is_cut_short or not is_writing)


def _find_absent_nodes(group: Group, seen: GroupObservation, now: float) -> dict[int, str]:
    """Return the nodes for which we no longer wait, with the reason."""
    if group.depends_on_holder and group.membership.is_untried:
        return dict.fromkeys(group.spec.active_indexes, GONE)
    has_waited = group.result.reason in AFTER_WAITING
    is_late = has_waited or now - group.since > AGENT_RETURN_S
    absent = {}
    for agent in seen.agents:
        status = agent.status
        if is_late and status and (status.stuck or (has_waited and not status.stopped)):
            absent[agent.index] = STUCK
    for agent in list_lost_agents(seen, now):
        if is_late or agent.node_lost:
            absent[agent.index] = GONE
    return absent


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
    others = tuple(agent for agent in seen.agents if agent.index not in failing)
    of_others = find_state_in_memory(group, replace(seen, agents=others))
    if newest is None or of_others is None or of_others.step != newest.step:
        return []
    return sorted(failing)


def _prepare(group: Group, seen: GroupObservation) -> tuple[CoordinatorAction, ...] | None:
    """Return what must happen before the nodes' reports of their memory count. None: nothing."""
    for agent in seen.agents:
        status = agent.status
        has_stopped = status and status.stopped and status.fenced >= group.generation.number
        if agent.missing_since is not None or not has_stopped:
            return (StopRanks(group.generation.number),)
    if has_running_task(seen):
        return ()
    for agent in list_checkpoint_writers(group, seen):
        if agent.status is None or agent.missing_since is not None:
            return ()
    for agent in list_state_holders(group, seen):
        if agent.status and agent.status.lineup not in (None, group.spec.active_nodes_hash):
            return (ChangeActiveNodes(group.spec.active_indexes),)
    return drop_stale_snapshots(group, seen) or None


def _write_kept(
    group: Group, seen: GroupObservation, newest: RestoreOrder | None
) -> FinalSaveResult:
    """Save the state from before a resume that differed, if the ranks ended before it was saved."""
    step = group.step_to_keep
    if step is None or (newest and step >= newest.step) or has_tried_saving(group, step):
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
    generation = group.generation.number
    for checkpoint in group.stored.checkpoints:
        if (checkpoint.generation, checkpoint.step) == (generation, step):
            return f"step {step}: the checkpoint at {checkpoint.url} is damaged"
    repairs = plan_repairs(group, seen, step)
    return (SaveCheckpoint(generation, step, last=True, absent=frozenset(absent), repairs=repairs),)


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
    lacks_steps = (group.progress.best_step or 0) > (stored or 0)
    if absent and lacks_steps and group.stage is CoordinatorState.FINISHING:
        return absent[min(absent)] + instead
    return None
