"""PURE: waits until no old rank can run, and until nodes and storage can take new ones.

Only the nodes' probes say that storage fails, never an error's text. A wait for it costs no budget
and blames no node. Ranks need only a readable folder to restart, unless they have failed while it
took no writes. ``checkpointing`` begins the wait for a final checkpoint.
"""

from dataclasses import replace

from keepstep.protocol.reasons import EventReason, Reason
from workers.contract.messages import FailureClass, Outcome
from workers.policy.diagnosis.incidents import amend_incident, new_incident, open_recovery
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.endings import lose_attempt
from workers.policy.final_checkpoint import (
    find_unsaved_step,
    list_nodes_without_storage,
)
from workers.policy.lost_nodes import find_lost_nodes, list_link_failures
from workers.policy.model.actions import StopRanks
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import REPEAT_S, Group, GroupDecision, Stop, Transition, wait
from workers.policy.model.observation import (
    AGENT_RETURN_S,
    AgentObservation,
    GroupObservation,
    find_storage_problem,
    is_copying_files,
    is_fenced,
    list_gone_agents,
    list_lost_agents,
)
from workers.policy.model.states import Ending, Gathering, Need
from workers.policy.recovery.on_failure import (
    format_node_names,
    handle_unready_nodes,
    judge_launcher_crash,
    judge_start_problem,
    list_unready_agents,
    start_timeout_verdict,
)
from workers.policy.recovery.planned_moves import would_strand_files

STOP_LIMIT_S = 120.0  # after this, removing the group must end the ranks
PLACING_S = 600.0  # for agents to start; generous, because Ray reports dead ones at once
PROBLEM_REPORTS_S = 60.0  # after one node reports a problem, wait this long for the others


def list_unfenced_agents(
    group: Group, observation: GroupObservation, now: float
) -> list[AgentObservation]:
    """Return the agents on whose nodes a rank may still run, or may still start.

    There are two proofs against that: the agent confirms it, or the time has passed after which a
    lost node ends its ranks by itself.
    """
    lost = find_lost_nodes(group, observation, now)
    return [
        agent
        for agent in observation.agents
        if not (lost[agent.index].ranks_ended if agent.index in lost else is_fenced(group, agent))
    ]


def have_reachable_nodes_stopped(group: Group, observation: GroupObservation, now: float) -> bool:
    """Return whether all agents that respond are fenced, or have had STOP_LIMIT_S for that."""
    silent = {agent.index for agent in list_lost_agents(observation, now)}
    reachable = (
        agent for agent in observation.agents if agent.status and agent.index not in silent
    )
    has_waited = group.ending is not None and group.ending.has_stuck_ranks
    is_late = has_waited or now - group.state.since > STOP_LIMIT_S
    return is_late or all(is_fenced(group, agent) for agent in reachable)


def give_up_stopping(group: Group, observation: GroupObservation, now: float) -> Stop | None:
    """End the attempt if an agent stays away, or a node takes over STOP_LIMIT_S to stop."""
    if now - group.state.since <= STOP_LIMIT_S:
        return _give_up_on_agent(group, observation, now)
    names = format_node_names(group, list_unfenced_agents(group, observation, now))
    text = f"these nodes did not stop their ranks within {STOP_LIMIT_S:.0f} s: {names}"
    lost = lose_attempt(group, Reason.NODE_LOST, text)
    return replace(lost, ending=Ending(Outcome.LOST, Reason.NODE_LOST, text, has_stuck_ranks=True))


def _give_up_on_agent(group: Group, observation: GroupObservation, now: float) -> Stop | None:
    for agent in list_gone_agents(group, observation, now):
        if agent.index not in group.membership.lost:  # a lost node is replaced instead
            text = (
                f"KeepStep's process on node {group.place(agent.index).label} ended, and did not "
                f"return within {AGENT_RETURN_S:.0f} s"
            )
            return lose_attempt(group, Reason.NODE_LOST, text)
    return None


def measure_wait_s(group: Group, need: Need, now: float) -> float:
    """Return for how many seconds the group has been waiting for ``need``."""
    state = group.state
    return now - state.since if isinstance(state, Gathering) and state.need is need else 0.0


def wait_for(group: Group, observation: GroupObservation, need: Need, now: float) -> GroupDecision:
    """Begin or continue a wait. Kill stuck processes again, which shows when they have ended."""
    if isinstance(group.state, Gathering) and group.state.need is not need:
        group = group.with_state(since=now, need=need)
    actions = (StopRanks(group.generation.number),) if _has_stuck_process(observation) else ()
    return GroupDecision(group, actions, f"WaitingFor{need.name.title()}", now + REPEAT_S)


def _has_stuck_process(observation: GroupObservation) -> bool:
    return any(agent.status and agent.status.stuck_pids for agent in observation.agents)


def await_agents(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Wait for the first answer of each agent. End the attempt if a lost one stays away."""
    silent = [agent for agent in observation.agents if agent.status is None]
    if not silent:
        return _give_up_on_agent(group, observation, now)
    if measure_wait_s(group, Need.AGENTS, now) <= PLACING_S:
        return wait_for(group, observation, Need.AGENTS, now)
    names = format_node_names(group, silent)
    text = f"these nodes did not respond within {PLACING_S:.0f} s: {names}"
    return lose_attempt(group, Reason.CANNOT_START, text)


def await_cleanup(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Wait for what the last ranks have left: stuck processes, and files on their way to storage.

    Neither needs a limit. A process that stays stuck breaks its node, agents give up if storage
    stalls, and a shutdown ends the group.
    """
    if _has_stuck_process(observation):
        return wait_for(group, observation, Need.PROCESSES, now)
    if is_copying_files(observation) or would_strand_files(group, observation):
        return wait_for(group, observation, Need.FILES, now)
    if group.recovery is not None and group.recovery.stopped_at is None:
        return replace(group, recovery=replace(group.recovery, stopped_at=now))
    return None


def await_backoff(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Delay the start after an error of the script, or after repeated failures."""
    not_before = group.history.not_before
    if not_before is None or now >= not_before:
        return None
    return replace(wait_for(group, observation, Need.BACKOFF, now), look_again_at=not_before)


def await_launchers(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Wait until all nodes can fork ranks. End the attempt if one cannot, or takes too long."""
    waited_s = measure_wait_s(group, Need.LAUNCHERS, now)
    statuses = observation.statuses
    verdict = judge_launcher_crash(group, observation, now) or judge_start_problem(
        group, observation, now
    )
    if verdict is not None:
        # Unless the code is to blame, that depends on whether the other nodes fail too.
        is_certain = verdict.kind in (FailureClass.USER, FailureClass.INTERNAL)
        all_reported = all(status.ready or status.problem for status in statuses)
        if is_certain or all_reported or waited_s > PROBLEM_REPORTS_S:
            return handle_unready_nodes(group, observation, now, verdict)
    if all(status.ready for status in statuses) and not list_lost_agents(observation, now):
        return None
    if waited_s > group.spec.ready_s:
        return handle_unready_nodes(group, observation, now, start_timeout_verdict(group, now))
    return wait_for(group, observation, Need.LAUNCHERS, now)


def await_network(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Don't restart over a broken link. It heals, or one of its nodes soon counts as lost."""
    is_late = measure_wait_s(group, Need.NETWORK, now) >= AGENT_RETURN_S
    if is_late or not list_link_failures(observation, now):
        return None
    return wait_for(group, observation, Need.NETWORK, now)


FREE_NODES_S = 300.0  # then a group whose state is safe ends its attempt
_NEVER_STORAGE = (FailureCause.HARDWARE, FailureCause.OOM_KILLED)


def blame_storage(
    group: Group, observation: GroupObservation, now: float, verdict: FailureVerdict
) -> GroupDecision | Stop | None:
    """Stop the ranks and wait for storage if they have failed or hung while their storage fails.

    That failure costs no restart budget. While a node's probe of the storage is still running, the
    decision is put off. Returns None if storage is not to blame.
    """
    has_exited = bool(verdict.exit_code)
    has_hung = verdict.cause == FailureCause.HANG
    # Storage can cause an error exit or a hang, but not a kill, a GPU fault or a lack of memory.
    if verdict.from_outside or verdict.cause in _NEVER_STORAGE or not (has_exited or has_hung):
        return None
    # Storage that only refuses writes can explain an error, but not a hang.
    problem = find_storage_problem(group, observation, needs_writes=has_exited)
    if problem is None:
        is_probing = any(
            agent.status and agent.status.storage.is_probing and agent.missing_since is None
            for agent in observation.agents
        )
        return wait(group, now, "ProbingStorage") if is_probing else None
    # Open an incident that blames the storage, unless one is open.
    if group.recovery is None:
        evidence = f"{verdict.evidence}, while {problem}"
        storage_verdict = FailureVerdict(
            FailureClass.INFRASTRUCTURE,
            FailureCause.STORAGE_UNAVAILABLE,
            rank=None,
            evidence=evidence,
            signature="storage",
            at=verdict.at,
            excerpt=verdict.excerpt,
        )
        incident = new_incident(group, storage_verdict, node=None, now=now)
        group = open_recovery(group, incident, now)
        group = group.with_event(now, EventReason.FAILURE, incident.message, verdict.rank)
    return Stop(group.with_storage_wait(now, problem, needs_writes=has_exited))


def await_storage(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Hold back the next generation while a node cannot use the storage."""
    outage = group.state.storage_wait
    needs_writes = outage is not None and outage.needs_writes
    problem = find_storage_problem(group, observation, needs_writes=needs_writes)
    if problem is None:
        if outage is None:
            return None
        # Storage works again, so the next checkpoint need not wait either.
        return group.with_state(storage_wait=None).with_checkpointing(retry_at=0.0)
    if outage is None:
        if group.recovery is not None and not group.recovery.incident.hint:
            group = amend_incident(group, hint="the restart had to wait for the storage")
        return group.with_storage_wait(now, problem)
    is_late = now - outage.since > FREE_NODES_S
    ending = _free_nodes(group, observation, now, problem) if is_late else None
    return ending or wait_for(group, observation, Need.STORAGE, now)


def _free_nodes(
    group: Group, observation: GroupObservation, now: float, problem: str
) -> Stop | None:
    """End an attempt that has long waited for storage, so that its nodes become free.

    Returns None if that would lose the state in memory.
    """
    is_stored = find_unsaved_step(group, observation) is None
    # If only some nodes lack the storage, the others may be able to save the state.
    if not (is_stored or list_nodes_without_storage(group, observation)):
        return None
    # If only some nodes cannot get ready for the first start, blame one, so that the next attempt
    # avoids it.
    is_node_at_fault = 0 < len(list_unready_agents(observation)) < len(observation.agents)
    if group.has_never_trained and is_node_at_fault:
        verdict = FailureVerdict(
            FailureClass.INFRASTRUCTURE,
            FailureCause.CANNOT_START,
            rank=None,
            evidence=problem,
            signature="storage",
            at=now,
        )
        return handle_unready_nodes(group, observation, now, verdict)
    return lose_attempt(group, Reason.STORAGE_UNAVAILABLE, problem)
