"""PURE: saves the newest state after the ranks have ended for good.

It saves the step that a restart would choose, and ``checkpointing`` takes the results of its tasks.
A node is absent if the save no longer waits for it. Another node then rebuilds its share and writes
it too.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.reasons import Reason
from workers.contract.agent_messages import RestoreOrder
from workers.policy.checkpoints.checkpointing import (
    has_running_task,
    plan_read_back,
)
from workers.policy.model.actions import ChangeActiveNodes, CoordinatorAction, StopRanks
from workers.policy.model.checkpoint_actions import SaveCheckpoint
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.model.observation import (
    AGENT_RETURN_S,
    GroupObservation,
    list_lost_agents,
    list_state_holders,
)
from workers.policy.snapshots.restore_plan import (
    find_state_in_memory,
    plan_repairs,
)

FINAL_SAVE_S = 900.0  # KeepStep gives up sooner if storage accepts no data
# The group has already waited for its nodes when it ends for these.
AFTER_WAITING = (Reason.NODE_LOST, Reason.PROCESSES_STUCK)
GONE = "a node that held part of the final state is gone"
NO_STORAGE = "a node that holds part of the final state cannot use the storage"
STUCK = "processes that hold the final state survived SIGKILL"

# Actions to take (empty: wait), or why the state cannot be saved, or None: nothing is left to do.
FinalSaveResult = tuple[CoordinatorAction, ...] | str | None


def save_final_checkpoint(
    group: Group, observation: GroupObservation, now: float
) -> FinalSaveResult:
    """Take the next step toward storing the newest state that the present nodes have.

    Returns actions (empty: wait), why it cannot be saved, or None once it is stored.
    """
    absent = _find_absent_nodes(group, observation, now)
    # If the attempt ends because only some nodes lack the storage, let the others save.
    if not absent and group.result.reason == Reason.STORAGE_UNAVAILABLE:
        absent = dict.fromkeys(list_nodes_without_storage(group, observation), NO_STORAGE)
    observation = replace(
        observation,
        agents=tuple(agent for agent in observation.agents if agent.index not in absent),
    )
    # ``newest`` stays None if no node is left to write, or if no step is complete in memory.
    newest = None
    if observation.agents:
        newest = find_state_in_memory(group, observation, group.checkpointing.last_unusable)
    is_stored = newest is not None and newest.step <= (group.checkpoint_step or 0)

    result: FinalSaveResult = _plan_preparation(group, observation)
    if result is None:
        if newest is None or is_stored:
            result = _conclude_without_write(group, newest, absent)
        else:
            result = _plan_final_save(group, observation, newest, absent)
    # None or a text is final. A tuple means that the save is still in progress.
    if not isinstance(result, tuple):
        return result

    # There is more to do. A wait for storage has no time limit, but everything else has.
    if group.storage_wait is not None and group.may_wait_to_save and not is_stored:
        return result if now >= group.storage_wait.retry_at else ()
    if not _is_overdue(group, observation, now):
        return result
    # The time is up. That is no failure if the checkpoint is written and only follow-up work is
    # left.
    if is_stored:
        return _explain_unsaved_steps(group, absent)
    return f"not written within {FINAL_SAVE_S:.0f} s"


def _is_overdue(group: Group, observation: GroupObservation, now: float) -> bool:
    """Return whether to give up on the final checkpoint, because FINAL_SAVE_S have passed.

    A write in progress may take longer, since it ends by itself if it stalls. It is cut short only
    if a request to end the group (``group.end_request``) is also older than that limit.
    """
    is_cut_short = group.end_request is not None and now - group.end_request.at > FINAL_SAVE_S
    is_writing = any(isinstance(task, SaveCheckpoint) for task in observation.tasks)
    return now - group.stage_since > FINAL_SAVE_S and (is_cut_short or not is_writing)


def _find_absent_nodes(group: Group, observation: GroupObservation, now: float) -> dict[int, str]:
    """Return the nodes for which the final checkpoint no longer waits, each with the reason.

    A node that has left the cluster is absent at once. A node whose agent is lost, or whose
    processes survive SIGKILL (``stuck_pids``), is absent after AGENT_RETURN_S.

    If the group ends because of a lost or stuck node, it has waited already. Then these nodes are
    absent at once, and so is any node whose ranks have not stopped.
    """
    has_waited_before = group.result.reason in AFTER_WAITING
    is_late = has_waited_before or now - group.stage_since > AGENT_RETURN_S
    absent = {}
    for agent in observation.agents:
        status = agent.status
        if is_late and status and (status.stuck_pids or (has_waited_before and not status.stopped)):
            absent[agent.index] = STUCK
    for agent in list_lost_agents(observation, now):
        if is_late or agent.node_lost:
            absent[agent.index] = GONE
    return absent


def list_nodes_without_storage(group: Group, observation: GroupObservation) -> list[int]:
    """Return the nodes that cannot use the storage, if the others can save the newest state alone.

    Otherwise the list is empty.
    """
    failing = {
        each.index
        for each in observation.agents
        if each.status and (each.status.storage.read_problem or each.status.storage.write_problem)
    }
    if not 0 < len(failing) < len(observation.agents):
        return []
    newest = find_state_in_memory(group, observation)
    others = tuple(agent for agent in observation.agents if agent.index not in failing)
    newest_of_others = find_state_in_memory(group, replace(observation, agents=others))
    if newest is None or newest_of_others is None or newest_of_others.step != newest.step:
        return []
    return sorted(failing)


def _plan_preparation(
    group: Group, observation: GroupObservation
) -> tuple[CoordinatorAction, ...] | None:
    """Return what must happen before we can trust what the nodes report about their memory.

    All ranks must have stopped for good, earlier tasks must have ended, and the nodes must have
    sorted their snapshots. Returns actions (empty: wait), or None once all that is done.
    """
    for agent in observation.agents:
        status = agent.status
        # ``fenced_generation`` is the newest generation that can never start again on this node.
        has_stopped = (
            status and status.stopped and status.fenced_generation >= group.generation.number
        )
        if agent.missing_since is not None or not has_stopped:
            return (StopRanks(group.generation.number),)
    if has_running_task(observation):
        return ()
    for agent in list_state_holders(group, observation):
        # When a node learns the active nodes, it sets aside the snapshots of ranks that now run
        # elsewhere. ``active_nodes_hash`` is the hash of the active nodes for which it last did so.
        if agent.status and agent.status.active_nodes_hash not in (
            None,
            group.spec.active_nodes_hash,
        ):
            return (ChangeActiveNodes(group.spec.active_indexes),)
    return None


def _plan_final_save(
    group: Group, observation: GroupObservation, newest: RestoreOrder, absent: dict[int, str]
) -> FinalSaveResult:
    """Return the task that writes ``newest`` as the final checkpoint, or why that is impossible."""
    step = newest.step
    # ``world_size`` is set only for a state from before a resize, which other ranks have saved.
    if newest.world_size is not None:
        return (
            f"the ranks ended without a common snapshot, and the parts of step {step} are not on "
            "the nodes of these ranks"
        )
    # An earlier try has failed for good.
    if group.checkpointing.last_problem is not None:
        return group.checkpointing.last_problem
    generation = group.generation.number
    # The caller has found no usable checkpoint of this step. So if one exists, it is damaged, and
    # we must give up, because KeepStep never overwrites a checkpoint.
    for checkpoint in group.inventory.checkpoints:
        if (checkpoint.generation, checkpoint.step) == (generation, step):
            return f"step {step}: the checkpoint at {checkpoint.url} is damaged"
    # Nodes must first fetch the snapshots that they lack, and those of the absent nodes.
    repairs = plan_repairs(group, observation, step)
    return (SaveCheckpoint(generation, step, last=True, absent=frozenset(absent), repairs=repairs),)


def _conclude_without_write(
    group: Group, newest: RestoreOrder | None, absent: dict[int, str]
) -> FinalSaveResult:
    """Finish for a group whose memory has nothing newer than storage.

    Returns why steps stay unsaved, the task that reads the newest checkpoint back, or None.
    """
    has_unsaved_steps = (group.progress.best_step or 0) > (group.checkpoint_step or 0)
    # The job has made steps that neither storage nor the present nodes have. Say why, if we know.
    if newest is None and has_unsaved_steps:
        if absent:
            # ``absent`` has a reason for each node's index. Give that of the first node.
            return absent[min(absent)]
        if group.membership.has_just_changed:
            return "the job was changing its nodes, and the new ones did not have the state yet"
    # Read the newest checkpoint back, which allows removing old ones. Skip that if nodes are
    # absent, because the task would wait for them.
    read_back = None if absent else plan_read_back(group)
    return _explain_unsaved_steps(group, absent) if read_back is None else (read_back,)


def _explain_unsaved_steps(group: Group, absent: dict[int, str]) -> str | None:
    """Return why storage lacks the newest step, or None if there is nothing to report.

    ``absent`` has the reason why each node is absent, by its index. We report an absent node only
    if the job has finished, because any other job can repeat its steps.
    """
    unusable_steps = group.checkpointing.last_unusable
    stored_step = group.checkpoint_step
    instead = "" if stored_step is None else f", so the newest checkpoint has step {stored_step}"
    # Each rank saves a piece of the replicated state. If the ranks' copies of that state differed,
    # the snapshot of the step is a mixture.
    if group.mixes_replicas(group.progress.best_step or 0):
        return f"it would mix replicas that differ{instead}"
    if unusable_steps:
        return f"a snapshot of step {unusable_steps[0]} was damaged{instead}"
    lacks_steps = (group.progress.best_step or 0) > (stored_step or 0)
    # FINISHING means that all ranks have exited with code 0.
    if absent and lacks_steps and group.stage is CoordinatorState.FINISHING:
        return absent[min(absent)] + instead
    return None
