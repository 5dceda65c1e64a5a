"""PURE: keeps track of the copy holder of a job that trains on one node.

    granted by the server -> holder
        |-> its copy is needed: leaving -> retired -> released
        `-> withdrawn or failed, and the training node has answered since: retired

No restart waits for a holder or counts on its copy, unless it is leaving. A holder with discarded
steps is retired with them. A silent one leaves only if the job would otherwise go back to storage.
The server writes the events about holders that come and go.

A holder is not a neighbor for link probes, or a node without ranks could restart the job.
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
_ENDS = (CoordinatorState.CLOSING, CoordinatorState.ENDED)
_SAVES = (CoordinatorState.SAVING, CoordinatorState.FINISHING)
_CHOOSES_STATE = (
    CoordinatorState.STOPPING,
    CoordinatorState.WARMING,
    CoordinatorState.LOCATING,
    *_SAVES,
)


def update_copy_holder(group: Group, seen: GroupObservation, now: float) -> Group:
    """Follow the grant and the holder's health, and call for its copy when the job needs it."""
    group = _follow_grant(group, seen, now)
    holder = group.membership.copy.holder
    if holder is None:
        return _appoint(_measure(group, seen, now))
    if holder in group.membership.retired:
        return _forget(group, now)
    agent = _find_agent(holder, seen)
    group = _judge_holder(group, seen, holder, agent, now)
    if group.membership.needs_copy:
        return group
    if _is_needed(group, seen, agent, now):
        group = group.with_membership(leaving=(*group.membership.leaving, holder))
        return replace(group, unfetched=()).with_copy(is_usable=False)
    is_dismissed = group.membership.copy.must_go and _has_stopped_sending(seen)
    if is_dismissed or group.membership.lost or group.membership.is_untried:
        return _retire(group, now)
    return _measure(group, seen, now)


def direct_copies(
    group: Group, seen: GroupObservation, now: float
) -> tuple[Group, tuple[SendCopies, ...]]:
    """After a decision, tell the training node where to send its copies.

    Retire a holder whose copy must never be used.
    """
    holder = group.membership.copy.holder
    target = None
    if holder in group.membership.retired:
        group = _forget(group, now)
    elif holder is not None and not group.membership.needs_copy:
        agent = _find_agent(holder, seen)
        if group.stage in _ENDS or _is_discarded(group, _copy_of(agent).step):
            group = _retire(group, now)
        elif agent.status and not group.membership.copy.must_go:
            target = agent.status.inbox
    is_wrong = any(_responds(agent) and _copy_of(agent).to != target for agent in seen.agents[:1])
    if is_wrong and group.stage not in _ENDS:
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


def _find_agent(holder: NodePlace, seen: GroupObservation) -> AgentObservation:
    for agent in seen.others:
        if agent.index == holder.index:
            return agent
    return AgentObservation(holder.index, status=None)


def _copy_of(agent: AgentObservation) -> CopyStatus:
    return agent.status.copy if agent.status else CopyStatus()


def _responds(agent: AgentObservation) -> bool:
    return (
        agent.status is not None
        and agent.missing_since is None
        and not (agent.died or agent.node_lost)
    )


def _has_stopped_sending(seen: GroupObservation) -> bool:
    """Return whether the training node has answered that it sends no more copies.

    Then it has outlived the dismissal, so the copy is not the last good state.
    """
    return all(_responds(agent) and _copy_of(agent).to is None for agent in seen.agents)


def _follow_grant(group: Group, seen: GroupObservation, now: float) -> Group:
    copy = group.membership.copy
    granted = seen.grant.copy_holder if seen.grant else copy.granted
    if granted is not None and granted.index >= group.membership.next_index:
        group = group.with_membership(next_index=granted.index + 1)
    return group.with_copy(
        granted=granted, failed={node: until for node, until in copy.failed.items() if until > now}
    )


def _measure(group: Group, seen: GroupObservation, now: float) -> Group:
    """Note how much memory a holder needs.

    It never shrinks, so that a restart does not end the copy.
    """
    is_young = group.started_at is None or now - group.started_at < TRAINED_S
    is_changing = bool(group.membership.lost) or group.membership.is_untried or group.stage in _ENDS
    if len(group.spec.nodes) > 1 or group.spec.trial or is_young or is_changing:
        return group.with_copy(bytes=0)
    if _is_barred(group, group.progress.best_step or 0):
        return group.with_copy(bytes=0)
    size = max((_copy_of(agent).bytes for agent in seen.agents), default=0)
    needed = math.ceil(2 * size / MIB) * MIB
    return group.with_copy(bytes=max(group.membership.copy.bytes, needed))


def _appoint(group: Group) -> Group:
    copy = group.membership.copy
    if copy.granted is None or copy.granted.index <= copy.last_index or not copy.bytes:
        return group
    unreleased = copy.indexes & {place.index for place in group.membership.retired}
    return group.with_copy(holder=copy.granted, indexes=unreleased | {copy.granted.index})


def _judge_holder(
    group: Group, seen: GroupObservation, holder: NodePlace, agent: AgentObservation, now: float
) -> Group:
    copy = group.membership.copy
    status = agent.status
    is_urgent = _copy_of(agent).problem is not None or holder.node_id in seen.shutdowns
    is_silent = now - (agent.missing_since or now) > (SILENT_S if status else START_S)
    problem = _find_problem(seen, agent)
    has_failed = is_urgent or is_silent or agent.node_lost or problem is not None
    if has_failed and not copy.must_go:
        failures = copy.failures if now - copy.failed_at < CALM_S else 0
        until = now + min(LONGEST_SHUN_S, SHUN_S * 2 ** min(failures, 10))
        group = group.with_copy(
            failed=copy.failed | {holder.node_id: until}, failures=failures + 1, failed_at=now
        )
        if problem is not None:
            group = group.with_event(
                now,
                EventReason.NODES_CHANGING,
                f"node {holder.label} cannot keep a copy of the job's state: {problem}",
            )
    must_go = copy.must_go or has_failed or copy.granted != holder
    has_step = _copy_of(agent).step > 0 if status else copy.has_step
    is_usable = has_step and _responds(agent) and not (must_go or group.membership.needs_copy)
    return group.with_copy(
        must_go=must_go, is_urgent=is_urgent, has_step=has_step, is_usable=is_usable
    )


def _find_problem(seen: GroupObservation, holder: AgentObservation) -> str | None:
    """Return why the holder may not run the job, or why the training node has given up on it."""
    if holder.status is None:
        return None
    if holder.status.problem:
        return holder.status.problem
    for sender in map(_copy_of, seen.agents):
        if sender.to == holder.status.inbox:
            return sender.problem
    return None


def _is_needed(group: Group, seen: GroupObservation, agent: AgentObservation, now: float) -> bool:
    """Return whether the copy may be newer than all that the active nodes and storage can offer."""
    if agent.node_lost or not group.membership.copy.has_step or group.stage in _ENDS:
        return False
    if group.membership.lost:
        return True
    if group.stage not in _CHOOSES_STATE:
        return False
    stored = group.checkpoint_step or 0
    if not _responds(agent):
        return (
            are_all_ranks_stopped(seen)
            and stored < (group.progress.best_step or 0)
            and _find_own_step(group, seen) < max(stored, 1)
        )
    if list_lost_agents(seen, now):
        return group.stage in _SAVES or group.membership.is_untried
    if group.membership.is_untried:
        return True
    if not are_all_ranks_stopped(seen):
        return False
    return _copy_of(agent).step > max(_find_own_step(group, seen), stored)


def _find_own_step(group: Group, seen: GroupObservation) -> int:
    """Return the newest step in the memory of the job's own nodes; 0 if there is none."""
    newest = find_state_in_memory(group, seen)
    return newest.step if newest else 0


def _is_barred(group: Group, step: int) -> bool:
    return group.is_rolling_back or group.replicas.bars(step)


def _is_discarded(group: Group, step: int) -> bool:
    goes_back = (
        group.stage is CoordinatorState.LAUNCHING
        and group.restore is not None
        and group.restore.reached_step < step
    )
    return goes_back or _is_barred(group, step or group.progress.best_step or 0)


def _retire(group: Group, now: float) -> Group:
    assert group.membership.copy.holder is not None
    retired = (*group.membership.retired, group.membership.copy.holder)
    return _forget(group.with_membership(retired=retired), now)


def _forget(group: Group, now: float) -> Group:
    """Drop a retired holder. Say so if the job has lost its last good state with it."""
    copy = group.membership.copy
    assert copy.holder is not None
    membership = group.membership
    is_choosing = membership.is_untried and group.stage in _CHOOSES_STATE
    is_unrestored = bool(membership.lost) or (is_choosing and not membership.leaving)
    if copy.has_step and is_unrestored and group.may_hold_state and group.stage not in _ENDS:
        stored = group.checkpoint_step or group.spec.committed_step
        if stored:
            instead = f"the checkpoint of step {stored}"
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
