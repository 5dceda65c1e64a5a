"""PURE: ends an attempt so that its job returns to the queue, or waits at a rung of its sweep.

    ranks pause inside run.step (``node_replacement``) -> SAVING -> CLOSING

If the state is not in storage after SAVING, STOPPING follows, and the ranks restart in place.
So the code after the script's loop never runs, and a preemption never costs a step.

``membership.vacate`` is the request to give up nodes, and ``vacate_refusal`` why the group does not
follow it. A rung is the step at which a sweep stops its jobs to compare them.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.reasons import COPIES_BLOCK, EventReason, Reason
from workers.contract.messages import Outcome
from workers.policy.checkpoints.final_checkpoint import save_final_checkpoint
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision, Transition
from workers.policy.model.observation import GroupObservation
from workers.policy.shutdown import close_group


def lacks_snapshot_memory(observation: GroupObservation) -> bool:
    """Return whether a node has warned that its ranks lack the memory for their snapshots."""
    for agent in observation.agents:
        notes = agent.status.notes if agent.status else ()
        for _, reason, text in notes:
            # The same reason also warns that snapshots now pause training for longer. Such a
            # warning contains the sentence COPIES_BLOCK, and says nothing about memory.
            if reason == EventReason.SNAPSHOTS_DEGRADED and COPIES_BLOCK not in text:
                return True
    return False


def is_at_rung(group: Group) -> bool:
    """Return whether the ranks have reached the step at which their sweep compares them."""
    stop_at = group.spec.stop_at
    if stop_at is None:
        return False
    return max((rank.step or 0 for rank in group.ranks), default=0) >= stop_at


def refuse_if_saving_would_fail(group: Group, observation: GroupObservation, now: float) -> Group:
    """Refuse to give up the nodes if saving would probably fail, before any rank is disturbed.

    An urgent request cannot be refused, because its nodes go away in any case.
    """
    if group.membership.vacate is not None and group.membership.vacate.urgent:
        return group
    if group.checkpointing.failures or observation.storage_hangs:
        return _refuse(group, now, "its last checkpoint could not be written")
    if lacks_snapshot_memory(observation):
        return _refuse(group, now, "its snapshots lack memory")
    return group


def _refuse(group: Group, now: float, why: str) -> Group:
    """Record that the group keeps its nodes, because it cannot save its state, and say why."""
    assert group.membership.vacate is not None
    text = (
        f"{group.membership.vacate.why}, but the job cannot save its state, so it keeps running: "
        f"{why}"
    )
    return group.with_membership(vacate_refusal=why).with_event(
        now, EventReason.NODES_CHANGING, text
    )


def save_and_vacate(group: Group, observation: GroupObservation, now: float) -> Transition:
    """End the group once its newest state is in storage.

    Otherwise, or if the request was withdrawn, train on.
    """
    save_result = save_final_checkpoint(group, observation, now) if group.may_hold_state else None
    # A tuple has the actions of a save in progress. Otherwise the result is why the save has
    # failed, or None if the state is stored.
    if isinstance(save_result, tuple):
        return GroupDecision(group, save_result, "WritingFinalCheckpoint", now + REPEAT_S)
    problem = save_result
    checkpoints = group.inventory.checkpoints
    if problem is None and checkpoints and checkpoints[-1].url in group.inventory.damaged_urls:
        problem = "its checkpoint was damaged when it was read back"
    # At a rung, end even without a checkpoint. The ranks would only pause again after each step.
    if is_at_rung(group):
        unsaved = f"its newest state could not be saved: {problem}" if problem else ""
        return close_group(group, now, Outcome.STOPPED, Reason.AT_RUNG, unsaved)
    # Unless the request was withdrawn, end if the state is stored, and refuse if it is not.
    if group.membership.vacate is not None and group.membership.should_vacate:
        if problem is None:
            return close_group(
                group, now, Outcome.STOPPED, Reason.PREEMPTED, group.membership.vacate.why
            )
        group = _refuse(group, now, problem)
    # The group trains on: STOPPING leads to a restart on the same nodes.
    return replace(
        group.enter_stage(CoordinatorState.STOPPING, now),
        checkpointing=group.checkpointing.without_failed_final_save(),
    )


def has_started_small(group: Group) -> bool:
    """Return whether the attempt lacks nodes, and the script has not shown that it allows that."""
    return group.has_never_trained and len(group.spec.nodes) < group.spec.resources.nodes


def end_undersized_group(group: Group, now: float, why: str) -> GroupDecision:
    """End an attempt that has started on too few nodes for its script.

    It saves nothing, because the job could not restore that state at its full size.
    """
    text = (
        f"the job started on {len(group.spec.nodes)} of {group.spec.resources.nodes} nodes, "
        f"but {why}"
    )
    return close_group(group, now, Outcome.STOPPED, Reason.TOO_FEW_NODES, text)
