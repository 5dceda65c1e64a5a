"""PURE: follows a generation whose ranks have started, but wait for their state.

    LaunchGeneration -> FetchState
        -> every node has verified the step -> AllowRestore
        -> a node cannot complete it -> StopRanks, and the next best state

Older steps and leaving nodes stay until every node has the step. A step that fails is not a failure
of the job: it costs no restart budget and blames no node. It cannot repeat, because the step is not
chosen again.

``group.restore`` is ``pending`` until every node has the step. An agent's status has a ``fetch``
for as long as its ranks wait.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.report import Source
from keepstep.reasons import EventReason
from workers.contract.agent_messages import RestoreOrder
from workers.policy.diagnosis.incidents import amend_incident
from workers.policy.model.actions import AllowRestore, FetchState, StopRanks
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision, Transition
from workers.policy.model.observation import GroupObservation
from workers.policy.recovery.on_failure import (
    LAUNCH_S,
    handle_failure,
    launch_timeout_verdict,
)


def await_state(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Let the nodes fetch the state for which their ranks wait, then let the ranks restore it.

    Returns None if no rank waits.
    """
    fetch_by_node = {
        agent.index: agent.status.fetch
        for agent in observation.agents
        if agent.status and agent.status.fetch
    }
    restore = group.restore
    # All nodes have the state. Release the ranks that still wait.
    if restore is None or not restore.pending:
        return _allow_restore(group, now) if fetch_by_node else None
    for index, fetch in fetch_by_node.items():
        if fetch.problem:
            problem = f"node {group.place(index).label}: {fetch.problem}"
            return _handle_failed_fetch(group, restore, problem, now)
    # Every agent has answered, and no fetch is still running.
    if all(agent.status for agent in observation.agents) and all(
        fetch.done for fetch in fetch_by_node.values()
    ):
        from_peers = any(fetch.from_peers for fetch in fetch_by_node.values())
        return mark_state_ready(_report_source(group, restore, from_peers, now))
    # Otherwise repeat the order to fetch, until the time limit.
    if now - group.stage_since <= group.spec.timeouts.start_s:
        return GroupDecision(
            group, (FetchState(group.generation.number),), "FetchingState", now + REPEAT_S
        )
    problem = f"not done within timeouts.start_s = {group.spec.timeouts.start_s:.0f} s"
    return _handle_failed_fetch(group, restore, problem, now)


def _handle_failed_fetch(
    group: Group, restore: RestoreOrder, problem: str, now: float
) -> Transition:
    """Give up on a step that the nodes cannot complete from memory, and try the next best way."""
    text = (
        f"step {restore.step} cannot be restored from the nodes' memory, "
        f"so the ranks restart from the next best state: {problem}"
    )
    # Stop the ranks. ``unfetchable_steps`` keeps the next generation from choosing this step again.
    group = replace(
        group.with_event(now, EventReason.STATE_UNUSABLE, text).enter_stage(
            CoordinatorState.STOPPING, now
        ),
        unfetchable_steps=(*group.unfetchable_steps, restore.step),
    )
    return GroupDecision(
        group, (StopRanks(group.generation.number),), "StateUnusable", now + REPEAT_S
    )


def is_awaiting_state(group: Group, observation: GroupObservation) -> bool:
    """Return whether some ranks may not read their state yet.

    They would not follow SIGTERM either.
    """
    if group.is_fetching:
        return True
    is_training = group.stage is CoordinatorState.TRAINING
    return is_training and any(agent.status and agent.status.fetch for agent in observation.agents)


def _allow_restore(group: Group, now: float) -> GroupDecision:
    """Order the nodes to let their waiting ranks restore, until a time limit."""
    # Hang detection ignores waiting ranks, so this wait needs its own limit.
    if now - group.stage_since > group.spec.timeouts.start_s + LAUNCH_S:
        return handle_failure(group, now, launch_timeout_verdict(now))
    return GroupDecision(
        group, (AllowRestore(group.generation.number),), "AllowingRestore", now + REPEAT_S
    )


def mark_state_ready(group: Group) -> Group:
    """Note that every node has the state of ``group.restore``, and let leaving nodes go.

    Those nodes stayed only to offer their snapshots. As ``retired``, they get removed. The job now
    trains on, so also forget the steps that could not be fetched.
    """
    group = group.with_membership(
        leaving=(), retired=(*group.membership.retired, *group.membership.leaving)
    )
    restore = replace(group.restore, pending=False) if group.restore else None
    return replace(group, restore=restore, unfetchable_steps=())


def _report_source(group: Group, restore: RestoreOrder, from_peers: bool, now: float) -> Group:
    """Add an event if parts of the state came from other nodes, and correct its recorded source.

    ``from_peers``: some node has fetched parts from another. Unless ``restore.source`` is PEER, the
    plan was to use each node's own memory, so that node must have found its snapshot damaged.
    """
    if restore.source is Source.PEER:  # the fetch from other nodes was planned
        return group.with_event(
            now,
            EventReason.RESTORING,
            f"restored missing parts of step {restore.step} from other nodes' memory",
        )
    if not from_peers:
        return group
    if group.recovery is not None and group.recovery.incident.restored_from is Source.MEMORY:
        group = amend_incident(group, restored_from=Source.PEER)
    text = f"replaced damaged parts of step {restore.step} from other nodes' memory"
    group = replace(group, restore=replace(restore, source=Source.PEER))
    return group.with_event(now, EventReason.RESTORING, text)
