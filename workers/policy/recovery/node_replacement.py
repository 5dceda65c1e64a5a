"""PURE: changes the nodes of a running group: replaces lost and draining ones, shrinks and grows.

``lineup`` chooses the nodes.

    a node is lost ---------------------------------> REPLACING -> STOPPING -> LOCATING -> LAUNCHING
    a better lineup is ready -> ranks pause -> STOPPING --^

The lineup changes only while no rank can run on any of its nodes, including the lost ones.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import takewhile

from keepstep.protocol.report import RankPhase
from keepstep.reasons import EventReason, Reason
from workers.contract.agent_messages import AgentStatus
from workers.contract.group_spec import grace_period
from workers.contract.health import RECORDED_MARK
from workers.contract.messages import FailureClass, FollowUp, NodePlace, RankReport
from workers.policy.checkpoints.checkpointing import has_running_task
from workers.policy.checkpoints.schedule import choose_future_step, find_common_pin
from workers.policy.diagnosis.incidents import amend_incident, new_incident, put_incident
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.membership.active_nodes import (
    ActiveNodes,
    choose_active_nodes,
    list_allowed_sizes,
    shun_node,
)
from workers.policy.membership.lost_nodes import FILES_LOST, find_lost_nodes
from workers.policy.model.actions import CoordinatorAction, PauseRanks, StopRanks, TerminateRanks
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision, Transition
from workers.policy.model.group_state import PlannedMove, RecoveryProgress
from workers.policy.model.observation import GroupObservation
from workers.policy.preemption import (
    end_undersized_group,
    has_started_small,
    is_at_rung,
    lacks_snapshot_memory,
    refuse_early,
)
from workers.policy.recovery.budget import TABLE
from workers.policy.recovery.last_copy import must_save_copy
from workers.policy.recovery.on_failure import (
    format_node_names,
    handle_failure,
    handle_unready_nodes,
    lose_with_incident,
    lost_node_verdict,
)
from workers.policy.shutdown import STOP_LIMIT_S, lose_group
from workers.policy.snapshots.restore_plan import find_state_in_memory

PAUSE_S = 30.0  # for a rank to take its snapshot and pause; after that, it has missed the request
MONITOR_S = 30.0  # for a node's monitor to find the fault that ranks have hit
# For nodes with irreplaceable state to respond again; Ray usually gives up on them sooner.
CUT_OFF_S = 60.0
FEW_STEPS = 2  # no job waits for these
BY_THE_CODE = (FailureClass.USER, FailureClass.INTERNAL)
BY_THE_SCRIPT = (*BY_THE_CODE, FailureClass.OUT_OF_MEMORY)


# lost nodes


def handle_lost_nodes(group: Group, seen: GroupObservation, now: float) -> Transition:
    """Handle lost nodes between two generations: replace them, or end the attempt if it has nothing
    worth keeping.
    """
    index = min(group.membership.lost)
    verdict = lost_node_verdict(group, seen, index, now)
    evidence = find_lost_nodes(group, seen, now)[index].evidence
    if group.recovery is not None and _follows_from_loss(group, verdict):
        facts = {
            "cause": verdict.cause.value,
            "kind": verdict.kind,
            "evidence": evidence,
            "hint": "",
            "action": FollowUp.REPLACE,
        }
        group = amend_incident(
            group,
            **facts,
            at=min(verdict.at, group.recovery.incident.at),
            blamed_node=verdict.node,
            blamed_rank=None,
        )
    if (
        group.first
        or len(group.membership.lost) == len(group.members)
        or _has_lost_all_snapshots(group)
    ):
        return lose_with_incident(
            group,
            now,
            verdict,
            verdict.node,
            Reason.NODE_LOST,
            f"{evidence}, so the job needs other nodes",
        )
    if group.recovery is None:
        return handle_failure(group, now, verdict)
    if must_save_copy(group, now):
        return _stop_waiting(
            group, now, f"{evidence}, and the node with the copy of its state cannot keep that"
        )
    return replace_nodes(
        group
        if group.stage is CoordinatorState.REPLACING
        else group.go(CoordinatorState.REPLACING, now),
        seen,
        now,
    )


def _stop_waiting(group: Group, now: float, why: str) -> Transition:
    return (
        group.go(CoordinatorState.SAVING, now)
        if group.depends_on_holder
        else lose_group(group, now, Reason.NODE_LOST, why)
    )


def _has_lost_all_snapshots(group: Group) -> bool:
    """Several nodes rarely die together, so they will probably return.

    A new attempt then finds their snapshots, and spares have none.
    """
    return (
        group.may_hold_state
        and not group.membership.leaving
        and len(group.membership.lost) == len(group.spec.nodes) > 1
    )


def _follows_from_loss(group: Group, verdict: FailureVerdict) -> bool:
    """Return whether the open incident was the first sign of this loss.

    A node's ranks and agent often end before Ray misses the node.
    """
    assert group.recovery is not None
    incident = group.recovery.incident
    related = incident.kind is FailureClass.UNKNOWN or incident.blamed_node in (None, verdict.node)
    return related and incident.cause != verdict.cause and group.recovery.stopped_at is None


def needs_node_change(group: Group, now: float) -> bool:
    """Return whether stopped ranks should not simply restart on the same nodes."""
    return not group.first and (
        choose_active_nodes(group, now) != group.spec.nodes or _failed_on_sick_node(group, now)
    )


def _failed_on_sick_node(group: Group, now: float) -> bool:
    """Return whether a sick node caused the failure.

    Restarting there would only use up the budget.
    """
    if group.recovery is None or now - group.recovery.decided_at > group.spec.timeouts.replace_s:
        return False
    return any(
        p.index in group.membership.sick and p.node_id == group.recovery.incident.blamed_node
        for p in group.spec.nodes
    )


def replace_nodes(group: Group, seen: GroupObservation, now: float) -> Transition:
    """Wait until no rank runs and enough nodes are ready, then change the lineup."""
    lost = find_lost_nodes(group, seen, now)
    if not lost and not needs_node_change(group, now):  # the node is back
        if group.recovery is not None and not group.membership.is_untried:
            group = amend_incident(group, action=FollowUp.RESTART)
        return group.go(CoordinatorState.STOPPING, now)
    running = [
        a
        for a in seen.agents
        if not (lost[a.index].ranks_ended if a.index in lost else _has_stopped(group, a.status))
    ]
    waited_s = now - group.since
    limit_s = group.spec.timeouts.replace_s
    if running and waited_s > max(limit_s, STOP_LIMIT_S):
        return lose_group(
            group,
            now,
            Reason.NODE_LOST,
            "these nodes did not confirm the end of their ranks: "
            f"{format_node_names(group, running)}",
        )
    if running:
        return GroupDecision(
            group, (StopRanks(group.generation.number),), "StoppingRanks", now + REPEAT_S
        )
    if _needs_lost_nodes(group, seen):
        return _await_lost_nodes(group, seen, now)
    changed = next(
        (a.status.problem for a in seen.others if a.status and a.status.input_changed), None
    )
    if changed:
        evidence = f"the replacement node cannot prepare the job: {changed}"
        return handle_unready_nodes(
            group,
            seen,
            now,
            FailureVerdict(
                FailureClass.USER,
                FailureCause.CANNOT_PREPARE,
                None,
                evidence,
                "cannot_prepare",
                now,
            ),
        )
    lineup = choose_active_nodes(group, now)
    if lineup is not None and lineup != group.spec.nodes:
        for place in group.spec.nodes:
            group = (
                shun_node(group, place, now)
                if place.index in lost and lost[place.index].shunned
                else group
            )
        # Not handled at once: the observation still shows the old lineup.
        return GroupDecision(
            _activate_nodes(group, lineup, now).go(CoordinatorState.STOPPING, now),
            (),
            "LineupChanged",
            now,
        )
    enough_coming = (
        len(group.spec.nodes) - len(lost) + len(group.membership.spares)
        >= list_allowed_sizes(group)[-1]
    )
    if lineup is None and waited_s > limit_s and not enough_coming:
        text = (
            f"no replacement was free within timeouts.replace_s = {limit_s:g} s, "
            "so the job frees its other nodes"
        )
        return _stop_waiting(group, now, text)
    return GroupDecision(group, (), "WaitingForReplacement", now + REPEAT_S)


def _needs_lost_nodes(group: Group, seen: GroupObservation) -> bool:
    """Return whether the network may have cut off several nodes, without which the job would go
    back to a checkpoint.
    """
    membership = group.membership
    if (
        len(membership.lost) < 2
        or membership.lost <= membership.draining
        or membership.is_untried
        or not group.may_hold_state
    ):
        return False
    others = tuple(agent for agent in seen.agents if agent.index not in membership.lost)
    statuses = [agent.status for agent in others if agent.status]
    newest = max((held.step for status in statuses for held in status.holdings), default=0)
    unsaved = newest - (group.checkpoint_step or group.spec.committed_step)
    is_cut = any(status.broken_links for status in statuses)
    return (
        is_cut
        and unsaved > FEW_STEPS
        and find_state_in_memory(group, replace(seen, agents=others)) is None
    )


def _await_lost_nodes(group: Group, seen: GroupObservation, now: float) -> GroupDecision:
    """Wait for nodes that are still in the cluster.

    The others return with a new id, and only a new attempt finds their snapshots.
    """
    lost = [agent for agent in seen.agents if agent.index in group.membership.lost]
    if not all(agent.node_lost for agent in lost) and now - group.since < min(
        CUT_OFF_S, group.spec.timeouts.replace_s
    ):
        return GroupDecision(group, (), "WaitingForNetwork", now + REPEAT_S)
    text = (
        "the newest state is incomplete without these nodes, so a new attempt waits for them: "
        f"{format_node_names(group, lost)}"
    )
    return lose_group(group, now, Reason.NODE_LOST, text)


def _has_stopped(group: Group, status: AgentStatus | None) -> bool:
    return status is not None and status.stopped and status.fenced >= group.generation.number


def _activate_nodes(group: Group, lineup: ActiveNodes, now: float) -> Group:
    membership = group.membership
    before = group.spec.nodes
    staying = set(before) & set(lineup)
    out = [place for place in before if place not in staying]
    new = [place for place in lineup if place not in staying]
    changes = "; ".join(
        f"{what}: {_names(places)}" for what, places in (("out", out), ("in", new)) if places
    )
    if len(lineup) == len(before):
        action = FollowUp.REPLACE
        text = changes
    else:
        action = FollowUp.RESIZE
        text = f"from {len(before)} to {len(lineup)} nodes; {changes}"
    if group.recovery is not None:
        incident = group.recovery.incident
        # The monitor may be slower than a rank's crash.
        faults = [fault for fault in _faults(group, out) if fault not in incident.message]
        group = amend_incident(
            group,
            action=action,
            action_reason=text,
            hint="; ".join(filter(None, (incident.hint, *faults))),
        )
    if (
        membership.lost
        and group.may_hold_state
        and "://" in group.spec.storage_url.removeprefix("file://")
    ):
        group = group.with_event(now, EventReason.WORK_SKIPPED, FILES_LOST)
    with_state = (
        []
        if group.depends_on_holder
        else [place for place in out if place.index not in membership.lost]
    )
    group = group.with_membership(
        spares=tuple(spare for spare in membership.spares if spare.place not in new),
        leaving=(*membership.leaving, *with_state),
        retired=(*membership.retired, *(place for place in out if place not in with_state)),
        lost=frozenset(),
        last_trained_size=membership.last_trained_size or len(before),
    )
    checkpointing = group.checkpointing.without_last_tries()  # of a copy holder that could not save
    group = replace(
        group, spec=replace(group.spec, nodes=lineup), unfetched=(), checkpointing=checkpointing
    )
    return group.with_event(now, EventReason.NODES_CHANGED, text)


def _faults(group: Group, places: list[NodePlace]) -> list[str]:
    sick = group.membership.sick
    return [
        f"node {place.label} has a fault: {sick[place.index].rstrip('.')}"
        for place in places
        if place.index in sick
    ]


def _find_drill(group: Group, places: list[NodePlace]) -> str | None:
    """Return the name of the drill if the faults of all these nodes are only played back."""
    is_recorded = all(
        group.membership.sick.get(place.index, "").endswith(RECORDED_MARK) for place in places
    )
    return "recorded_device" if is_recorded else None


def _names(places: list[NodePlace]) -> str:
    return ", ".join(place.label for place in places)


def handle_rank_failure(group: Group, now: float, verdict: FailureVerdict) -> GroupDecision:
    """Handle a failed rank.

    Its script is not to blame on a sick node, or right after a resize. Then we don't use that size
    again.
    """
    size = len(group.spec.nodes)
    if (
        verdict.kind in BY_THE_CODE
        and (blamed := group.report_of(verdict.rank))
        and _seems_sick(group, blamed.place)
    ):
        drill = verdict.drill or _find_drill(group, [blamed.place])
        verdict = replace(
            verdict,
            kind=FailureClass.INFRASTRUCTURE,
            cause=FailureCause.HARDWARE,
            advice="this node has a fault",
            drill=drill,
        )
    elif has_started_small(group) and verdict.kind in BY_THE_SCRIPT:
        return end_undersized_group(group, now, f"its script failed: {verdict.evidence}")
    elif group.membership.last_trained_size not in (None, size) and verdict.kind in BY_THE_SCRIPT:
        group = group.with_membership(failed_sizes=group.membership.failed_sizes | {size})
        evidence = (
            f"the script cannot continue with a world size of {group.spec.world_size}: "
            f"{verdict.evidence}"
        )
        verdict = replace(
            verdict,
            kind=FailureClass.INFRASTRUCTURE,
            cause=FailureCause.CANNOT_RESIZE,
            rank=None,
            evidence=evidence,
        )
    if (
        verdict.cause == FailureCause.HARDWARE
        and (blamed := group.report_of(verdict.rank))
        and _stays_broken(group, blamed.place, now)
    ):
        text = (
            f"node {blamed.place.label} keeps failing, so the job needs other nodes: "
            f"{verdict.evidence}"
        )
        return lose_with_incident(
            replace(group, recovery=None), now, verdict, blamed.node_id, Reason.CANNOT_START, text
        )
    return handle_failure(group, now, verdict)


def _stays_broken(group: Group, place: NodePlace, now: float) -> bool:
    """Return whether restarts have not helped, and no drain has come.

    A monitor misses some faults, and a check moves no job.
    """
    newest = [(i.cause, i.blamed_node) for i in group.history.incidents[-1:]]
    if place.index in group.membership.draining or newest != [
        (FailureCause.HARDWARE, place.node_id)
    ]:
        return False
    step = (
        group.progress.best_step
        if group.progress.reports_steps
        else group.progress.counted_step or None
    )
    before = list(
        takewhile(
            lambda failure: (failure.cause, failure.step) == (FailureCause.HARDWARE, step),
            reversed(group.history.failures),
        )
    )
    return bool(before) and (
        now - before[-1].at >= MONITOR_S
        or len(before) + 1 >= TABLE[FailureClass.INFRASTRUCTURE].same
    )


def _seems_sick(group: Group, place: NodePlace) -> bool:
    """Ranks restart on a broken GPU before the node's monitor reports it, and then fail with all
    kinds of errors.
    """
    incident = group.recovery.incident if group.recovery else None
    return place.index in group.membership.sick or (
        incident is not None
        and (incident.cause, incident.blamed_node) == (FailureCause.HARDWARE, place.node_id)
    )


# planned moves


def begin_move(
    group: Group, seen: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> tuple[Group, tuple[CoordinatorAction, ...]]:
    """Ask training ranks to pause for a better lineup, or to vacate.

    Ranks without snapshots get SIGTERM, so that they can save.
    """
    if group.generation.move is None:
        group = refuse_early(group, seen, now) if group.membership.should_vacate else group
        lineup = () if group.membership.should_vacate else _find_better_nodes(group, seen, now)
        if lineup is None or has_running_task(seen) or any(r.ended_at for r in ranks):
            return group, ()
        step = choose_future_step(ranks) if _can_pause(ranks) else None
        how = "ranks get SIGTERM" if step is None else f"ranks pause after step {step}"
        why = (
            "a node is being drained"
            if group.membership.short_since is not None
            else "more nodes are ready"
        )
        why = (
            why
            if group.membership.vacate is None or group.membership.refusal
            else group.membership.vacate.why
        )
        move = PlannedMove(now, step, save=0 < len(lineup) < len(group.spec.nodes))
        group = group.with_generation(move=move).with_event(
            now, EventReason.NODES_CHANGING, f"{why}, so {how}"
        )
    generation = group.generation
    assert generation.move is not None
    if generation.move.step is None:
        return group, (TerminateRanks(generation.number),)
    return group, (PauseRanks(generation.number, generation.move.step),)


def _can_pause(ranks: Iterable[RankReport]) -> bool:
    """Return whether all ranks can stop at one step, and continue from its snapshot."""
    return all(rank.restored_at and not rank.has_stepped_down for rank in ranks)


def _find_better_nodes(group: Group, seen: GroupObservation, now: float) -> ActiveNodes | None:
    """Return a lineup that is worth a restart.

    Growing is not, if ranks may lack the memory for a snapshot.
    """
    if group.membership.short_since is None and (
        not group.membership.spares or lacks_snapshot_memory(seen)
    ):
        return None
    lineup = choose_active_nodes(group, now)
    is_trial = group.membership.short_since is None and len(lineup or ()) == len(group.spec.nodes)
    # It would lose work, so it waits for the next failure.
    if is_trial and (group.log.doubts or not _can_pause(group.ranks)):
        return None
    return None if lineup == group.spec.nodes else lineup


def finish_move(
    group: Group, seen: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> Transition | None:
    """Stop the ranks once they have paused, or exited after SIGTERM.

    None: they are still training.
    """
    # None with paused ranks if the previous coordinator died before it saved its decision.
    move = group.generation.move
    if move is not None and move.step is None:
        if any(r.ended_at is None for r in ranks) and now < move.at + grace_period(
            group.spec.timeouts.grace_s, ranks
        ):
            return GroupDecision(
                group, (TerminateRanks(group.generation.number),), "GraceRunning", now + REPEAT_S
            )
    elif not _have_paused(ranks, now):
        return None
    elif (
        move is not None
        and move.save
        and (
            has_running_task(seen)
            or find_common_pin([a.status for a in seen.agents if a.status], len(ranks))[0]
        )
    ):
        return GroupDecision(group, (), "SavingBeforeShrinking", now + REPEAT_S)
    if group.membership.should_vacate or is_at_rung(group):
        return group.stop_training(CoordinatorState.SAVING, now)
    group = _blame_sick_nodes(
        group, move.at if move is not None and move.step is None else now, now
    )
    return group.stop_training(CoordinatorState.STOPPING, now)


def _blame_sick_nodes(group: Group, stopped_at: float, now: float) -> Group:
    """Open an incident if the move leaves a sick node.

    It costs no restart budget, because no rank has failed.
    """
    lineup = choose_active_nodes(group, now) or ()
    sick = [
        place
        for place in group.spec.nodes
        if place.index in group.membership.sick and place not in lineup
    ]
    if not sick:
        return group
    verdict = FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.SICK_NODE,
        None,
        "; ".join(_faults(group, sick)),
        "sick_node",
        stopped_at,
    )
    incident = replace(
        new_incident(group, verdict, sick[0].node_id, stopped_at),
        action=FollowUp.REPLACE,
        drill=_find_drill(group, sick),
    )
    return replace(
        put_incident(group, incident), recovery=RecoveryProgress(incident, stopped_at)
    ).with_event(now, EventReason.FAILURE, incident.message)


def _have_paused(ranks: tuple[RankReport, ...], now: float) -> bool:
    """Return whether no more ranks will pause.

    We wait for one that is still working on the step, for example in an evaluation.
    """
    paused = [r.step or 0 for r in ranks if r.phase is RankPhase.PAUSED]
    others = (r for r in ranks if r.phase is not RankPhase.PAUSED)
    first = min(paused, default=None)
    return first is not None and all(
        (r.step or 0) >= first and now - (r.step_at or now) > PAUSE_S for r in others
    )
