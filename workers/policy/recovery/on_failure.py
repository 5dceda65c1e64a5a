"""PURE: handles a failure: charges its budget, records an incident, then restarts or ends.

A verdict says what has failed and who is to blame. ``group.recovery`` is the open incident.

A script that fails on its newest own checkpoint gets one try with the one before. That checkpoint's
fingerprint goes into the failure's signature, so that later attempts avoid it too.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from keepstep.protocol.reasons import EventReason, Reason
from keepstep.protocol.report import RankPhase
from keepstep.protocol.sanitizing import quote_job_text
from workers.contract.messages import Failure, FailureClass, FollowUp, Outcome, RankReport
from workers.policy.diagnosis.gpu_faults import EXCERPT_CHARS
from workers.policy.diagnosis.incidents import (
    amend_incident,
    new_incident,
    open_recovery,
    put_incident,
)
from workers.policy.diagnosis.protection import DECLARED
from workers.policy.diagnosis.verdict import OUR_BUG, FailureVerdict
from workers.policy.endings import lose_attempt
from workers.policy.lost_nodes import describe_broken_link, find_lost_nodes
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, Stop
from workers.policy.model.group_phase import describe_activity
from workers.policy.model.observation import (
    AgentObservation,
    GroupObservation,
    find_script_checkpoint,
    list_lost_agents,
)
from workers.policy.model.states import Ending, Restoring
from workers.policy.recovery.budget import ERRORS, FINAL_REASONS, charge_failure

LAUNCH_S = 180.0  # generous, because a busy machine forks slowly


def judge_launcher_crash(
    group: Group, observation: GroupObservation, now: float
) -> FailureVerdict | None:
    """Return a verdict if KeepStep's own code has crashed in a launcher or a rendezvous store."""
    for agent in observation.agents:
        status = agent.status
        if status and status.error is not None and status.error.is_internal:
            evidence = (
                f"node {group.place(status.index).label} cannot run the command, "
                f"because {status.problem}; {OUR_BUG}"
            )
            return FailureVerdict(
                FailureClass.INTERNAL,
                FailureCause.INTERNAL_ERROR,
                rank=None,
                evidence=evidence,
                signature="internal_error",
                at=now,
                excerpt=status.error.traceback,
            )
    return None


def judge_start_problem(
    group: Group, observation: GroupObservation, now: float
) -> FailureVerdict | None:
    """Return a verdict if a node reports that it cannot get ready, else None.

    The user is to blame in three cases: a node says so, all of several nodes fail for an unknown
    reason in a job that has never started, or the job's own new storage refuses all nodes.
    Otherwise other nodes may work, so the infrastructure is blamed.
    """
    problems = [
        (agent.index, agent.status)
        for agent in observation.agents
        if agent.status and agent.status.problem
    ]
    if not problems:
        return None
    kinds = [status.problem_kind for _, status in problems]
    has_user_error = FailureClass.USER in kinds
    # Show the problem that blames the user, if there is one.
    shown_position = kinds.index(FailureClass.USER) if has_user_error else 0
    index, status = problems[shown_position]
    fails_everywhere = len(problems) > 1 and kinds.count(FailureClass.UNKNOWN) == len(
        observation.agents
    )
    has_never_started = group.has_never_trained and group.spec.first_generation == 0
    all_refused = all(agent.status and agent.status.storage_refused for agent in observation.agents)
    wrong_storage = group.storage_is_untried and all_refused
    if has_user_error or (fails_everywhere and has_never_started) or wrong_storage:
        kind = FailureClass.USER
    else:
        kind = FailureClass.INFRASTRUCTURE
    if status.preparing or status.user_refused:
        # This cause does not count against the node. Otherwise an outage of a package index, or
        # one project's missing account, would cordon healthy nodes.
        cause = FailureCause.CANNOT_PREPARE
        what = "prepare the job"
    else:
        cause = FailureCause.CANNOT_START
        what = "start the command"
    evidence = (
        f"node {group.place(index).label} cannot {what}: {quote_job_text(status.problem or '')}"
    )
    return FailureVerdict(
        kind,
        cause,
        rank=None,
        evidence=evidence,
        signature=f"{cause} {status.problem}",
        at=now,
        excerpt=status.error.traceback if status.error else "",
    )


def start_timeout_verdict(group: Group, now: float) -> FailureVerdict:
    evidence = (
        f"some nodes were not ready within timeouts.start_s = {group.spec.timeouts.start_s:.0f} s"
    )
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.CANNOT_START,
        rank=None,
        evidence=evidence,
        signature="start_timeout",
        at=now,
    )


def list_unready_agents(observation: GroupObservation) -> list[AgentObservation]:
    """Return the agents that report a problem. If none does, return all that are not ready."""
    problems = [agent for agent in observation.agents if agent.status and agent.status.problem]
    return problems or [
        agent for agent in observation.agents if not (agent.status and agent.status.ready)
    ]


def launch_timeout_verdict(now: float) -> FailureVerdict:
    evidence = f"some nodes did not start their ranks within {LAUNCH_S:.0f} s"
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.LAUNCH_TIMEOUT,
        rank=None,
        evidence=evidence,
        signature="launch_timeout",
        at=now,
    )


def find_node_failure(
    group: Group, observation: GroupObservation, now: float
) -> FailureVerdict | None:
    """Return a verdict if this generation has lost a node, an agent or a link.

    An agent that has restarted counts as lost.
    """
    if group.membership.lost:
        return lost_node_verdict(group, observation, min(group.membership.lost), now)
    # An incarnation is one process of an agent. ``group.incarnations`` has those of this
    # generation.
    restarted = [
        agent
        for agent in observation.agents
        if agent.status and agent.status.incarnation != group.incarnations.get(agent.index)
    ]
    lost_agents = list_lost_agents(observation, now) or restarted
    if lost_agents:
        return _judge_lost_agent(group, lost_agents[0], now)
    if isinstance(group.state, Restoring):
        return None
    return _judge_broken_link(group, observation, now)


def format_node_names(group: Group, agents: Iterable[AgentObservation]) -> str:
    return ", ".join(group.place(agent.index).label for agent in agents)


def lost_node_verdict(
    group: Group, observation: GroupObservation, index: int, now: float
) -> FailureVerdict:
    """Return the verdict on the lost node ``index``. It blames the network if a link has failed."""
    agent = next(agent for agent in observation.agents if agent.index == index)
    loss = find_lost_nodes(group, observation, now)[index]
    evidence = loss.evidence + _describe_activity(group)
    # The node responds, but cannot reach a neighbor. Either end of the link may be at fault, so the
    # verdict names no node.
    if loss.must_be_shunned:
        return FailureVerdict(
            FailureClass.INFRASTRUCTURE,
            FailureCause.NETWORK,
            rank=None,
            evidence=evidence,
            signature="network",
            at=now,
        )
    # Calls to a dead node fail only seconds later, so its last answer is the better estimate.
    at = min(agent.heard_at or agent.missing_since or now, now)
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.NODE_LOST,
        rank=None,
        evidence=evidence,
        signature=f"node_lost {index}",
        at=at,
        node=group.place(index).node_id,
    )


def _judge_lost_agent(group: Group, agent: AgentObservation, now: float) -> FailureVerdict:
    """Return the verdict on an agent that has died, restarted or fallen silent."""
    node = group.place(agent.index).node_id
    at = min(agent.missing_since or now, now)
    detail = _describe_activity(group) or ", and its ranks with it"
    evidence = f"KeepStep's process on node {group.place(agent.index).label} ended{detail}"
    if agent.killed_for_memory:
        evidence += (
            ". Ray killed it because the node was low on memory. "
            "Start Ray with RAY_memory_monitor_refresh_ms=0 on all nodes"
        )
    ranks = agent.status.ranks if agent.status else ()
    # The drill "agent" marks a rank in the agent's last status before it kills the agent.
    drill = "agent" if any(rank.drill == "agent" for rank in ranks) else None
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.AGENT_LOST,
        rank=None,
        evidence=evidence,
        signature=f"agent_lost {agent.index}",
        at=at,
        drill=drill,
        node=node,
    )


def _judge_broken_link(
    group: Group, observation: GroupObservation, now: float
) -> FailureVerdict | None:
    """Return a verdict if an agent has ended its ranks because a link broke, else None."""
    for agent in observation.agents:
        if agent.status is None or agent.status.generation != group.generation.number:
            continue
        # This is the link because of which the agent has ended its ranks, if any.
        link = agent.status.severed_link
        if link is not None:
            evidence = (
                f"{describe_broken_link(group, agent, link)}, so it ended its ranks after "
                f"{link.silent_s:.1f} s"
            )
            advice = "check the network and firewall between the nodes, or raise timeouts.network_s"
            return FailureVerdict(
                FailureClass.INFRASTRUCTURE,
                FailureCause.NETWORK,
                rank=None,
                evidence=evidence,
                signature="network",
                at=now - link.silent_s,
                advice=advice,
            )
    return None


def _describe_activity(group: Group) -> str:
    """Return a clause that says what KeepStep was doing, or "" while the ranks train."""
    activity = describe_activity(group)
    return f" while KeepStep was {activity}" if activity else ""


def handle_failure(group: Group, now: float, verdict: FailureVerdict) -> Stop:
    """Record an incident, then restart the ranks, or end the attempt if a budget is spent."""
    blamed = group.report_of(verdict.rank)
    advice = advise_on_restart_error(group, verdict)
    verdict = replace(verdict, advice=verdict.advice or advice)
    # Charge the restart budget. A refusal says why the ranks must not restart in this attempt. If
    # its outcome is LOST, another attempt follows. Otherwise the job stops.
    group, refusal = charge_failure(group, now, verdict)
    incident = new_incident(group, verdict, blamed.node_id if blamed else verdict.node, now)
    if refusal:
        action = FollowUp.RELAUNCH if refusal.outcome is Outcome.LOST else FollowUp.STOP
        incident = replace(incident, action=action, action_reason=refusal.explanation)
    # The script gets a second try, and the incident does not blame it yet.
    elif verdict.kind is FailureClass.USER and group.spec.restart.max_user_errors == "auto":
        incident = replace(
            incident,
            kind=FailureClass.UNKNOWN,
            action_reason="another try shows whether the script is at fault",
        )
    group = open_recovery(group, incident, now)
    group = group.with_event(now, EventReason.FAILURE, incident.message, verdict.rank)
    if refusal is None:
        return Stop(group)
    reason, explanation, outcome = refusal
    message = f"{verdict.evidence}; {explanation}" if explanation else verdict.evidence
    return Stop(group, Ending(outcome, reason, f"{message}. {advice}" if advice else message))


def handle_unready_nodes(
    group: Group, observation: GroupObservation, now: float, verdict: FailureVerdict
) -> Stop:
    """End the attempt because nodes cannot get ready, or the job if its code or ours is to blame.

    During a recovery, this belongs to the incident that is open.
    """
    # The nodes are at fault, so another attempt may work.
    if verdict.kind not in (FailureClass.USER, FailureClass.INTERNAL):
        unready = list_unready_agents(observation)
        blamed_node = None
        # If several nodes all fail, none of them is to blame.
        if len(unready) == 1 or len(unready) < len(observation.agents):
            blamed_node = group.place(unready[0].index).node_id
        # Name the node in the incident, so that the next attempt avoids it.
        if group.recovery is not None and blamed_node is not None:
            group = amend_incident(group, blamed_node=blamed_node)
        is_refused = any(agent.status and agent.status.user_refused for agent in unready)
        reason = Reason.UNIX_USER_REFUSED if is_refused else Reason.CANNOT_START
        return lose_with_incident(group, now, verdict, blamed_node, reason, verdict.evidence)
    # The code is at fault, so the job fails.
    if group.recovery is not None:
        incident = replace(
            group.recovery.incident, action=FollowUp.STOP, action_reason=verdict.evidence
        )
        incident = replace(incident, excerpt=verdict.excerpt[-EXCERPT_CHARS:] or incident.excerpt)
    else:
        incident = replace(new_incident(group, verdict, node=None, now=now), action=FollowUp.STOP)
    group = put_incident(group, incident).with_event(now, EventReason.FAILURE, incident.message)
    reason = FINAL_REASONS.get(verdict.cause, Reason.USER_ERROR)
    return Stop(group, Ending(Outcome.FAILED, reason, verdict.evidence))


def lose_with_incident(
    group: Group,
    now: float,
    verdict: FailureVerdict,
    node: str | None,
    reason: Reason,
    message: str,
) -> Stop:
    """End the attempt so that another one follows. ``node`` is the id of the blamed node.

    It charges the failure and records an incident, unless one is open.
    """
    if group.recovery is None:
        group, _ = charge_failure(group, now, verdict)
        incident = replace(new_incident(group, verdict, node, now), action=FollowUp.RELAUNCH)
        group = put_incident(group, incident).with_event(now, EventReason.FAILURE, incident.message)
    return lose_attempt(group, reason, message)


_SIGNATURE_PREFIX = "own_checkpoint "
_AFTER_START = (RankPhase.RESTORE, RankPhase.DONE)
_FAILED = "The script failed at a restart, before its first step"
_OWN_RESUME = "Check that it can load its checkpoint with `restart.resume.args`"
_FIRST_START = "Files of its first start are a likely cause: let it reuse or overwrite them"


def blame_checkpoint(
    verdict: FailureVerdict,
    observation: GroupObservation,
    ranks: Sequence[RankReport],
    group: Group,
) -> FailureVerdict:
    """Blame an error before the first step on the script's checkpoint, if there is an older one."""
    fingerprint = find_script_checkpoint(observation).fingerprint
    if fingerprint is None or verdict.kind != FailureClass.USER:
        return verdict
    if any(rank.first_step_at or rank.has_updates for rank in ranks):
        return verdict
    # Never twice in a row: a script whose steps we cannot see may save before each of its errors.
    previous = group.generation.number - 1
    follows_failure = any(incident.generation == previous for incident in group.history.incidents)
    if follows_failure and list_rejected(group.history.failures[-1:]):
        return verdict
    return replace(
        verdict,
        kind=FailureClass.UNKNOWN,
        evidence=f"the script failed on a checkpoint that may be half-written: {verdict.evidence}",
        signature=_SIGNATURE_PREFIX + fingerprint,
    )


def advise_on_restart_error(group: Group, verdict: FailureVerdict) -> str:
    """Return the likely causes if a script that has trained fails before it trains again."""
    rehearsal = group.protection.rehearsal
    is_rehearsing = rehearsal is not None and rehearsal.verdict is None
    has_trained = (group.progress.reached_step or 0) > group.spec.first_step or is_rehearsing
    if verdict.kind != FailureClass.USER or verdict.cause not in ERRORS or not has_trained:
        return ""
    # An error inside ``run.restore`` has its own remedy.
    if any(rank.step or rank.has_updates or rank.phase in _AFTER_START for rank in group.ranks):
        return ""
    takes_checkpoint = group.spec.restart.resume and group.protection.report == DECLARED
    causes = (_OWN_RESUME, _FIRST_START) if takes_checkpoint else (_FIRST_START,)
    return ". ".join((_FAILED, *causes))


def list_rejected(failures: Sequence[Failure]) -> tuple[str, ...]:
    """Return the fingerprints of the script's checkpoints on which it has failed."""
    return tuple(
        failure.signature.removeprefix(_SIGNATURE_PREFIX)
        for failure in failures
        if failure.signature.startswith(_SIGNATURE_PREFIX)
    )
