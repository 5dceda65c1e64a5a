"""PURE: changes the nodes of a running group: replaces lost and draining ones, shrinks and grows.

``active_nodes`` chooses the nodes.

    a node is lost ---------------------------------> REPLACING -> STOPPING -> LOCATING -> LAUNCHING
    better nodes are ready -> ranks pause -> STOPPING ----^

The active nodes change only while no rank can run on any of them, including the lost ones.

Survivors don't wait forever: two jobs that each lost a node could wait for each other's nodes.

The active nodes are those that train, and ``group.recovery`` is the open incident. A draining node
still works, but the job should leave it. A sick one is draining because of a fault. A leaving one
no longer trains, but still offers its snapshots. ``lose_group`` ends the attempt, and the server
then starts another.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from keepstep.protocol.report import RankPhase
from keepstep.reasons import EventReason, Reason
from workers.contract.group_spec import grace_period
from workers.contract.health import RECORDED_MARK
from workers.contract.messages import FailureClass, FollowUp, Incident, NodePlace, RankReport
from workers.policy.checkpoints.checkpointing import decide_checkpointing, has_running_task
from workers.policy.checkpoints.schedule import choose_future_step, find_common_pin
from workers.policy.diagnosis.incidents import amend_incident, new_incident, put_incident
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.membership.active_nodes import (
    ActiveNodes,
    choose_active_nodes,
    list_allowed_sizes,
    shun_node,
)
from workers.policy.membership.lost_nodes import FILES_LOST, NodeLoss, find_lost_nodes
from workers.policy.model.actions import CoordinatorAction, PauseRanks, StopRanks, TerminateRanks
from workers.policy.model.causes import FailureCause
from workers.policy.model.checkpoint_actions import CheckpointTask
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision, Transition
from workers.policy.model.group_state import PlannedMove, RecoveryProgress
from workers.policy.model.observation import AgentObservation, GroupObservation
from workers.policy.preemption import (
    end_undersized_group,
    has_started_small,
    is_at_rung,
    lacks_snapshot_memory,
    refuse_if_saving_would_fail,
)
from workers.policy.recovery.budget import BUDGET_BY_CLASS
from workers.policy.recovery.on_failure import (
    format_node_names,
    handle_failure,
    handle_unready_nodes,
    lose_with_incident,
    lost_node_verdict,
)
from workers.policy.shutdown import STOP_LIMIT_S, lose_group

PAUSE_S = 30.0  # for a rank to take its snapshot and pause; after that, it has missed the request
MONITOR_S = 30.0  # for a node's monitor to find the fault that ranks have hit
BY_THE_CODE = (FailureClass.USER, FailureClass.INTERNAL)
BY_THE_SCRIPT = (*BY_THE_CODE, FailureClass.OUT_OF_MEMORY)


# lost nodes


def handle_lost_nodes(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Replace lost nodes between generations, or end an attempt that has nothing worth keeping.

    If no incident is open yet, this first records one, and a later decision goes on to the
    replacement.
    """
    # An incident blames only one node. If several are lost, we take the first.
    index = min(group.membership.lost)
    verdict = lost_node_verdict(group, observation, index, now)
    evidence = find_lost_nodes(group, observation, now)[index].evidence
    # The open incident has blamed a symptom of this loss, such as a rank's death, so correct it.
    if group.recovery is not None and _follows_from_loss(group, verdict):
        group = amend_incident(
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
    has_lost_all_nodes = len(group.membership.lost) == len(group.members)
    if group.has_never_trained or has_lost_all_nodes:
        text = f"{evidence}, so the job needs other nodes"
        return lose_with_incident(group, now, verdict, verdict.node, Reason.NODE_LOST, text)
    if group.recovery is None:
        return handle_failure(group, now, verdict)
    if group.stage is not CoordinatorState.REPLACING:
        group = group.enter_stage(CoordinatorState.REPLACING, now)
    return replace_nodes(group, observation, now)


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


def needs_node_change(group: Group, now: float) -> bool:
    """Return whether stopped ranks should not simply restart on the same nodes."""
    if group.has_never_trained:
        return False
    return choose_active_nodes(group, now) != group.spec.nodes or _failed_on_sick_node(group, now)


def _failed_on_sick_node(group: Group, now: float) -> bool:
    """Return whether the open incident blames a node with a known fault.

    Restarting there would only use up the budget. After ``timeouts.replace_s``, we try it anyway.
    """
    if group.recovery is None or now - group.recovery.decided_at > group.spec.timeouts.replace_s:
        return False
    sick = (place for place in group.spec.nodes if place.index in group.membership.fault_by_index)
    return any(place.node_id == group.recovery.incident.blamed_node for place in sick)


def replace_nodes(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Wait until no rank runs and enough nodes are ready, then change the active nodes."""
    lost = find_lost_nodes(group, observation, now)
    # The node is back, so an ordinary restart follows. The incident says so, unless it has already
    # replaced a node.
    if not lost and not needs_node_change(group, now):
        if group.recovery is not None and not group.membership.has_just_changed:
            group = amend_incident(group, action=FollowUp.RESTART)
        return group.enter_stage(CoordinatorState.STOPPING, now)
    running_agents = [agent for agent in observation.agents if not _has_stopped(group, agent, lost)]
    waited_s = now - group.stage_since
    replace_s = group.spec.timeouts.replace_s
    if running_agents and waited_s > max(replace_s, STOP_LIMIT_S):
        names = format_node_names(group, running_agents)
        text = f"these nodes did not confirm the end of their ranks: {names}"
        return lose_group(group, now, Reason.NODE_LOST, text)
    if running_agents:
        return GroupDecision(
            group, (StopRanks(group.generation.number),), "StoppingRanks", now + REPEAT_S
        )
    # If the job's input data has changed, no new node would help.
    verdict = _judge_changed_input(observation, now)
    if verdict is not None:
        return handle_unready_nodes(group, observation, now, verdict)
    chosen = choose_active_nodes(group, now)
    if chosen is not None and chosen != group.spec.nodes:
        for place in group.spec.nodes:
            # This node cannot reach the others, but looks healthy to the server. Ask not to get it
            # again.
            if place.index in lost and lost[place.index].must_be_shunned:
                group = shun_node(group, place, now)
        group = _activate_nodes(group, chosen, now).enter_stage(CoordinatorState.STOPPING, now)
        # Return a decision, so that the next stage gets a new observation. This one still shows
        # the old nodes.
        return GroupDecision(group, (), "LineupChanged", now)
    # Give up after ``replace_s``, unless the spares that are warming up will be enough.
    expected_size = len(group.spec.nodes) - len(lost) + len(group.membership.spares)
    smallest_size = list_allowed_sizes(group)[-1]
    if chosen is None and waited_s > replace_s and expected_size < smallest_size:
        text = (
            f"no replacement was free within timeouts.replace_s = {replace_s:g} s, "
            "so the job frees its other nodes"
        )
        return lose_group(group, now, Reason.NODE_LOST, text)
    return GroupDecision(group, (), "WaitingForReplacement", now + REPEAT_S)


def _judge_changed_input(observation: GroupObservation, now: float) -> FailureVerdict | None:
    """Return a verdict if a new node has found that an input of the job has changed."""
    changed = [
        agent.status
        for agent in observation.inactive_agents
        if agent.status and agent.status.input_changed
    ]
    if not changed or not changed[0].problem:
        return None
    evidence = f"the replacement node cannot prepare the job: {changed[0].problem}"
    return FailureVerdict(
        FailureClass.USER,
        FailureCause.CANNOT_PREPARE,
        rank=None,
        evidence=evidence,
        signature="cannot_prepare",
        at=now,
    )


def _has_stopped(group: Group, agent: AgentObservation, lost: dict[int, NodeLoss]) -> bool:
    """Return whether a node's ranks have ended, and cannot start again in this generation."""
    if agent.index in lost:
        return lost[agent.index].ranks_ended
    status = agent.status
    return (
        status is not None
        and status.stopped
        and status.fenced_generation >= group.generation.number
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
    changes = (("out", outgoing), ("in", incoming))
    text = "; ".join(f"{word}: {_join_labels(places)}" for word, places in changes if places)
    action = FollowUp.REPLACE
    if len(chosen) != len(before):
        action = FollowUp.RESIZE
        text = f"from {len(before)} to {len(chosen)} nodes; {text}"
    if group.recovery is not None:
        incident = group.recovery.incident
        # A node's monitor may have found its fault only after a rank had crashed there.
        faults = _describe_faults(group, outgoing)
        new_faults = [fault for fault in faults if fault not in incident.message]
        hint = "; ".join(filter(None, (incident.hint, *new_faults)))
        group = amend_incident(group, action=action, action_reason=text, hint=hint)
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
    return group.with_event(now, EventReason.NODES_CHANGED, text)


def _describe_faults(group: Group, places: list[NodePlace]) -> list[str]:
    sick = group.membership.fault_by_index
    return [
        f"node {place.label} has a fault: {sick[place.index].text.rstrip('.')}"
        for place in places
        if place.index in sick
    ]


def _find_drill(group: Group, places: list[NodePlace]) -> str | None:
    """Return the drill's name if a drill has faked the faults of all these nodes, else None."""
    # A drill tests recovery with a fake fault. This drill plays back the recording of a faulty
    # device, and the messages of its faults end with RECORDED_MARK.
    is_recorded = all(
        place.index in group.membership.fault_by_index
        and group.membership.fault_by_index[place.index].text.endswith(RECORDED_MARK)
        for place in places
    )
    return "recorded_device" if is_recorded else None


def _join_labels(places: list[NodePlace]) -> str:
    return ", ".join(place.label for place in places)


def handle_rank_failure(group: Group, now: float, verdict: FailureVerdict) -> GroupDecision:
    """Correct the verdict on a failed rank by what we know about the nodes, then handle it.

    The script is not to blame on a sick node. Neither is it right after a resize, and then we don't
    use that size again. If a node's hardware keeps failing, the attempt ends.
    """
    size = len(group.spec.nodes)
    # ``last_trained_size`` is None once the current nodes have trained.
    has_just_resized = group.membership.last_trained_size not in (None, size)
    blamed = group.report_of(verdict.rank)
    # An error of the code on a faulty node is the hardware's.
    if verdict.kind in BY_THE_CODE and blamed and _seems_sick(group, blamed.place):
        drill = verdict.drill or _find_drill(group, [blamed.place])
        verdict = replace(
            verdict,
            kind=FailureClass.INFRASTRUCTURE,
            cause=FailureCause.HARDWARE,
            advice="this node has a fault",
            drill=drill,
        )
    # The attempt has begun with fewer nodes than requested, and the script may not allow that.
    elif has_started_small(group) and verdict.kind in BY_THE_SCRIPT:
        return end_undersized_group(group, now, f"its script failed: {verdict.evidence}")
    elif has_just_resized and verdict.kind in BY_THE_SCRIPT:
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
    is_hardware = verdict.cause == FailureCause.HARDWARE
    if is_hardware and blamed and _is_persistently_broken(group, blamed.place, now):
        text = (
            f"node {blamed.place.label} keeps failing, so the job needs other nodes: "
            f"{verdict.evidence}"
        )
        return lose_with_incident(
            replace(group, recovery=None), now, verdict, blamed.node_id, Reason.CANNOT_START, text
        )
    return handle_failure(group, now, verdict)


def _is_persistently_broken(group: Group, place: NodePlace, now: float) -> bool:
    """Return whether a node's hardware keeps failing, though nothing has drained the node.

    Its monitor gets MONITOR_S from the first failure to notice. It misses some faults, though, and
    a failed health check moves no job.
    """
    if place.index in group.membership.draining or not group.history.incidents:
        return False
    if not _blames_hardware(group.history.incidents[-1], place):
        return False
    hardware_failures = []  # in a row and without a new step, newest first
    for failure in reversed(group.history.failures):
        if failure.cause != FailureCause.HARDWARE or failure.step != group.progress.reached_step:
            break
        hardware_failures.append(failure)
    if not hardware_failures:
        return False
    # Don't wait for the monitor if the current failure would end the attempt anyway.
    is_last_try = (
        len(hardware_failures) + 1 >= BUDGET_BY_CLASS[FailureClass.INFRASTRUCTURE].max_same_failures
    )
    return now - hardware_failures[-1].at >= MONITOR_S or is_last_try


def _seems_sick(group: Group, place: NodePlace) -> bool:
    """Return whether the node is sick, or the open incident blames its hardware.

    Ranks restart on a broken GPU before the node's monitor reports it, and then fail with all
    kinds of errors.
    """
    if place.index in group.membership.fault_by_index:
        return True
    return group.recovery is not None and _blames_hardware(group.recovery.incident, place)


def _blames_hardware(incident: Incident, place: NodePlace) -> bool:
    return incident.cause == FailureCause.HARDWARE and incident.blamed_node == place.node_id


# planned moves


def begin_move(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> tuple[Group, tuple[CoordinatorAction, ...]]:
    """Ask training ranks to pause, if better nodes are ready or the group must give up its nodes.

    Ranks without snapshots get SIGTERM instead, so that they can save. The order is repeated until
    ``finish_move`` stops them.
    """
    if group.generation.move is None:
        # The group should save and end, but refuses if that would probably fail.
        if group.membership.should_vacate:
            group = refuse_if_saving_would_fail(group, observation, now)
        # ``chosen`` is empty if the group gives up all its nodes, and None if it has no reason to
        # move.
        chosen = (
            () if group.membership.should_vacate else _find_better_nodes(group, observation, now)
        )
        # Don't begin during a checkpoint task, or once a rank has ended.
        if chosen is None or has_running_task(observation) or any(rank.ended_at for rank in ranks):
            return group, ()
        # A job that shrinks gives nodes away before it knows that it can train without them, so it
        # writes a checkpoint first.
        is_shrinking = 0 < len(chosen) < len(group.spec.nodes)
        step = choose_future_step(ranks) if _can_pause(ranks) else None
        how = "ranks get SIGTERM" if step is None else f"ranks pause after step {step}"
        text = f"{_explain_move(group)}, so {how}"
        move = PlannedMove(now, step, save=is_shrinking)
        group = group.with_generation(move=move).with_event(now, EventReason.NODES_CHANGING, text)
    generation = group.generation
    assert generation.move is not None
    if generation.move.step is None:
        return group, (TerminateRanks(generation.number),)
    return group, (PauseRanks(generation.number, generation.move.step),)


def _explain_move(group: Group) -> str:
    membership = group.membership
    if membership.vacate is not None and not membership.vacate_refusal:
        return membership.vacate.why
    if membership.short_of_nodes_since is not None:
        return "a node is being drained"
    return "more nodes are ready"


def _can_pause(ranks: Iterable[RankReport]) -> bool:
    """Return whether all ranks can stop at one step, and continue from its snapshot."""
    return all(rank.restored_at and not rank.has_stepped_down for rank in ranks)


def _find_better_nodes(
    group: Group, observation: GroupObservation, now: float
) -> ActiveNodes | None:
    """Return other active nodes that are worth a restart, or None to stay on the current ones."""
    # No active node is lost or draining.
    is_optional = group.membership.short_of_nodes_since is None
    # An optional move needs spares, and is too risky if ranks may lack the memory for a snapshot.
    if is_optional and (not group.membership.spares or lacks_snapshot_memory(observation)):
        return None
    chosen = choose_active_nodes(group, now)
    # Swapping out a node that only seems slow or unreliable must lose no work. It might if warnings
    # cast doubt on resumes (``event_log.doubts``), or if ranks have no snapshots. The swap then
    # waits for the next failure.
    is_optional_swap = is_optional and len(chosen or ()) == len(group.spec.nodes)
    if is_optional_swap and (group.event_log.doubts or not _can_pause(group.ranks)):
        return None
    return None if chosen == group.spec.nodes else chosen


def finish_move(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> Transition | None:
    """Stop the ranks of a planned move once they have paused, or exited after SIGTERM.

    Returns None while they still train.
    """
    # ``move`` may be None although ranks pause: at a rung, the step where a sweep compares its
    # jobs, or if the previous coordinator died before it saved its decision.
    move = group.generation.move
    stopped_at = now
    if move is not None and move.step is None:  # the ranks got SIGTERM
        stopped_at = move.at
        is_running = any(rank.ended_at is None for rank in ranks)
        if is_running and now < move.at + grace_period(group.spec.timeouts.grace_s, ranks):
            return GroupDecision(
                group, (TerminateRanks(group.generation.number),), "GraceRunning", now + REPEAT_S
            )
    elif not _have_paused(ranks, now):
        return None
    elif move is not None and move.save and _has_checkpoint_work(group, observation, now):
        return GroupDecision(group, (), "SavingBeforeShrinking", now + REPEAT_S)
    # In these cases the attempt saves and ends. Otherwise the ranks restart on the new nodes.
    if group.membership.should_vacate or is_at_rung(group):
        return group.stop_training(CoordinatorState.SAVING, now)
    group = _blame_sick_nodes(group, stopped_at, now)
    return group.stop_training(CoordinatorState.STOPPING, now)


def _has_checkpoint_work(group: Group, observation: GroupObservation, now: float) -> bool:
    """Return whether a checkpoint task runs, or is about to start on a step that all have pinned.

    Don't wait for the pin itself. If the ranks have died, their agents report it forever.
    """
    if has_running_task(observation):
        return True
    statuses = [agent.status for agent in observation.agents if agent.status]
    pinned_step, _ = find_common_pin(statuses, group.spec.world_size)
    _, actions = decide_checkpointing(group, observation, now)
    return pinned_step is not None and any(isinstance(action, CheckpointTask) for action in actions)


def _blame_sick_nodes(group: Group, stopped_at: float, now: float) -> Group:
    """Open an incident if the move leaves a sick node.

    It costs no restart budget, because no rank has failed.
    """
    chosen = choose_active_nodes(group, now) or ()
    sick = [
        place
        for place in group.spec.nodes
        if place.index in group.membership.fault_by_index and place not in chosen
    ]
    if not sick:
        return group
    verdict = FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.SICK_NODE,
        rank=None,
        evidence="; ".join(_describe_faults(group, sick)),
        signature="sick_node",
        at=stopped_at,
    )
    incident = replace(
        new_incident(group, verdict, sick[0].node_id, stopped_at),
        action=FollowUp.REPLACE,
        drill=_find_drill(group, sick),
    )
    group = replace(put_incident(group, incident), recovery=RecoveryProgress(incident, stopped_at))
    return group.with_event(now, EventReason.FAILURE, incident.message)


def _have_paused(ranks: tuple[RankReport, ...], now: float) -> bool:
    """Return whether some ranks have paused, and no more will.

    We wait for a rank that is still working on the step, for example in an evaluation. One that
    finished the step over PAUSE_S ago and has not paused has missed the request.
    """
    paused_steps = [rank.step or 0 for rank in ranks if rank.phase is RankPhase.PAUSED]
    if not paused_steps:
        return False
    pause_step = min(paused_steps)
    unpaused = (rank for rank in ranks if rank.phase is not RankPhase.PAUSED)
    return all(
        (rank.step or 0) >= pause_step and now - (rank.step_at or now) > PAUSE_S
        for rank in unpaused
    )
