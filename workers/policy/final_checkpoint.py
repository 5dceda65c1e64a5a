"""PURE: saves the newest state while no rank runs.

It saves the step that a restart would choose, and ``checkpointing`` takes the results of its tasks.
A node is absent if the save no longer waits for it. Another node then rebuilds its share and writes
it too.
"""

from dataclasses import dataclass, replace

from keepstep.protocol.reasons import Reason
from workers.contract.agent_messages import RestoreOrder
from workers.policy.checkpointing import (
    LAST_TRIES,
    has_running_task,
    has_tried_saving,
    plan_read_back,
)
from workers.policy.model.actions import (
    ChangeActiveNodes,
    CoordinatorAction,
    SaveCheckpoint,
    StopRanks,
)
from workers.policy.model.group import Group
from workers.policy.model.observation import (
    AGENT_RETURN_S,
    GroupObservation,
    is_fenced,
    list_gone_agents,
    list_lost_agents,
    list_state_holders,
    measure_idle_s,
)
from workers.policy.model.states import Saving
from workers.policy.restore_plan import (
    find_state_in_memory,
    plan_repairs,
)

SAVE_STALL_S = 900.0  # without progress; longer than a write that hangs takes to fail
GONE = "a node that held part of the final state is gone"
NO_STORAGE = "a node that holds part of the final state cannot use the storage"
STUCK = "a node that holds part of the final state did not stop its ranks"


@dataclass(frozen=True)
class SaveInProgress:
    """The save needs these actions, or only time if there are none."""

    actions: tuple[CoordinatorAction, ...] = ()


@dataclass(frozen=True)
class SaveOver:
    """The save has ended. ``problem``: why storage lacks the newest state."""

    problem: str | None = None


FinalSaveResult = SaveInProgress | SaveOver


def find_unsaved_step(group: Group, observation: GroupObservation) -> int | None:
    """Return the newest step in the nodes' memory, unless storage has it already."""
    newest = find_state_in_memory(group, observation)
    return newest.step if newest is not None and newest.step > group.stored_step else None


def is_worth_saving(group: Group, observation: GroupObservation) -> bool:
    """Return whether memory has a step that storage lacks, and no save of it has failed."""
    step = find_unsaved_step(group, observation) if group.may_hold_state else None
    return step is not None and not has_tried_saving(group, step)


def mark_save_as_tried(group: Group, observation: GroupObservation) -> Group:
    """Keep a step that is still only in memory from being saved again and again."""
    step = find_unsaved_step(group, observation)
    if step is None:
        return group
    return group.with_checkpointing(failed=(group.generation.number, step))


def save_final_checkpoint(
    group: Group, state: Saving, observation: GroupObservation, now: float
) -> FinalSaveResult:
    """Take the next step toward storing the newest state that the present nodes have."""
    absent = _find_absent_nodes(group, observation, now)
    observation = replace(
        observation,
        agents=tuple(agent for agent in observation.agents if agent.index not in absent),
    )
    newest = None
    if observation.agents:
        newest = find_state_in_memory(group, observation, state.unusable_steps)
    is_stored = newest is not None and newest.step <= (group.checkpoint_step or 0)

    result: FinalSaveResult | None = _plan_preparation(group, observation)
    if result is None:
        if newest is None or is_stored:
            result = _conclude_without_write(group, state, newest, absent)
        else:
            result = _plan_final_save(group, state, observation, newest, absent, now)
    if isinstance(result, SaveOver):
        return result

    # A wait for storage has no time limit. Everything else must make progress.
    if state.storage_wait is not None and group.may_wait_to_save and not is_stored:
        return result if now >= state.storage_wait.retry_at else SaveInProgress()
    if measure_idle_s(observation, now, state.since) <= SAVE_STALL_S:
        return result
    if is_stored:  # only the read-back is left
        return SaveOver(_explain_unsaved_steps(group, state, absent))
    return SaveOver(f"it made no progress for {SAVE_STALL_S:.0f} s")


def measure_save_idle_s(group: Group, observation: GroupObservation, now: float) -> float | None:
    """Return the seconds since the final save last made progress. Others wait while it does.

    Return None if there is no such save, or if it fails repeatedly: each try may move some bytes.
    """
    keeps_failing = group.state.storage_wait or group.checkpointing.failures >= LAST_TRIES
    if keeps_failing or not isinstance(group.state, Saving):
        return None
    return max(0.0, measure_idle_s(observation, now, group.state.since))


def _find_absent_nodes(group: Group, observation: GroupObservation, now: float) -> dict[int, str]:
    """Return the nodes for which the save no longer waits, each with the reason.

    A node that has left the cluster is absent at once, and one that is silent or has not stopped
    after AGENT_RETURN_S. If the attempt ends because of that node, it has waited already.
    """
    reason = group.ending.reason if group.ending else None
    has_waited = reason is Reason.NODE_LOST
    gone = {agent.index for agent in list_gone_agents(group, observation, now)}
    absent = {}
    for agent in observation.agents:
        is_late = has_waited or now - group.state.since > AGENT_RETURN_S
        if is_late and agent.status and not agent.status.stopped:
            absent[agent.index] = STUCK
    for agent in list_lost_agents(observation, now):
        if has_waited or agent.node_lost or agent.index in gone:
            absent[agent.index] = GONE
    if not absent and reason is Reason.STORAGE_UNAVAILABLE:  # the others may be able to save
        return dict.fromkeys(list_nodes_without_storage(group, observation), NO_STORAGE)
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


def _plan_preparation(group: Group, observation: GroupObservation) -> SaveInProgress | None:
    """Return what must happen before we can trust what the nodes report about their memory.

    All ranks must have stopped for good, earlier tasks must have ended, and the nodes must have
    sorted their snapshots. Returns None once all that is done.
    """
    for agent in observation.agents:
        if agent.missing_since is not None or not is_fenced(group, agent):
            return SaveInProgress((StopRanks(group.generation.number),))
    if has_running_task(observation):
        return SaveInProgress()
    for agent in list_state_holders(group, observation):
        # When a node learns the active nodes, it sets aside the snapshots of ranks that now run
        # elsewhere. ``active_nodes_hash`` is the hash of the active nodes for which it last did so.
        if agent.status and agent.status.active_nodes_hash not in (
            None,
            group.spec.active_nodes_hash,
        ):
            return SaveInProgress((ChangeActiveNodes(group.spec.active_indexes),))
    return None


def _plan_final_save(
    group: Group,
    state: Saving,
    observation: GroupObservation,
    newest: RestoreOrder,
    absent: dict[int, str],
    now: float,
) -> FinalSaveResult:
    """Return the task that writes ``newest`` as the final checkpoint, or why that is impossible."""
    step = newest.step
    # ``world_size`` is set only for a state from before a resize, which other ranks have saved.
    if newest.world_size is not None:
        return SaveOver(
            f"the ranks ended without a common snapshot, and the parts of step {step} are not on "
            "the nodes of these ranks"
        )
    if state.problem is not None:
        return SaveOver(state.problem)
    if state.failed_writes and now < group.checkpointing.retry_at:
        return SaveInProgress()
    generation = group.generation.number
    # The caller has found no usable checkpoint of this step. So if one exists, it is damaged, and
    # we must give up, because KeepStep never overwrites a checkpoint.
    for checkpoint in group.inventory.checkpoints:
        if (checkpoint.generation, checkpoint.step) == (generation, step):
            return SaveOver(f"step {step}: the checkpoint at {checkpoint.url} is damaged")
    # Nodes must first fetch the snapshots that they lack, and those of the absent nodes.
    repairs = plan_repairs(group, observation, step)
    task = SaveCheckpoint(generation, step, last=True, absent=frozenset(absent), repairs=repairs)
    return SaveInProgress((task,))


def _conclude_without_write(
    group: Group, state: Saving, newest: RestoreOrder | None, absent: dict[int, str]
) -> FinalSaveResult:
    """Finish for a group whose memory has nothing newer than storage."""
    has_unsaved_steps = (group.progress.best_step or 0) > (group.checkpoint_step or 0)
    # The job has made steps that neither storage nor the present nodes have. Say why, if we know.
    if newest is None and has_unsaved_steps:
        if absent:
            # ``absent`` has a reason for each node's index. Give that of the first node.
            return SaveOver(absent[min(absent)])
        if group.membership.has_just_changed:
            return SaveOver(
                "the job was changing its nodes, and the new ones did not have the state yet"
            )
    # Read the newest checkpoint back, which allows removing old ones. Skip that if nodes are
    # absent, because the task would wait for them. A suspended job frees its nodes first, and
    # reads it when it resumes.
    will_resume = group.end_request is not None and group.end_request.will_resume
    read_back = None if absent or will_resume else plan_read_back(group)
    if read_back is not None:
        return SaveInProgress((read_back,))
    return SaveOver(_explain_unsaved_steps(group, state, absent))


def _explain_unsaved_steps(group: Group, state: Saving, absent: dict[int, str]) -> str | None:
    """Return why storage lacks the newest step, or None if there is nothing to report.

    ``absent`` has the reason why each node is absent, by its index. We report an absent node only
    if the job has finished, because any other job can repeat its steps.
    """
    unusable_steps = state.unusable_steps
    stored_step = group.checkpoint_step
    instead = "" if stored_step is None else f", so the newest checkpoint has step {stored_step}"
    # Each rank saves a piece of the replicated state. If the ranks' copies of that state differed,
    # the snapshot of the step is a mixture.
    if group.mixes_replicas:
        return f"it would mix replicas that differ{instead}"
    if unusable_steps:
        return f"a snapshot of step {unusable_steps[0]} was damaged{instead}"
    lacks_steps = (group.progress.best_step or 0) > (stored_step or 0)
    if absent and lacks_steps and group.is_finishing:
        return absent[min(absent)] + instead
    return None
