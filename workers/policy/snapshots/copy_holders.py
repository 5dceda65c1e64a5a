"""PURE: keeps track of the copy holder of a job that trains on one node.

A copy holder is another machine that keeps the job's newest snapshots in its memory.

    granted by the server -> holder
        |-> its copy is needed: leaving -> retired -> released
        `-> withdrawn or failed, and the training node has answered since: retired

No restart waits for a holder or counts on its copy, unless it is leaving. A holder with discarded
steps is retired with them. A silent one leaves only if the job would otherwise go back to storage.
The server writes the events about holders that come and go.

A holder is not a neighbor for link probes, or a node without ranks could restart the job.

A leaving holder hands its copy to the job (``needs_copy``), and a retired one is being removed.
``membership.lost`` means here that the training node is lost, and ``has_just_changed`` that its
replacement has not trained yet.
"""

from __future__ import annotations

import math
from dataclasses import replace

from keepstep.reasons import EventReason
from workers.contract.agent_messages import CopyStatus
from workers.contract.messages import NodePlace, RankReport
from workers.policy.model.actions import SendCopies
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.model.observation import (
    AgentObservation,
    GroupObservation,
    are_all_ranks_stopped,
    list_lost_agents,
)
from workers.policy.snapshots.restore_plan import find_state_in_memory

TRAINED_S = 20.0  # shorter jobs need no copy
SILENT_S = 10.0  # without an answer, before a holder has failed
START_S = 60.0  # the same for its first answer
# Before a node that has failed holds the copy again; it doubles.
SHUN_S = 30.0
LONGEST_SHUN_S = 3600.0
CALM_S = 2 * LONGEST_SHUN_S  # without a failure, before the doubling starts over
MIB = 1 << 20
_ENDING_STAGES = (CoordinatorState.CLOSING, CoordinatorState.ENDED)
_SAVING_STAGES = (CoordinatorState.SAVING, CoordinatorState.FINISHING)
_CHOOSES_STATE = (
    CoordinatorState.STOPPING,
    CoordinatorState.WARMING,
    CoordinatorState.LOCATING,
    *_SAVING_STAGES,
)


def update_copy_holder(group: Group, observation: GroupObservation, now: float) -> Group:
    """Follow the grant and the holder's health, and call for its copy when the job needs it."""
    group = _follow_grant(group, observation, now)
    holder = group.membership.copy.holder
    if holder is None:
        return _appoint_granted_holder(_update_needed_bytes(group, observation, now))
    if holder in group.membership.retired:
        return _forget_holder(group, now)
    agent = _find_agent(holder, observation)
    group = _judge_holder(group, observation, holder, agent, now)
    if group.membership.needs_copy:  # it is handing over its copy already
        return group
    if _is_copy_needed(group, observation, agent, now):
        group = group.with_membership(leaving=(*group.membership.leaving, holder))
        # Steps that could not be fetched get another chance, now that there is a new source.
        return replace(group, unfetchable_steps=()).with_copy(is_usable=False)
    # A holder that has failed or lost its grant (``must_go``) stays until the training node reports
    # that it has stopped sending. That answer proves that the node is alive, so the holder's copy
    # is not the job's only state.
    is_dismissed = group.membership.copy.must_go and _has_stopped_sending(observation)
    # If the training node is lost or new, and the copy is not needed, the holder is of no more use.
    if is_dismissed or group.membership.lost or group.membership.has_just_changed:
        return _retire_holder(group, now)
    return _update_needed_bytes(group, observation, now)


def direct_copies(
    group: Group, observation: GroupObservation, now: float
) -> tuple[Group, tuple[SendCopies, ...]]:
    """After a decision, tell the training node where to send its copies, or to stop sending.

    It also retires a holder whose copy must never be used.
    """
    holder = group.membership.copy.holder
    # None makes the training node stop sending.
    target = None
    if holder in group.membership.retired:
        group = _forget_holder(group, now)
    elif holder is not None and not group.membership.needs_copy:
        agent = _find_agent(holder, observation)
        if group.stage in _ENDING_STAGES or _is_copy_discarded(group, _get_copy_status(agent).step):
            group = _retire_holder(group, now)
        elif agent.status and not group.membership.copy.must_go:
            target = agent.status.peer_address
    senders = observation.agents[:1]  # only a job on one node has a holder
    has_wrong_target = any(
        _is_responding(sender) and _get_copy_status(sender).to != target for sender in senders
    )
    if has_wrong_target and group.stage not in _ENDING_STAGES:
        return group, (SendCopies(target),)
    return group, ()


def correct_safe_steps(group: Group, ranks: tuple[RankReport, ...]) -> tuple[RankReport, ...]:
    """Report no step as safe on peers while the copy is unusable.

    The training node knows what its holder has confirmed, but not whether it is still there.
    """
    if len(group.spec.nodes) > 1 or group.membership.copy.is_usable:
        return ranks
    return tuple(
        replace(rank, safe=replace(rank.safe, on_peers=0)) if rank.safe else rank for rank in ranks
    )


def _find_agent(holder: NodePlace, observation: GroupObservation) -> AgentObservation:
    for agent in observation.inactive_agents:
        if agent.index == holder.index:
            return agent
    return AgentObservation(holder.index, status=None)


def _get_copy_status(agent: AgentObservation) -> CopyStatus:
    return agent.status.copy if agent.status else CopyStatus()


def _is_responding(agent: AgentObservation) -> bool:
    return (
        agent.status is not None
        and agent.missing_since is None
        and not (agent.died or agent.node_lost)
    )


def _has_stopped_sending(observation: GroupObservation) -> bool:
    """Return whether the training node has answered that it sends no more copies.

    Then it has outlived the dismissal, so the copy is not the last good state.
    """
    return all(
        _is_responding(agent) and _get_copy_status(agent).to is None for agent in observation.agents
    )


def _follow_grant(group: Group, observation: GroupObservation, now: float) -> Group:
    """Note which holder the server grants now, and forget failed holders whose time is over."""
    copy = group.membership.copy
    granted = observation.grant.copy_holder if observation.grant else copy.granted
    # Holders take their indexes from the same counter as the other nodes.
    if granted is not None and granted.index >= group.membership.next_index:
        group = group.with_membership(next_index=granted.index + 1)
    return group.with_copy(
        granted=granted, failed={node: until for node, until in copy.failed.items() if until > now}
    )


def _update_needed_bytes(group: Group, observation: GroupObservation, now: float) -> Group:
    """Note how much memory a holder needs for two steps, or 0 if the job wants no holder now.

    The job wants none if it has several nodes, is a trial of a study, has only just begun, is
    changing nodes or ending, or must not use its snapshots.

    While it wants one, the amount never shrinks, so that a restart does not end the copy.
    """
    is_young = group.started_at is None or now - group.started_at < TRAINED_S
    is_changing = (
        bool(group.membership.lost)
        or group.membership.has_just_changed
        or group.stage in _ENDING_STAGES
    )
    if len(group.spec.nodes) > 1 or group.spec.trial or is_young or is_changing:
        return group.with_copy(bytes=0)
    if _is_barred(group, group.progress.best_step or 0):
        return group.with_copy(bytes=0)
    step_bytes = max((_get_copy_status(agent).bytes for agent in observation.agents), default=0)
    needed_bytes = math.ceil(2 * step_bytes / MIB) * MIB
    return group.with_copy(bytes=max(group.membership.copy.bytes, needed_bytes))


def _appoint_granted_holder(group: Group) -> Group:
    """Make the granted node the holder, if the grant is a new one and the job wants a copy."""
    copy = group.membership.copy
    # Each appointment has a new index, so a grant with an old index is a repeated one.
    if copy.granted is None or copy.granted.index <= copy.last_index or not copy.bytes:
        return group
    # ``indexes`` also keeps the earlier holders whose agents are still being removed.
    unreleased = copy.indexes & {place.index for place in group.membership.retired}
    return group.with_copy(holder=copy.granted, indexes=unreleased | {copy.granted.index})


def _judge_holder(
    group: Group,
    observation: GroupObservation,
    holder: NodePlace,
    agent: AgentObservation,
    now: float,
) -> Group:
    """Update whether the holder must go, and whether the job can count on its copy.

    The node of a holder that has failed is avoided for a while, longer after each failure.
    """
    copy = group.membership.copy
    status = agent.status
    # Its node is short of memory, or shuts down.
    is_urgent = (
        _get_copy_status(agent).problem is not None or holder.node_id in observation.shutdowns
    )
    # Without a status, the holder has never answered, and may still be starting.
    max_silence_s = SILENT_S if status else START_S
    is_silent = now - (agent.missing_since or now) > max_silence_s
    problem = _find_problem(observation, agent)
    has_failed = is_urgent or is_silent or agent.node_lost or problem is not None
    if has_failed and not copy.must_go:  # count each holder's failure only once
        failure_count = copy.failures if now - copy.failed_at < CALM_S else 0
        avoided_until = now + min(LONGEST_SHUN_S, SHUN_S * 2 ** min(failure_count, 10))
        group = group.with_copy(
            failed=copy.failed | {holder.node_id: avoided_until},
            failures=failure_count + 1,
            failed_at=now,
        )
        if problem is not None:
            group = group.with_event(
                now,
                EventReason.NODES_CHANGING,
                f"node {holder.label} cannot keep a copy of the job's state: {problem}",
            )
    # It must also go if the server no longer grants it.
    must_go = copy.must_go or has_failed or copy.granted != holder
    has_step = _get_copy_status(agent).step > 0 if status else copy.has_step
    is_usable = has_step and _is_responding(agent) and not (must_go or group.membership.needs_copy)
    return group.with_copy(
        must_go=must_go, is_urgent=is_urgent, has_step=has_step, is_usable=is_usable
    )


def _find_problem(observation: GroupObservation, holder: AgentObservation) -> str | None:
    """Return why the holder may not run the job, or why the training node has given up on it."""
    if holder.status is None:
        return None
    if holder.status.problem:
        return holder.status.problem
    for sender_status in map(_get_copy_status, observation.agents):
        if sender_status.to == holder.status.peer_address:
            return sender_status.problem
    return None


def _is_copy_needed(
    group: Group, observation: GroupObservation, agent: AgentObservation, now: float
) -> bool:
    """Return whether the copy may be newer than all that the active nodes and storage can offer.

    ``agent`` is that of the holder.
    """
    if agent.node_lost or not group.membership.copy.has_step or group.stage in _ENDING_STAGES:
        return False
    if group.membership.lost:  # the training node is gone
        return True
    if group.stage not in _CHOOSES_STATE:  # no state is being chosen for a restart or a save
        return False
    stored_step = group.checkpoint_step or 0
    if not _is_responding(agent):
        # Wait for a silent holder only if the job would otherwise lose steps by going back to
        # storage or to its start.
        return (
            are_all_ranks_stopped(observation)
            and stored_step < (group.progress.best_step or 0)
            and _find_own_step(group, observation) < max(stored_step, 1)
        )
    if group.membership.has_just_changed:  # the training node is new, and lacks the state
        return True
    # The training node has lost its agent. A restart waits for the next agent, and so needs no
    # copy. A job that is saving a checkpoint may not be able to wait.
    if list_lost_agents(observation, now):
        return group.stage in _SAVING_STAGES
    if not are_all_ranks_stopped(observation):
        return False
    # The training node is intact and has listed its snapshots, so compare the steps.
    return _get_copy_status(agent).step > max(_find_own_step(group, observation), stored_step)


def _find_own_step(group: Group, observation: GroupObservation) -> int:
    """Return the newest step in the memory of the job's own nodes; 0 if there is none."""
    newest = find_state_in_memory(group, observation)
    return newest.step if newest else 0


def _is_barred(group: Group, step: int) -> bool:
    """Return whether snapshots of ``step`` must not be used: a rollback, or differing replicas."""
    return group.is_rolling_back or group.replicas.forbids_step(step)


def _is_copy_discarded(group: Group, step: int) -> bool:
    """Return whether the holder's copy of ``step`` no longer belongs to the job's history.

    That is so if the ranks restart from an older step, or if the step is barred by a rollback or
    by differing replicas. ``step`` is 0 if the holder has none yet. Then the job's best step is
    checked in its place.
    """
    goes_back = (
        group.stage is CoordinatorState.LAUNCHING
        and group.restore is not None
        and group.restore.reached_step < step
    )
    return goes_back or _is_barred(group, step or group.progress.best_step or 0)


def _retire_holder(group: Group, now: float) -> Group:
    assert group.membership.copy.holder is not None
    retired = (*group.membership.retired, group.membership.copy.holder)
    return _forget_holder(group.with_membership(retired=retired), now)


def _forget_holder(group: Group, now: float) -> Group:
    """Drop a retired holder. Add an event if the job has lost its last good state with it."""
    copy = group.membership.copy
    assert copy.holder is not None
    membership = group.membership
    # The state is nowhere else if the training node is lost. The same holds if a replacement is
    # about to choose its state, and no leaving node has it.
    is_choosing = membership.has_just_changed and group.stage in _CHOOSES_STATE
    lacks_other_source = bool(membership.lost) or (is_choosing and not membership.leaving)
    # Report a loss only if the copy had a step that the job could still have used.
    if (
        copy.has_step
        and lacks_other_source
        and group.may_hold_state
        and group.stage not in _ENDING_STAGES
    ):
        stored_step = group.checkpoint_step or group.spec.committed_step
        if stored_step:
            instead = f"the checkpoint of step {stored_step}"
        else:
            instead = "its start, because it has no checkpoint yet"
        text = (
            "the job has lost both its node and the copy of its state on node "
            f"{copy.holder.label}, so it goes back to {instead}"
        )
        group = group.with_event(now, EventReason.STATE_UNUSABLE, text)
    return group.with_copy(
        holder=None, must_go=False, is_urgent=False, has_step=False, is_usable=False
    )
