"""PURE: lets a group wait for storage that gives errors, hangs, is full or is not mounted.

The nodes' probes say so, never an error's text. A wait costs no budget and blames no node. Ranks
need only a readable folder to restart, unless they have failed while it took no writes.
``checkpointing`` begins the wait for a final checkpoint.

``group.storage_wait`` is set during a wait, and ``group.stage_since`` is when the time limits of
the current stage began to count.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.reasons import EventReason, Reason
from workers.contract.messages import FailureClass
from workers.policy.checkpoints.final_checkpoint import list_nodes_without_storage
from workers.policy.diagnosis.incidents import amend_incident, new_incident, put_incident
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.actions import StopRanks
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision, Transition
from workers.policy.model.group_state import RecoveryProgress
from workers.policy.model.observation import (
    GroupObservation,
    are_all_ranks_stopped,
    find_storage_problem,
    list_lost_agents,
)
from workers.policy.recovery.on_failure import handle_unready_nodes, list_unready_agents
from workers.policy.shutdown import lose_group
from workers.policy.snapshots.restore_plan import find_state_in_memory

FREE_NODES_S = 300.0  # then a group whose state is safe ends its attempt
RENEW_S = 5.0  # a wait moves the stage's deadlines this often; each move saves the group's state
_BEFORE_RANKS = (CoordinatorState.WARMING, CoordinatorState.STOPPING, CoordinatorState.LAUNCHING)
_NEVER_STORAGE = (FailureCause.HARDWARE, FailureCause.OOM_KILLED)


def blame_storage(
    group: Group, observation: GroupObservation, now: float, verdict: FailureVerdict
) -> Transition | None:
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
        return GroupDecision(group, (), "ProbingStorage", now + REPEAT_S) if is_probing else None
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
        group = replace(put_incident(group, incident), recovery=RecoveryProgress(incident, now))
        group = group.with_event(now, EventReason.FAILURE, incident.message)
    group = group.stop_training(CoordinatorState.STOPPING, now)
    return group.with_storage_wait(now, problem, needs_writes=has_exited)


def await_storage(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Hold back the next generation while a node cannot use the storage.

    Returns None if storage holds nothing back, so that the rule of the current stage decides.

    The steps are: keep the stage's time limits from running out, end the wait if storage works,
    begin it if storage fails, and after FREE_NODES_S try to end the attempt.
    """
    wait = group.storage_wait
    # The stage's own rule deals with a lost agent.
    if list_lost_agents(observation, now):
        return None
    is_saving = group.stage in (CoordinatorState.SAVING, CoordinatorState.FINISHING)
    # A wait holds up the stages before the ranks start, and a save after all ranks have stopped.
    is_blocked = group.stage in _BEFORE_RANKS or (is_saving and are_all_ranks_stopped(observation))
    if wait is not None and is_blocked and now - group.stage_since > RENEW_S:
        return replace(group, stage_since=now)  # the wait must not use up the stage's time limits
    if group.stage not in _BEFORE_RANKS:
        return None
    problem = find_storage_problem(
        group, observation, needs_writes=wait is not None and wait.needs_writes
    )
    if problem is None:
        if wait is None:
            return None
        # Storage works again, so the next checkpoint need not wait either.
        checkpointing = replace(group.checkpointing, retry_at=0.0)
        return replace(group, storage_wait=None, checkpointing=checkpointing)
    if group.stage is CoordinatorState.LAUNCHING:  # some nodes may have started their ranks
        return group.enter_stage(CoordinatorState.STOPPING, now)
    if wait is None:
        if group.recovery is not None and not group.recovery.incident.hint:
            group = amend_incident(group, hint="the restart had to wait for the storage")
        return group.with_storage_wait(now, problem)
    # Repeat the order to stop until no rank runs, and every node has "fenced" this generation, so
    # that it can never start there again. Only then may the nodes be freed.
    is_stopped = are_all_ranks_stopped(observation) and all(
        agent.status and agent.status.fenced_generation >= group.generation.number
        for agent in observation.agents
    )
    if is_stopped and now - wait.since > FREE_NODES_S:
        decision = _free_nodes(group, observation, now, problem)
        if decision is not None:
            return decision
    actions = () if is_stopped else (StopRanks(group.generation.number),)
    return GroupDecision(group, actions, "WaitingForStorage", now + REPEAT_S)


def _free_nodes(
    group: Group, observation: GroupObservation, now: float, problem: str
) -> GroupDecision | None:
    """End an attempt that has long waited for storage, so that its nodes become free.

    Returns None if that would lose the state in memory.
    """
    newest = find_state_in_memory(group, observation)
    # Use this attempt's newest checkpoint, or else the one from before this attempt.
    stored_step = group.checkpoint_step or group.spec.committed_step
    is_stored = newest is None or newest.step <= stored_step
    # If only some nodes lack the storage, the others may be able to save the state.
    if not (is_stored or list_nodes_without_storage(group, observation)):
        return None
    group = replace(group, storage_wait=None)
    # If only some nodes cannot get ready for the first start, blame one, so that the next attempt
    # avoids it.
    is_node_at_fault = 0 < len(list_unready_agents(observation)) < len(observation.agents)
    if group.has_never_trained and group.stage is CoordinatorState.WARMING and is_node_at_fault:
        verdict = FailureVerdict(
            FailureClass.INFRASTRUCTURE,
            FailureCause.CANNOT_START,
            rank=None,
            evidence=problem,
            signature="storage",
            at=now,
        )
        return handle_unready_nodes(group, observation, now, verdict)
    return lose_group(group, now, Reason.STORAGE_UNAVAILABLE, problem, saves=True)
