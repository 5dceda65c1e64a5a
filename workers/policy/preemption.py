"""PURE: ends an attempt so that its job returns to the queue.

Its ranks pause inside ``run.step``, so the code after the script's loop never runs. If the save
then fails, they restart in place, so a preemption never costs a step.

To vacate is to give up nodes.
"""

from __future__ import annotations

from keepstep.protocol.reasons import COPIES_BLOCK, EventReason, Reason
from workers.contract.messages import Outcome
from workers.policy.model.group import Group, Stop
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Ending


def must_vacate(group: Group) -> bool:
    """Return whether the group should save and end now. New nodes must first get the state."""
    return group.membership.should_vacate and not group.membership.has_just_changed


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
        now, EventReason.NODES_CHANGED, text
    )


def settle_vacate(group: Group, problem: str | None, now: float) -> tuple[Group, Ending | None]:
    """Return the ending of a group that has saved to give up its nodes; None if it keeps them.

    ``problem``: why the save has failed.
    """
    vacate = group.membership.vacate
    if vacate is None or not group.membership.should_vacate:  # none was asked for, or no longer
        return group, None
    checkpoints = group.inventory.checkpoints
    if problem is None and checkpoints and checkpoints[-1].url in group.inventory.damaged_urls:
        problem = "its checkpoint was damaged when it was read back"
    if problem is not None:
        return _refuse(group, now, problem), None
    return group, Ending(Outcome.STOPPED, Reason.PREEMPTED, vacate.why, save=False)


def end_undersized_group(group: Group, why: str) -> Stop:
    """End an attempt that has started on too few nodes for its script.

    It saves nothing, because the job could not restore that state at its full size.
    """
    text = (
        f"the job started on {len(group.spec.nodes)} of {group.spec.resources.nodes} nodes, "
        f"but {why}"
    )
    return Stop(group, Ending(Outcome.STOPPED, Reason.WAITING_FOR_NODES, text, save=False))
