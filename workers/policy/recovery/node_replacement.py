"""PURE: changes the nodes of a group between generations: replaces them, shrinks and grows.

``active_nodes`` chooses the nodes. Survivors don't wait forever: two jobs that each lost a node
could wait for each other's nodes.

A draining node still works, but the job should leave it. A broken one responds, but no rank may
start there. A leaving one no longer trains, but still offers its snapshots.
"""

from collections.abc import Iterable
from dataclasses import replace

from keepstep.common.formatting import format_quantity, join_sentences
from keepstep.protocol.reasons import EventReason, Reason
from keepstep.protocol.sanitizing import quote_job_text
from workers.contract.messages import FailureClass, FollowUp, NodePlace
from workers.policy.active_nodes import (
    ActiveNodes,
    choose_active_nodes,
    list_allowed_sizes,
    shun_node,
)
from workers.policy.diagnosis.incidents import amend_incident
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.endings import lose_attempt
from workers.policy.final_checkpoint import find_unsaved_step, is_worth_saving
from workers.policy.lost_nodes import FILES_LOST, find_lost_nodes
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, GroupDecision, Stop, Transition
from workers.policy.model.group_state import BROKEN_S, GRANT_S
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Need
from workers.policy.recovery.node_faults import blame_fault, describe_faults
from workers.policy.recovery.on_failure import (
    handle_failure,
    handle_unready_nodes,
    lose_with_incident,
    lost_node_verdict,
)
from workers.policy.recovery.readiness import measure_wait_s, wait_for


def blame_unusable_nodes(
    group: Group, observation: GroupObservation, now: float
) -> Stop | Group | None:
    """Make sure that an incident names a node that is lost or broken between two generations.

    End an attempt that has nothing worth keeping. Return None if there is nothing to change.
    """
    lost = group.membership.lost
    if lost:
        verdict = lost_node_verdict(group, observation, min(lost), now)
        evidence = find_lost_nodes(group, observation, now)[min(lost)].evidence
    elif group.broken_nodes:
        verdict = blame_fault(group, group.broken_nodes[0], now)
        evidence = verdict.evidence
    else:
        return None
    if group.recovery is not None and lost and _follows_from_loss(group, verdict):
        return amend_incident(
            group,
            cause=verdict.cause.value,
            kind=verdict.kind,
            evidence=evidence,
            hint="",
            action=FollowUp.REPLACE,
            at=min(verdict.at, group.recovery.incident.at),
            blamed_node=verdict.node,
            blamed_rank=None,
        )
    explained = _name_faults(group, group.broken_nodes)
    if explained is not group:
        return explained
    if group.has_never_trained or len(lost) == len(group.members):
        return lose_with_incident(group, now, verdict, verdict.node, Reason.NODE_LOST, evidence)
    return handle_failure(group, now, verdict) if group.recovery is None else None


def _name_faults(group: Group, places: Iterable[NodePlace]) -> Group:
    """Add the faults of these nodes to the open incident, if they were found only after it."""
    if group.recovery is None:
        return group
    incident = group.recovery.incident
    known = incident.evidence + incident.hint
    new_faults = [text for text in describe_faults(group, places) if text not in known]
    if not new_faults:
        return group
    return amend_incident(group, hint="; ".join(filter(None, (incident.hint, *new_faults))))


def _follows_from_loss(group: Group, verdict: FailureVerdict) -> bool:
    """Return whether the open incident was the first sign of this loss.

    A node's ranks and agent often end before Ray misses the node. So we assume that if the
    incident's ranks are still being stopped, and it blames no other node or is unclear. An incident
    that names this cause already needs no correction.
    """
    assert group.recovery is not None
    incident = group.recovery.incident
    blames_no_other_node = incident.blamed_node in (None, verdict.node)
    may_be_related = incident.kind is FailureClass.UNKNOWN or blames_no_other_node
    is_still_stopping = group.recovery.stopped_at is None
    return may_be_related and incident.cause != verdict.cause and is_still_stopping


def must_save_first(group: Group, observation: GroupObservation, now: float) -> bool:
    """Return whether to write a checkpoint, because no node is free to replace a broken one."""
    membership = group.membership
    broken = group.broken_nodes
    if not broken or len(membership.spares) >= len(broken) + len(membership.lost):
        return False
    may_get_node = now - (membership.short_of_nodes_since or now) < GRANT_S
    if may_get_node and choose_active_nodes(group, now) is None:
        return False
    return is_worth_saving(group, observation)


def can_train_on(group: Group, now: float) -> bool:
    """Return whether the group has enough working nodes for its size, and may keep them."""
    chosen = choose_active_nodes(group, now) or ()
    return len(chosen) >= len(group.spec.nodes) and not group.membership.should_vacate


def await_active_nodes(
    group: Group, observation: GroupObservation, now: float
) -> Transition | None:
    """Change the active nodes if others should train, or wait for them. None: they can stay."""
    if group.has_never_trained and not _follows_illegal_access(group):
        return None
    chosen = choose_active_nodes(group, now)
    if chosen == group.spec.nodes:
        is_back = group.recovery and group.recovery.incident.action is FollowUp.REPLACE
        if is_back and not group.membership.has_just_changed:
            return amend_incident(group, action=FollowUp.RESTART)
        return None
    # If the job's input data has changed, no new node would help.
    verdict = _judge_changed_input(group, observation, now)
    if verdict is not None:
        return handle_unready_nodes(group, observation, now, verdict)
    if chosen is not None:
        group = _activate_nodes(_shun_unfit_nodes(group, observation, now), chosen, now)
        return GroupDecision(group, (), "LineupChanged", now)  # the observation has the old nodes
    why = _explain_giving_up(group, observation, now)
    if why is not None:
        return lose_attempt(group, Reason.NODE_LOST, why)
    return wait_for(group, observation, Need.NODES, now)


def _follows_illegal_access(group: Group) -> bool:
    recovery = group.recovery
    return recovery is not None and recovery.incident.cause == FailureCause.ILLEGAL_ACCESS


def await_other_node(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """After an illegal memory access, wait while another node may still come for the second try.

    The server names the suspect, and grants a spare if one is free.
    """
    recovery = group.recovery
    membership = group.membership
    if recovery is None or not _follows_illegal_access(group):
        return None
    # It takes the server one turn to name the suspect, and one to grant the spare.
    may_get_spare = now - recovery.decided_at < 2 * GRANT_S
    has_warming_spare = membership.suspect_index in group.spec.positions and any(
        spare.warming_since is not None for spare in membership.spares
    )
    if membership.has_just_changed or not (may_get_spare or has_warming_spare):
        return None
    return wait_for(group, observation, Need.NODES, now)


def _explain_giving_up(group: Group, observation: GroupObservation, now: float) -> str | None:
    """Return why the attempt stops waiting for nodes, or None if it waits on."""
    membership = group.membership
    staying_count = len(group.spec.nodes) - len(membership.lost) - len(group.broken_nodes)
    if staying_count + len(membership.spares) >= list_allowed_sizes(group)[-1]:
        return None
    waited_s = measure_wait_s(group, Need.NODES, now)
    replace_s = group.spec.timeouts.replace_s
    if waited_s > replace_s:
        return (
            f"no replacement was free within timeouts.replace_s = {replace_s:g} s, "
            "so the job frees its other nodes"
        )
    if group.broken_nodes and waited_s > BROKEN_S and find_unsaved_step(group, observation) is None:
        names = _join_labels(group.broken_nodes)
        return f"no node is free to replace {names}, so the job frees its nodes"
    return None


def _shun_unfit_nodes(group: Group, observation: GroupObservation, now: float) -> Group:
    """Shun the nodes that the job cannot use, but that look healthy to the server."""
    lost = find_lost_nodes(group, observation, now)
    for agent in observation.agents:
        is_split_off = agent.index in lost and lost[agent.index].must_be_shunned
        if is_split_off or (agent.status and agent.status.stuck_pids):
            group = shun_node(group, group.place(agent.index), now)
    return group


def _judge_changed_input(
    group: Group, observation: GroupObservation, now: float
) -> FailureVerdict | None:
    """Return a verdict if a new node has found that an input of the job has changed."""
    spares = {spare.place.index for spare in group.membership.spares}
    changed = [
        agent.status
        for agent in observation.inactive_agents
        if agent.index in spares and agent.status and agent.status.input_changed
    ]
    if not changed or not changed[0].problem:
        return None
    evidence = f"the replacement node cannot prepare the job: {quote_job_text(changed[0].problem)}"
    return FailureVerdict(
        FailureClass.USER,
        FailureCause.CANNOT_PREPARE,
        rank=None,
        evidence=evidence,
        signature="cannot_prepare",
        at=now,
    )


def _activate_nodes(group: Group, chosen: ActiveNodes, now: float) -> Group:
    """Make ``chosen`` the active nodes, and record the change for the user.

    Outgoing nodes that can hand over state become leaving ones. The others are retired.
    """
    membership = group.membership
    before = group.spec.nodes
    staying = set(before) & set(chosen)
    outgoing = [place for place in before if place not in staying]
    incoming = [place for place in chosen if place not in staying]
    action = FollowUp.REPLACE
    text = f"moved from {_join_labels(outgoing)} to {_join_labels(incoming)}"
    if _join_labels(outgoing) == _join_labels(incoming):
        text = f"node {_join_labels(incoming)} is back"
    if len(chosen) != len(before):
        action = FollowUp.RESIZE
        changes = (("without", outgoing), ("with", incoming))
        names = ", ".join(f"{word} {_join_labels(places)}" for word, places in changes if places)
        text = f"went from {len(before)} to {format_quantity(len(chosen), 'node')}, {names}"
    if group.recovery is not None:
        group = amend_incident(_name_faults(group, outgoing), action=action, action_reason=text)
    # With an object store, the script's files lie on each node's disk until they are uploaded.
    uses_object_store = "://" in group.spec.storage_url.removeprefix("file://")
    if membership.lost and group.may_hold_state and uses_object_store:
        group = group.with_event(now, EventReason.WORK_SKIPPED, FILES_LOST)
    with_state = [place for place in outgoing if place.index not in membership.lost]
    group = group.with_membership(
        spares=tuple(spare for spare in membership.spares if spare.place not in incoming),
        leaving=(*membership.leaving, *with_state),
        retired=(*membership.retired, *(place for place in outgoing if place not in with_state)),
        lost=frozenset(),
        last_trained_size=membership.last_trained_size or len(before),
    )
    # The new nodes get a fresh start, so forget failed fetches.
    group = replace(group, spec=replace(group.spec, nodes=chosen), unfetchable_steps=())
    return group.with_event(now, EventReason.NODES_CHANGED, join_sentences(text))


def _join_labels(places: list[NodePlace]) -> str:
    return ", ".join(place.label for place in places)
