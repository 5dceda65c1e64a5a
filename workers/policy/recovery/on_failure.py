"""PURE: handles a failure: charges its budget, records an incident that says what follows, then
restarts the ranks or ends the group.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from keepstep.reasons import EventReason, Reason
from workers.contract.messages import FailureClass, FollowUp, Outcome, RankReport
from workers.policy.diagnosis.incidents import amend_incident, new_incident, put_incident
from workers.policy.diagnosis.verdict import OUR_BUG, FailureVerdict
from workers.policy.integrity.second_try import revoke_skip
from workers.policy.membership.lost_nodes import describe_broken_link, find_lost_nodes
from workers.policy.model.actions import StopRanks
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision
from workers.policy.model.group_phase import SHOWN
from workers.policy.model.group_state import RecoveryProgress
from workers.policy.model.observation import AgentObservation, GroupObservation, list_lost_agents
from workers.policy.recovery.budget import FINAL_REASONS, charge_failure, shorten_signature
from workers.policy.shutdown import STOP_LIMIT_S, end_after_failure, lose_group

LAUNCH_S = 180.0  # generous, because a busy machine forks slowly


def judge_launcher_crash(group: Group, seen: GroupObservation, now: float) -> FailureVerdict | None:
    """Return a verdict if KeepStep's own code has crashed in a launcher or a rendezvous store."""
    for status in (agent.status for agent in seen.agents if agent.status):
        if status.error is not None and status.error.is_internal:
            evidence = (
                f"node {group.place(status.index).label} cannot run the command, "
                f"because {status.problem}; {OUR_BUG}"
            )
            return FailureVerdict(
                FailureClass.INTERNAL,
                FailureCause.INTERNAL_ERROR,
                None,
                evidence,
                "internal_error",
                now,
                status.error.traceback,
            )
    return None


def judge_start_problem(group: Group, seen: GroupObservation, now: float) -> FailureVerdict | None:
    """Return why a node cannot get ready.

    The user is to blame for errors in the code, and if several nodes all fail. Otherwise other
    nodes may work.
    """
    problems = [(a.index, a.status) for a in seen.agents if a.status and a.status.problem]
    if not problems:
        return None
    index, status = next(
        ((i, s) for i, s in problems if s.problem_kind == FailureClass.USER), problems[0]
    )
    everywhere = 1 < len(problems) == len(seen.agents) and all(
        s.problem_kind == FailureClass.UNKNOWN for _, s in problems
    )
    # Else the same code has started before.
    everywhere = everywhere and group.first and group.spec.first_generation == 0
    wrong_storage = group.storage_is_untried and all(
        a.status and a.status.storage_refused for a in seen.agents
    )
    kind = (
        FailureClass.USER
        if status.problem_kind == FailureClass.USER or everywhere or wrong_storage
        else FailureClass.INFRASTRUCTURE
    )
    # The first cause gives the node no strike, or an outage of a package index would cordon healthy
    # nodes.
    cause, what = (
        (FailureCause.CANNOT_PREPARE, "prepare the job")
        if status.preparing
        else (FailureCause.CANNOT_START, "start the command")
    )
    evidence = f"node {group.place(index).label} cannot {what}: {status.problem}"
    return FailureVerdict(
        kind,
        cause,
        None,
        evidence,
        f"{cause} {status.problem}",
        now,
        status.error.traceback if status.error else "",
    )


def start_timeout_verdict(group: Group, now: float) -> FailureVerdict:
    evidence = (
        f"some nodes were not ready within timeouts.start_s = {group.spec.timeouts.start_s:.0f} s"
    )
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.START_TIMEOUT,
        None,
        evidence,
        "start_timeout",
        now,
    )


def list_unready_agents(seen: GroupObservation) -> list[AgentObservation]:
    """Return the agents that report a problem. If none does, return all that are not ready."""
    problems = [a for a in seen.agents if a.status and a.status.problem]
    return problems or [a for a in seen.agents if not (a.status and a.status.ready)]


def launch_timeout_verdict(now: float) -> FailureVerdict:
    evidence = f"some nodes did not start their ranks within {LAUNCH_S:.0f} s"
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.LAUNCH_TIMEOUT,
        None,
        evidence,
        "launch_timeout",
        now,
    )


def find_node_failure(group: Group, seen: GroupObservation, now: float) -> FailureVerdict | None:
    """Return a verdict if a node is lost, an agent is gone or has restarted since this generation
    began, or a link broke.
    """
    if group.membership.lost:
        return lost_node_verdict(group, seen, min(group.membership.lost), now)
    restarted = [
        a
        for a in seen.agents
        if a.status and a.status.incarnation != group.incarnations.get(a.index)
    ]
    away = list_lost_agents(seen, now) or restarted
    if away:
        return _agent_verdict(group, away[0], now)
    return (
        _network_verdict(group, seen, now)
        if group.stage in (CoordinatorState.LAUNCHING, CoordinatorState.TRAINING)
        else None
    )


def format_node_names(group: Group, agents: Iterable[AgentObservation]) -> str:
    return ", ".join(group.place(agent.index).label for agent in agents)


def lost_node_verdict(
    group: Group, seen: GroupObservation, index: int, now: float
) -> FailureVerdict:
    agent = next(a for a in seen.agents if a.index == index)
    loss = find_lost_nodes(group, seen, now)[index]
    evidence = loss.evidence + _describe_activity(group)
    if loss.shunned:  # either end of the link may be at fault
        return FailureVerdict(
            FailureClass.INFRASTRUCTURE, FailureCause.NETWORK, None, evidence, "network", now
        )
    # Calls to a dead node fail only seconds later.
    at = min(agent.heard_at or agent.missing_since or now, now)
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.NODE_LOST,
        None,
        evidence,
        f"node_lost {index}",
        at,
        node=group.place(index).node_id,
    )


def _agent_verdict(group: Group, agent: AgentObservation, now: float) -> FailureVerdict:
    node = group.place(agent.index).node_id
    at = min(agent.missing_since or now, now)
    evidence = (
        f"the agent on node {group.place(agent.index).label} was "
        f"lost{_describe_activity(group) or ', and its ranks with it'}"
    )
    if agent.killed_for_memory:
        evidence += (
            ". Ray killed it because the node was low on memory. "
            "Start Ray with RAY_memory_monitor_refresh_ms=0 on all nodes"
        )
    drill = (
        "agent"
        if any(r.drill == "agent" for r in (agent.status.ranks if agent.status else ()))
        else None
    )
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.AGENT_LOST,
        None,
        evidence,
        f"agent_lost {agent.index}",
        at,
        drill=drill,
        node=node,
    )


def _network_verdict(group: Group, seen: GroupObservation, now: float) -> FailureVerdict | None:
    for agent in seen.agents:
        if (
            agent.status
            and agent.status.generation == group.generation.number
            and (link := agent.status.severed) is not None
        ):
            evidence = (
                f"{describe_broken_link(group, agent, link)}, so it ended its ranks after "
                f"{link.silent_s:.1f} s"
            )
            advice = "check the network and firewall between the nodes, or raise timeouts.network_s"
            return FailureVerdict(
                FailureClass.INFRASTRUCTURE,
                FailureCause.NETWORK,
                None,
                evidence,
                "network",
                now - link.silent_s,
                advice=advice,
            )
    return None


def _describe_activity(group: Group) -> str:
    return f" while KeepStep was {SHOWN[group.stage][2]}" if group.stage in SHOWN else ""


def handle_failure(group: Group, now: float, verdict: FailureVerdict) -> GroupDecision:
    """Record an incident, then restart the ranks, or end the attempt if a budget is spent."""
    blamed = group.report_of(verdict.rank)
    if (
        verdict.kind is FailureClass.USER
        and not verdict.drill
        and blamed
        and _may_follow_from_repeat(group, blamed, verdict)
    ):
        # A crash may have left half of a file, on which its code now fails.
        group = revoke_skip(group, blamed.step or 0)
        return abandon_repeat(group, now, verdict.evidence)
    group, stop_reason = charge_failure(group, now, verdict)
    incident = new_incident(group, verdict, blamed.node_id if blamed else verdict.node, now)
    if stop_reason:
        action = FollowUp.RELAUNCH if stop_reason.outcome is Outcome.LOST else FollowUp.STOP
        incident = replace(incident, action=action, action_reason=stop_reason.explanation)
    elif verdict.kind is FailureClass.USER and group.spec.restart.max_user_errors == "auto":
        incident = replace(
            incident,
            kind=FailureClass.UNKNOWN,
            action_reason="another try shows whether the script is at fault",
        )
    group = put_incident(group, incident).with_event(
        now, EventReason.FAILURE, incident.message, verdict.rank
    )
    if stop_reason:
        reason, explanation, outcome = stop_reason
        message = f"{verdict.evidence}; {explanation}" if explanation else verdict.evidence
        return end_after_failure(group, now, outcome, reason, message)
    group = replace(
        group.stop_training(CoordinatorState.STOPPING, now),
        recovery=RecoveryProgress(incident, now),
    )
    return GroupDecision(group, (StopRanks(group.generation.number),), "Failure", now + REPEAT_S)


def _may_follow_from_repeat(group: Group, rank: RankReport, verdict: FailureVerdict) -> bool:
    """Return whether a rank may have failed in code that ran again only for the verification.

    That includes work after ``run.step``.
    """
    newest = group.restore.newest_step if group.restore else None
    known = (
        *group.history.failures[-1:],
        *(failure for failure in group.history.failures if failure.rerun_step is not None),
    )
    is_new_error = all(
        failure.signature != shorten_signature(verdict.signature) for failure in known
    )
    return newest is not None and (
        (rank.step or 0) < newest or (rank.step == newest and is_new_error)
    )


def abandon_repeat(group: Group, now: float, problem: str) -> GroupDecision:
    """Restart from the newest state.

    It costs no budget, because the job has not asked for the repetition.
    """
    text = (
        "the restart that was to repeat a step for verification failed, "
        f"so the ranks restart from the newest state: {problem}"
    )
    group = group.with_event(now, EventReason.RESTORING, text).stop_training(
        CoordinatorState.STOPPING, now
    )
    return GroupDecision(
        group, (StopRanks(group.generation.number),), "RepeatAbandoned", now + REPEAT_S
    )


def handle_unready_nodes(
    group: Group, seen: GroupObservation, now: float, verdict: FailureVerdict
) -> GroupDecision:
    """Handle nodes that cannot get ready.

    During a recovery, this belongs to the incident that is open.
    """
    if verdict.kind not in (FailureClass.USER, FailureClass.INTERNAL):
        unfit = list_unready_agents(seen)
        node = (
            group.place(unfit[0].index).node_id
            if len(unfit) == 1 or len(unfit) < len(seen.agents)
            else None
        )
        # So that the next attempt avoids this node.
        if group.recovery is not None and node is not None:
            group = amend_incident(group, blamed_node=node)
        return lose_with_incident(
            group, now, verdict, node, _LOST_FOR[verdict.cause], verdict.evidence
        )
    if group.recovery is not None:
        incident = replace(
            group.recovery.incident, action=FollowUp.STOP, action_reason=verdict.evidence
        )
        incident = replace(incident, excerpt=verdict.excerpt[-8192:] or incident.excerpt)
    else:
        incident = replace(new_incident(group, verdict, None, now), action=FollowUp.STOP)
    group = put_incident(group, incident).with_event(now, EventReason.FAILURE, incident.message)
    return end_after_failure(
        group,
        now,
        Outcome.FAILED,
        FINAL_REASONS.get(verdict.cause, Reason.USER_ERROR),
        verdict.evidence,
    )


_LOST_FOR = {
    FailureCause.CANNOT_START: Reason.CANNOT_START,
    FailureCause.CANNOT_PREPARE: Reason.CANNOT_START,
    FailureCause.START_TIMEOUT: Reason.START_TIMEOUT,
}


def lose_with_incident(
    group: Group,
    now: float,
    verdict: FailureVerdict,
    node: str | None,
    reason: Reason,
    message: str,
) -> GroupDecision:
    """End the attempt between generations. Records an incident unless one is open."""
    if group.recovery is None:
        group, _ = charge_failure(group, now, verdict)
        group = put_incident(
            group, replace(new_incident(group, verdict, node, now), action=FollowUp.RELAUNCH)
        )
    return lose_group(group, now, reason, message)


def stop_ranks(group: Group, seen: GroupObservation, now: float) -> GroupDecision:
    """Repeat the order until all ranks have ended. Give up after STOP_LIMIT_S."""
    if now - group.since > STOP_LIMIT_S:
        left = format_node_names(
            group, [a for a in seen.agents if not (a.status and a.status.stopped)]
        )
        return lose_group(
            group,
            now,
            Reason.PROCESSES_STUCK,
            f"these nodes did not stop their ranks within {STOP_LIMIT_S:.0f} s: {left}",
        )
    return GroupDecision(
        group, (StopRanks(group.generation.number),), "StoppingRanks", now + REPEAT_S
    )
