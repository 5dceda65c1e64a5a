"""PURE: protects the state of a job on one node while only its copy holder has it.

See ``Group.depends_on_holder``.

The group goes to SAVING if no node comes in time, the holder must give way, or the replacement
cannot fetch. A new attempt then starts from storage. If the holder cannot write, the group goes
back to a replacement.

The copy is saved before the group has an outcome, because only then can the job still get a node.

The copy holder is another machine that keeps the job's snapshots in its memory. ``membership.lost``
is set until a replacement has taken the place of the lost node. ``checkpointing.last_problem`` is
why the holder's last write has failed.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.reasons import EventReason, Reason
from workers.policy.checkpoints.checkpointing import has_running_task
from workers.policy.checkpoints.final_checkpoint import save_final_checkpoint
from workers.policy.membership.active_nodes import choose_active_nodes
from workers.policy.model.actions import StopRanks
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision, Transition
from workers.policy.model.observation import GroupObservation
from workers.policy.shutdown import lose_group

GRANT_S = 4.0  # for the server to grant a replacement
# Between tries, while the replacement cannot fetch the copy and the holder cannot save it.
REFETCH_S = 30.0
# After this many, the job gives up the copy. Writes to storage that is away do not count.
MOST_FAILED_WRITES = 6


def must_save_copy(group: Group, now: float) -> bool:
    """Return whether the holder must write its copy to storage instead of awaiting a new node.

    It must if its own node is short of memory or shuts down (``is_urgent``). It also must if it is
    withdrawn or has failed (``must_go``), and the server has granted no replacement within GRANT_S.
    The exception: the holder cannot save, and a new node is there to fetch the copy.
    """
    membership = group.membership
    no_node_is_coming = (
        not membership.spares and now - (membership.short_of_nodes_since or now) > GRANT_S
    )
    must_give_way = membership.copy.is_urgent or (membership.copy.must_go and no_node_is_coming)
    return membership.needs_copy and must_give_way and not _prefers_new_node(group, now)


def save_copy(group: Group, observation: GroupObservation, now: float) -> Transition:
    """End the attempt once the holder has saved its copy.

    While it cannot, let a replacement fetch the copy instead.
    """
    # Between writes, check whether saving is stuck, because a write has failed or storage is away.
    # If so, prefer a replacement node that can fetch the copy. Without one, repeat a failed write.
    if not has_running_task(observation):
        if group.membership.lost and _prefers_new_node(group, now):
            return group.enter_stage(CoordinatorState.REPLACING, now)
        problem = _find_transient_problem(group)
        if problem and not group.membership.lost:  # the job has its replacement node already
            return _retry_fetch(group, now, problem)
        if problem and group.checkpointing.last_problem is not None:
            return _retry_write(group, now)
    save_result = save_final_checkpoint(group, observation, now)
    if isinstance(save_result, tuple):  # the actions of a save that is in progress
        return GroupDecision(group, save_result, "WritingFinalCheckpoint", now + REPEAT_S)
    # The copy is saved or given up, so the attempt ends.
    lost_group = lose_group(group, now, Reason.NODE_LOST, _explain_end(group, now)).group
    # The time limit for saving does not start over.
    return replace(lost_group, stage_since=group.stage_since)


def _prefers_new_node(group: Group, now: float) -> bool:
    """Return whether the holder cannot save its copy, but a node can take it."""
    if group.checkpointing.last_problem is not None:
        return bool(group.membership.spares)
    return group.storage_wait is not None and choose_active_nodes(group, now) is not None


def _find_transient_problem(group: Group) -> str | None:
    """Return why the holder cannot save its copy for now.

    Returns None if it can, or if it has failed so often that the job gives up the copy.
    """
    if group.checkpointing.last_tries >= MOST_FAILED_WRITES:
        return None
    storage_problem = group.storage_wait.problem if group.storage_wait else None
    return group.checkpointing.last_problem or storage_problem


def _retry_fetch(group: Group, now: float, problem: str) -> GroupDecision:
    """Restart after a pause, so that the replacement node tries again to fetch the copy."""
    text = (
        "the holder cannot save the copy either, so the replacement will try to get it again: "
        f"{problem}"
    )
    group = group.with_event(now, EventReason.STATE_UNUSABLE, text)
    group = group.enter_stage(CoordinatorState.STOPPING, now)
    # Forget the failed write, so that the holder tries again if the fetch fails once more.
    checkpointing = replace(group.checkpointing, last_problem=None)
    group = replace(group, checkpointing=checkpointing, storage_wait=None)
    group = group.with_history(not_before=now + REFETCH_S)
    return GroupDecision(
        group, (StopRanks(group.generation.number),), "StoppingRanks", now + REPEAT_S
    )


def _retry_write(group: Group, now: float) -> Transition:
    """Once the backoff is over, forget the last problem, so that the holder writes again."""
    if now < group.checkpointing.retry_at:
        return GroupDecision(group, (), "WaitingForReplacement", now + REPEAT_S)
    return replace(group, checkpointing=replace(group.checkpointing, last_problem=None))


def _explain_end(group: Group, now: float) -> str:
    """Return the message for an attempt that ends after its copy holder has tried to save."""
    if not group.membership.lost:
        return "the replacement could not get the job's copy, so a new attempt starts from storage"
    limit_s = group.spec.timeouts.replace_s
    when = "yet"
    if group.membership.copy.must_go:
        when = "before the copy of its state had to give way"
    elif now - (group.membership.short_of_nodes_since or now) > limit_s:
        when = f"within timeouts.replace_s = {limit_s:g} s"
    return (
        f"the job has lost node {group.spec.nodes[0].label}, and no replacement was ready {when}, "
        "so it waits for a node"
    )
