"""PURE: lets a group wait for storage that gives errors, hangs, is full or is not mounted.

The nodes' probes say so, never an error's text. A wait costs no budget and blames no node. Ranks
need only a readable folder to restart, unless they have failed while it took no writes.
``checkpointing`` begins the wait for a final checkpoint.
"""

from __future__ import annotations

from keepstep.protocol.reasons import EventReason, Reason
from workers.contract.messages import FailureClass
from workers.policy.checkpoints.final_checkpoint import (
    find_unsaved_step,
    list_nodes_without_storage,
)
from workers.policy.diagnosis.incidents import amend_incident, new_incident, open_recovery
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.endings import lose_attempt
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, GroupDecision, Stop, Transition, wait
from workers.policy.model.observation import (
    GroupObservation,
    find_storage_problem,
)
from workers.policy.model.states import Need
from workers.policy.recovery.on_failure import handle_unready_nodes, list_unready_agents
from workers.policy.recovery.readiness import wait_for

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
