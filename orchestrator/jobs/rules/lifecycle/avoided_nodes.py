"""Makes a job avoid a node after three crashes or lasting slowness there. PURE.

The job asks for another node as for a spare. So it preempts no job, never shrinks, and trains on if
no node is free. ``nodes.suspects`` gives the avoided node a check.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keepstep.protocol.reasons import EventReason
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.rules.lifecycle.slowdowns import follow_speed, tolerated_loss_s
from orchestrator.nodes.model.node_history import AvoidedNode, CrashRecord, NodeHistory, NodeTrouble
from orchestrator.nodes.model.records import DAY
from orchestrator.nodes.rules.suspects import MAX_STRIKES, gives_strike
from workers.contract.messages import FailureClass, GroupReport, Incident
from workers.policy.diagnosis.protection import SNAPSHOTS
from workers.policy.model.causes import FailureCause

CRASH_WINDOW_S = 7 * DAY
KEPT_CRASHES = 16
AVOID_S = DAY
MAX_AVOIDED = 3  # a script's own bug follows it to every node
# A job that would lose steps moves only at its next failure, and pays for a spare until then.
NEXT_FAILURE_S = 3600.0
TROUBLE_MESSAGES = {
    NodeTrouble.CRASHES: "ranks keep failing on node {node}",
    NodeTrouble.SLOWNESS: "the job keeps waiting for a slow rank on node {node}",
    NodeTrouble.WRONG_REPLICA: "the replica on node {node} has differed",
}


def find_unwanted_node(job: Job, attempt: Attempt, now: float) -> int | None:
    """Return the index of the node that the job wants to leave, if any.

    Only the last one that it avoided counts, or it could go back and forth between two.
    """
    history = job.scheduling.node_history
    if not history.avoided_nodes:
        return None
    if not _moves_without_loss(job) and all(now - c.at > NEXT_FAILURE_S for c in history.crashes):
        return None
    node_id = history.avoided_nodes[-1].node_id
    return next((place.index for place in attempt.nodes if place.node_id == node_id), None)


def _moves_without_loss(job: Job) -> bool:
    return job.scheduling.can_resume is not False and job.protection.report == SNAPSHOTS


def watch_nodes(decision: JobDecision, report: GroupReport, has_new_stage: bool) -> None:
    """Record the job's crashes and speed, and avoid a node that stands out.

    Job and attempt must have taken in the report already. ``has_new_stage``: the script has begun
    another training, whose speed cannot be compared with the last one's.
    """
    if decision.job.spec.trial:  # a move would spoil the measurement of a study's short run
        return
    now = decision.now
    old = decision.job.scheduling.node_history
    unseen = [one for one in report.incidents if one.key > old.incidents_seen and _is_crash(one)]
    # The blame may change until the job has recovered. Those with the same recovery count once.
    recovered = {one.recovered_at: one for one in unseen if one.recovered_at is not None}.values()
    crashes = [crash for crash in old.crashes if now - crash.at < CRASH_WINDOW_S]
    crashes += [CrashRecord(one.blamed_node, now) for one in recovered if one.blamed_node]
    history = NodeHistory(
        crashes=tuple(crashes[-KEPT_CRASHES:]),
        incidents_seen=max((one.key for one in recovered), default=old.incidents_seen),
        speed=follow_speed(decision, report, has_new_stage),
        avoided_nodes=tuple(node for node in old.avoided_nodes if now - node.at < AVOID_S),
    )
    candidate = _find_node_to_avoid(decision, history, unseen)
    if candidate:
        history = _avoid_node(decision, history, candidate)
    decision.update_job(scheduling=replace(decision.job.scheduling, node_history=history))


def _is_crash(incident: Incident) -> bool:
    """Return whether the node of an incident's blamed rank may be at fault."""
    if incident.blamed_rank is None:
        return False
    # A hang that is classed as infrastructure comes from a SIGSTOP or an injected fault.
    if incident.cause == FailureCause.HANG:
        return incident.kind is FailureClass.UNKNOWN
    return gives_strike(incident)


def _find_node_to_avoid(
    decision: JobDecision, history: NodeHistory, new_crashes: Sequence[Incident]
) -> AvoidedNode | None:
    if new_crashes and (node_id := new_crashes[-1].blamed_node):
        if new_crashes[-1].cause == FailureCause.REPLICAS_DIFFER:
            return AvoidedNode(node_id, decision.now, NodeTrouble.WRONG_REPLICA)
        if sum(crash.node_id == node_id for crash in history.crashes) >= MAX_STRIKES:
            return AvoidedNode(node_id, decision.now, NodeTrouble.CRASHES)
    speed = history.speed
    has_cost_too_much = speed.lost_s >= tolerated_loss_s(decision.job)
    # Unlike crashes, slowness is no reason to move a job that would lose steps.
    if speed.slow_node_id and has_cost_too_much and _moves_without_loss(decision.job):
        return AvoidedNode(speed.slow_node_id, decision.now, NodeTrouble.SLOWNESS)
    return None


def _avoid_node(decision: JobDecision, history: NodeHistory, node: AvoidedNode) -> NodeHistory:
    """Announce that the job leaves the node, unless it does already or has left too many."""
    avoided = history.avoided_nodes
    place = next((one for one in decision.attempt.nodes if one.node_id == node.node_id), None)
    is_leaving = bool(avoided) and avoided[-1].node_id == node.node_id
    if place is None or is_leaving or len(avoided) >= MAX_AVOIDED:
        return history
    trouble = TROUBLE_MESSAGES[node.trouble].format(node=place.label)
    when = "as soon as" if _moves_without_loss(decision.job) else "at its next failure, if"
    decision.add_event(
        EventReason.NODES_CHANGED,
        f"{trouble}. The job tries another node {when} one is free, and trains on until then",
    )
    return replace(history, avoided_nodes=(*avoided, node))
