"""PURE: starts the ranks of a generation, and completes the state for which they wait.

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

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from workers.contract.agent_messages import RestoreOrder
from workers.policy.diagnosis.incidents import amend_incident
from workers.policy.model.actions import AllowRestore, FetchState, LaunchGeneration
from workers.policy.model.group import Group, GroupDecision, Stop, Transition, wait
from workers.policy.model.observation import (
    GroupObservation,
    find_storage_problem,
    is_awaiting_launch,
    is_copying_files,
    measure_idle_s,
)
from workers.policy.recovery.on_failure import (
    LAUNCH_S,
    handle_failure,
    judge_start_problem,
    launch_timeout_verdict,
)


def await_ranks(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Repeat the launch order until all nodes have started their ranks. Then return None."""
    assert group.restore is not None
    generation = group.generation.number
    if all(agent.status and agent.status.generation == generation for agent in observation.agents):
        return None
    if find_storage_problem(group, observation, needs_writes=False) is not None:
        return Stop(group)  # the next start waits for the storage
    verdict = judge_start_problem(group, observation, now)
    if verdict is not None:
        return handle_failure(group, now, verdict)
    # Nodes that copy the script's files get more time, and keep it until they have launched.
    needs_time = is_copying_files(observation) or is_awaiting_launch(observation)
    copying_s = group.spec.timeouts.prepare_s if needs_time else 0.0
    if now - group.state.since > LAUNCH_S + copying_s:
        return handle_failure(group, now, launch_timeout_verdict(now))
    first_new_step = max(group.progress.best_step or 0, group.restore.step) + 1
    return wait(
        group, now, "Launching", LaunchGeneration(generation, group.restore, first_new_step)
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
        return _allow_restore(group, observation, now) if fetch_by_node else None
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
    # Otherwise repeat the order to fetch, until the fetch stalls.
    if _measure_wait_s(group, observation, now) <= group.spec.timeouts.start_s:
        return wait(group, now, "FetchingState", FetchState(group.generation.number))
    problem = f"no data arrived for timeouts.start_s = {group.spec.timeouts.start_s:.0f} s"
    return _handle_failed_fetch(group, restore, problem, now)


def _measure_wait_s(group: Group, observation: GroupObservation, now: float) -> float:
    """Return the seconds since the last rank started, or the fetch last made progress."""
    started_at = max([group.state.since, *(rank.started_at or 0.0 for rank in group.ranks)])
    return measure_idle_s(observation, now, started_at)


def _handle_failed_fetch(group: Group, restore: RestoreOrder, problem: str, now: float) -> Stop:
    """Give up on a step that the nodes cannot complete from memory, and try the next best way."""
    text = (
        f"step {restore.step} cannot be restored from the nodes' memory, "
        f"so the ranks restart from the next best state: {problem}"
    )
    group = replace(group, unfetchable_steps=(*group.unfetchable_steps, restore.step))
    return Stop(group.with_event(now, EventReason.STATE_UNUSABLE, text))


def _allow_restore(group: Group, observation: GroupObservation, now: float) -> GroupDecision | Stop:
    """Order the nodes to let their waiting ranks restore, until a time limit."""
    # Hang detection ignores waiting ranks, so this wait needs its own limit.
    if _measure_wait_s(group, observation, now) > group.spec.timeouts.start_s + LAUNCH_S:
        return handle_failure(group, now, launch_timeout_verdict(now))
    return wait(group, now, "AllowingRestore", AllowRestore(group.generation.number))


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
    """Add an event if a node had to replace a damaged snapshot, and correct the recorded source.

    ``from_peers``: some node has fetched parts from another. Unless ``restore.source`` is PEER, the
    plan was to use each node's own memory, so that node must have found its snapshot damaged.
    """
    if restore.source is Source.PEER or not from_peers:
        return group
    if group.recovery is not None and group.recovery.incident.restored_from is Source.MEMORY:
        group = amend_incident(group, restored_from=Source.PEER)
    text = f"replaced damaged parts of step {restore.step} from other nodes' memory"
    group = replace(group, restore=replace(restore, source=Source.PEER))
    return group.with_event(now, EventReason.STATE_UNUSABLE, text)
