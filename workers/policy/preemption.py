"""PURE: ends an attempt so that its job returns to the queue, or waits at a rung of its sweep.

    ranks pause inside run.step (``node_replacement``) -> SAVING -> CLOSING

If the state is not in storage after SAVING, STOPPING follows, and the ranks restart in place.
So the code after the script's loop never runs, and a preemption never costs a step.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.reasons import COPIES_BLOCK, EventReason, Reason
from workers.contract.messages import Outcome
from workers.policy.checkpoints.final_checkpoint import save_final_checkpoint
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision, Transition
from workers.policy.model.observation import GroupObservation
from workers.policy.shutdown import close_group


def lacks_snapshot_memory(seen: GroupObservation) -> bool:
    reasons = (
        reason
        for agent in seen.agents
        if agent.status
        for _, reason, text in agent.status.notes
        if COPIES_BLOCK not in text
    )
    return EventReason.SNAPSHOTS_DEGRADED in reasons


def is_at_rung(group: Group) -> bool:
    """Return whether the ranks have reached the step at which their sweep compares them."""
    stop_at = group.spec.stop_at
    if stop_at is None:
        return False
    return max((rank.step or 0 for rank in group.ranks), default=0) >= stop_at


def refuse_early(group: Group, seen: GroupObservation, now: float) -> Group:
    """Refuse before the ranks are disturbed, if saving would probably fail."""
    if group.membership.vacate is not None and group.membership.vacate.urgent:
        return group
    if group.checkpointing.failures or seen.storage_hangs:
        return _refuse(group, now, "its last checkpoint could not be written")
    if group.checkpointing.restores is False:
        return _refuse(group, now, "its last checkpoint failed the restore test")
    if lacks_snapshot_memory(seen):
        return _refuse(group, now, "its snapshots lack memory")
    return group


def _refuse(group: Group, now: float, why: str) -> Group:
    assert group.membership.vacate is not None
    text = (
        f"{group.membership.vacate.why}, but the job cannot save its state, so it keeps running: "
        f"{why}"
    )
    return group.with_membership(refusal=why).with_event(now, EventReason.NODES_CHANGING, text)


def save_and_vacate(group: Group, seen: GroupObservation, now: float) -> Transition:
    """End the group once its newest state is in storage.

    Otherwise, or if the request was withdrawn, train on.
    """
    saving = save_final_checkpoint(group, seen, now) if group.may_hold_state else None
    if isinstance(saving, tuple):
        return GroupDecision(group, saving, "WritingFinalCheckpoint", now + REPEAT_S)
    problem = saving
    checkpoints = group.stored.checkpoints
    if problem is None and checkpoints and checkpoints[-1].url in group.stored.damaged:
        problem = "its checkpoint was damaged when it was read back"
    if is_at_rung(group):  # also without a checkpoint, because it would pause again after each step
        unsaved = f"its newest state could not be saved: {problem}" if problem else ""
        return close_group(group, now, Outcome.STOPPED, Reason.AT_RUNG, unsaved)
    if group.membership.vacate is not None and group.membership.should_vacate:
        if problem is None:
            return close_group(
                group, now, Outcome.STOPPED, Reason.PREEMPTED, group.membership.vacate.why
            )
        group = _refuse(group, now, problem)
    return replace(
        group.go(CoordinatorState.STOPPING, now),
        checkpointing=group.checkpointing.without_last_tries(),
    )


def has_started_small(group: Group) -> bool:
    """Return whether the attempt lacks nodes, and the script has not shown that it allows that."""
    return group.first and len(group.spec.nodes) < group.spec.resources.nodes


def end_undersized_group(group: Group, now: float, why: str) -> GroupDecision:
    """End without saving, because the full job could not restore this state."""
    text = (
        f"the job started on {len(group.spec.nodes)} of {group.spec.resources.nodes} nodes, "
        f"but {why}"
    )
    return close_group(group, now, Outcome.STOPPED, Reason.TOO_FEW_NODES, text)
