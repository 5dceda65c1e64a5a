"""PURE: decides what a coordinator does next.

``decide_group`` returns the new state, actions, a reason and when to look again. Actions are
idempotent and repeated until their effect is visible. A generation, which is one start of all
ranks, begins only when no process of an earlier one is left on any node. An outcome never changes.

``group.stage`` is what the coordinator is doing, and each stage has a handler. A handler returns a
``GroupDecision``, or a ``Group`` in its next state, which is handled at once. ``group.stage_since``
is when the stage began, ``group.recovery`` the open incident, and ``group.end_request`` the
server's request to end. A verdict says what has failed and who is to blame. To vacate is to save
and end, so that the nodes become free. ``lose_group`` ends only this attempt, and the server then
starts another.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace

from keepstep.reasons import EventReason, Reason
from workers.contract.messages import FailureClass, Outcome, RankReport
from workers.policy.accounting import set_preparing, update_time_account
from workers.policy.checkpoints.checkpointing import apply_task_results, decide_checkpointing
from workers.policy.diagnosis.incidents import (
    correct_by_survivors,
    mark_training,
)
from workers.policy.diagnosis.protection import (
    judge_protection,
    remember_protection,
    warn_if_started_over,
)
from workers.policy.diagnosis.rank_progress import (
    can_unstage,
    find_training_start,
    follow_reporting,
    mark_ended_if_raised,
    report_nonfinite,
)
from workers.policy.diagnosis.verdict import (
    has_failed,
    has_only_secondary_failures,
    is_secondary_failure,
    judge_failure,
    judge_success,
    judge_unseen_files,
)
from workers.policy.heartbeats import SHORTEST_S, heartbeat_s
from workers.policy.integrity.divergence import handle_divergence
from workers.policy.integrity.replicas import compare_replicas, repair_replicas
from workers.policy.integrity.rollback import finish_rollback
from workers.policy.integrity.verification import complete_incidents, judge_resume
from workers.policy.membership.active_nodes import choose_active_nodes, update_membership
from workers.policy.membership.lost_nodes import list_link_failures
from workers.policy.model.actions import (
    CoordinatorAction,
    LaunchGeneration,
    ReleaseNode,
    TerminateRanks,
    UnstageCheckpoints,
)
from workers.policy.model.group import (
    REPEAT_S,
    CoordinatorState,
    Group,
    GroupDecision,
    Transition,
)
from workers.policy.model.observation import (
    AGENT_LOST_S,
    AGENT_RETURN_S,
    AgentEvent,
    GroupObservation,
    are_all_ranks_stopped,
    is_awaiting_launch,
    is_copying_files,
    list_lost_agents,
    list_rank_reports,
)
from workers.policy.preemption import (
    end_undersized_group,
    has_started_small,
    save_and_vacate,
)
from workers.policy.recovery.budget import RESTARTS_FORBIDDEN
from workers.policy.recovery.hang_check import check_hang
from workers.policy.recovery.node_replacement import (
    begin_move,
    finish_move,
    handle_lost_nodes,
    handle_rank_failure,
    needs_node_change,
    replace_nodes,
)
from workers.policy.recovery.node_shutdowns import (
    follow_shutdowns,
    must_let_script_save,
    must_save_now,
    would_strand_files,
)
from workers.policy.recovery.on_failure import (
    LAUNCH_S,
    find_node_failure,
    format_node_names,
    handle_failure,
    handle_unready_nodes,
    judge_launcher_crash,
    judge_start_problem,
    launch_timeout_verdict,
    start_timeout_verdict,
    stop_ranks,
)
from workers.policy.recovery.output_wait import await_outputs
from workers.policy.recovery.restore_choice import decide_locating, decide_staging
from workers.policy.recovery.script_checkpoints import blame_checkpoint
from workers.policy.recovery.serving_ranks import (
    list_needed_serving_ranks,
)
from workers.policy.recovery.state_wait import await_state, is_awaiting_state
from workers.policy.recovery.storage_wait import await_storage, blame_storage
from workers.policy.shutdown import (
    decide_closing,
    decide_ended,
    decide_ending,
    decide_saving,
    end_after_failure,
    end_idle_group,
    finish_group,
    lose_group,
)

REAL_CAUSE_S = 0.3  # wait this long for the real cause while all failures are secondary
PLACING_S = 600.0  # for agents to start; generous, because Ray reports dead ones at once
PROBLEM_REPORTS_S = 60.0  # after one node reports a problem, wait this long for the others
FILES_S = 60.0  # for nodes to report which of ``success.files`` exist
# A request to save and end waits this long for the first snapshots of new active nodes.
SETTLE_S = 300.0
SHORT_OUTAGE_S = 60.0  # a cancel stops waiting for them once the storage has been away for longer
FIRST_STEP_CHECK_S = 60.0  # the longest time between two decisions before the first step


def decide_group(group: Group, observation: GroupObservation, now: float) -> GroupDecision:
    """Return the group's next state, and what to do now. ``now`` is Unix time in seconds."""
    # Record what has happened since the last decision: shutdowns of nodes, the ranks' reports,
    # granted and lost nodes, finished checkpoint tasks, and the checks of replicas and resumes.
    before, observation = follow_shutdowns(group, observation, now)
    group = _record_observation(before, observation, now)
    group = update_membership(group, observation, now)
    group, new_tasks = apply_task_results(group, observation, now)
    group, naming_tasks = compare_replicas(group, observation, now)
    new_tasks += naming_tasks
    # The new checkpoint tasks count as running already, so that the rules below wait for them.
    observation = replace(observation, tasks=observation.tasks.union(new_tasks))
    group = judge_resume(group, observation, now)

    # Go from stage to stage, until one must act or wait.
    transition: Transition = group
    while isinstance(transition, Group):
        transition = _decide_transition(transition, observation, now)

    # Add the work that goes on beside the stages. Each call may change the group, and add actions.
    group = transition.group
    # Judge the resume again: if the group has just ended, no more results of the ranks will come.
    group = judge_resume(group, observation, now, is_over=group.stage is CoordinatorState.ENDED)
    group = complete_incidents(group)
    group, checkpoint_actions = decide_checkpointing(group, observation, now)
    actions = (
        *transition.actions,
        *new_tasks,
        *checkpoint_actions,
        *map(ReleaseNode, group.membership.retired),
    )
    return replace(transition, group=update_time_account(group, now), actions=actions)


def _decide_transition(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Apply the rules that hold in many stages, then the rule of the group's own stage.

    Returns a decision, or the group in its next state, for which the caller asks again.
    """
    has_new_request = (
        observation.end_request is not None and group.end_request != observation.end_request
    )
    is_closed = group.stage in (CoordinatorState.CLOSING, CoordinatorState.ENDED)
    if has_new_request and not is_closed and not _end_must_wait(group, observation, now):
        group = replace(group, end_request=observation.end_request)
    # NaN in the weights may call for a rollback.
    divergence_result = handle_divergence(group, observation, now)
    if divergence_result is not None:
        return divergence_result
    # The ranks have succeeded, but if their copies of the model differ, they may have to roll back.
    # While they train, ``_decide_training`` checks this.
    if group.stage is CoordinatorState.FINISHING:
        repair = repair_replicas(group, now)
        if repair is not None:
            return repair
    # Ranks that have not begun to train need no SIGTERM and no grace period.
    if group.end_request is not None and (
        group.stage in _ENDS_AT_ONCE or is_awaiting_state(group, observation)
    ):
        group = end_idle_group(group, now)
    is_idle = group.stage in _BETWEEN_GENERATIONS
    # The group must give up its nodes, and has no training ranks to pause. So it saves at once,
    # unless new nodes must first receive the state that they are to save.
    if group.membership.should_vacate and is_idle and not group.membership.has_just_changed:
        group = group.enter_stage(CoordinatorState.SAVING, now)
    if must_save_now(group, observation, now):  # a node shuts down
        group = group.stop_training(CoordinatorState.SAVING, now)
    if group.membership.lost and group.stage in _BETWEEN_GENERATIONS:
        return handle_lost_nodes(group, observation, now)
    crash = (
        judge_launcher_crash(group, observation, now) if group.stage in _USES_LAUNCHERS else None
    )
    if crash is not None:
        # In WARMING there are no ranks to restart, so the crash counts as a node that is not ready.
        if group.stage is CoordinatorState.WARMING:
            return handle_unready_nodes(group, observation, now, crash)
        return handle_failure(group, now, crash)
    # A wait for storage comes before the stage's own rule.
    return await_storage(group, observation, now) or _HANDLERS[group.stage](group, observation, now)


def _end_must_wait(group: Group, observation: GroupObservation, now: float) -> bool:
    """Return whether a request to save and end must wait until the active nodes have the state.

    Right after a change of nodes, the new ones have no snapshots to write as a checkpoint. The
    request waits for at most SETTLE_S.
    """
    request = observation.end_request
    if request is None:
        return False
    membership = group.membership
    is_cancel = not request.will_resume
    # A cancel waits neither for a long outage of storage nor for nodes that will not come.
    if is_cancel:
        if group.storage_wait is not None and now - group.storage_wait.since > SHORT_OUTAGE_S:
            return False
        if membership.lost and not membership.spares and choose_active_nodes(group, now) is None:
            return False  # a cancelled job gets no more nodes
    has_replacement = bool(membership.lost and membership.spares)
    is_changing = group.is_fetching or membership.has_just_changed or has_replacement
    return request.save and is_changing and now - request.at < SETTLE_S


def _is_recorded(group: Group, note: AgentEvent) -> bool:
    content = (note.reason, note.text, note.rank)
    return any(
        (event.reason, event.message, event.rank) == content for event in group.event_log.events
    )


def _record_observation(group: Group, observation: GroupObservation, now: float) -> Group:
    """Record the nodes' notes as events, and keep what their rank reports show.

    A note is a message from an agent for the user. It is dropped if it says nothing new.
    """
    # ``lapse_s`` is how long the coordinator has stalled, which must not use up the stage's time
    # limits. ``fence`` is the highest fencing token of any server, by which older ones are refused.
    group = replace(
        group,
        stage_since=group.stage_since + observation.lapse_s,
        fence=max(group.fence, observation.fence),
    )
    for note in observation.agent_events:
        # ``again``: an earlier coordinator may have recorded this note already.
        if not (note.again and _is_recorded(group, note)):
            group = group.with_event(now, note.reason, note.text, note.rank)
    group = set_preparing(group, _describe_preparation(group, observation), now)
    # With roles, some ranks only serve the others, like parameter servers. Their last reports stay
    # if no new ones have come.
    if group.spec.roles:
        reports = list_rank_reports(group, observation, serving=True)
        serving = tuple(mark_ended_if_raised(rank, now) for rank in reports)
        group = replace(group, serving_ranks=serving or group.serving_ranks)
    return _record_training_ranks(group, observation, now)


def _record_training_ranks(group: Group, observation: GroupObservation, now: float) -> Group:
    """Keep the newest reports of the training ranks, and update the job's progress from them.

    ``counted`` steps are optimizer updates that KeepStep counts in a script that reports no steps.
    They are tracked apart from ``best_step``, because they say nothing about saved state.
    """
    ranks = list_rank_reports(group, observation)
    if not ranks:
        return group
    updated = follow_reporting(group, ranks)
    # The script has begun or ceased to report steps. That decides whether ``list_rank_reports``
    # drops counted steps, so list the reports again.
    if updated is not group:
        group = updated
        ranks = list_rank_reports(group, observation)
    group = finish_rollback(replace(group, ranks=ranks))
    reached_step = group.progress.reached_step
    group = report_nonfinite(group, ranks, now)
    reported_steps = [rank.step for rank in ranks if rank.step and not rank.counted]
    best_step = max([*reported_steps, group.progress.best_step or 0]) or None
    pauses_s = [rank.longest_pause for rank in ranks if rank.longest_pause is not None]
    longest_pause_s = max([group.progress.longest_pause, *pauses_s])
    if len(ranks) == group.spec.world_size and all(rank.counted for rank in ranks):
        group = group.with_progress(counted_step=max(rank.step or 0 for rank in ranks))
    group = group.with_progress(best_step=best_step, longest_pause=longest_pause_s)
    # The job's protection says how much of its work a restart would keep.
    return warn_if_started_over(remember_protection(group, now), reached_step, now)


def _describe_preparation(group: Group, observation: GroupObservation) -> str:
    """Return which long work keeps nodes from getting ready, or "" if there is none."""
    busy = [
        (agent.index, agent.status.preparing)
        for agent in observation.agents
        if agent.status and agent.status.preparing
    ]
    if not busy:
        return ""
    index, activity = busy[0]
    text = f"node {group.place(index).label} is {activity}"
    other_count = len(busy) - 1
    if not other_count:
        return text
    nodes_are = "node is" if other_count == 1 else "nodes are"
    return f"{text}, and {other_count} more {nodes_are} not ready either"


def _decide_placing(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Wait until the agents of all active nodes respond, for at most PLACING_S."""
    # An agent has no status until its first answer, and ``missing_since`` while it is silent.
    silent = [
        agent
        for agent in observation.agents
        if agent.status is None or agent.missing_since is not None
    ]
    if not silent:
        return group.enter_stage(CoordinatorState.WARMING, now)
    if now - group.stage_since > PLACING_S:
        names = format_node_names(group, silent)
        text = f"KeepStep's agents on these nodes did not respond within {PLACING_S:.0f} s: {names}"
        return lose_group(group, now, Reason.START_TIMEOUT, text)
    return GroupDecision(group, (), "WaitingForAgents", group.stage_since + PLACING_S)


def _decide_warming(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Wait until all nodes are ready to launch, then start a generation.

    End the attempt if a node reports a problem, loses its agent, or takes too long.
    """
    lost_agents = list_lost_agents(observation, now)
    # A lost agent gets AGENT_RETURN_S to be replaced.
    if lost_agents and now - group.stage_since > AGENT_RETURN_S:
        text = f"the agent on node {group.place(lost_agents[0].index).label} was lost"
        return lose_group(group, now, Reason.NODE_LOST, text)
    verdict = judge_start_problem(group, observation, now)
    all_reported = all(
        agent.status is not None and (agent.status.ready or agent.status.problem)
        for agent in observation.agents
    )
    is_late = now - group.stage_since > PROBLEM_REPORTS_S
    # Whether the other nodes fail too decides who is to blame, so wait a while for their reports.
    # There is no need to wait if the verdict already blames the user.
    if verdict is not None and (all_reported or verdict.kind == FailureClass.USER or is_late):
        return handle_unready_nodes(group, observation, now, verdict)
    if not lost_agents and all(
        agent.status is not None and agent.status.ready for agent in observation.agents
    ):
        return _start_generation(group, observation, now)
    if not lost_agents and now - group.stage_since > group.spec.ready_s:
        return handle_unready_nodes(group, observation, now, start_timeout_verdict(group, now))
    return GroupDecision(group, (), "Warming", now + REPEAT_S)


def _start_generation(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Start the next generation with the current agents.

    It begins by locating the state to restore.
    """
    if group.generation.number >= 0 and not group.spec.restart.enabled:  # as after a drain
        text = f"the ranks had to stop; {RESTARTS_FORBIDDEN}"
        return end_after_failure(group, now, Outcome.FAILED, Reason.BUDGET_SPENT, text)
    # Remember each agent's process. If another one answers later, the agent has restarted.
    incarnations = {
        agent.index: agent.status.incarnation for agent in observation.agents if agent.status
    }
    return replace(group.enter_stage(CoordinatorState.LOCATING, now), incarnations=incarnations)


def _decide_launching(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Repeat the launch order until all nodes have started their ranks, or one fails."""
    assert group.restore is not None
    node_failure = find_node_failure(group, observation, now)
    if node_failure is not None:
        return handle_failure(group, now, node_failure)
    generation = group.generation.number
    if all(agent.status and agent.status.generation == generation for agent in observation.agents):
        return group.enter_stage(CoordinatorState.TRAINING, now)
    start_failure = judge_start_problem(group, observation, now)
    if start_failure is not None:
        return handle_failure(group, now, start_failure)
    # Nodes that copy the script's files get more time, and keep it until they have launched.
    needs_time = is_copying_files(observation) or is_awaiting_launch(observation)
    copying_s = group.spec.timeouts.prepare_s if needs_time else 0.0
    if now - group.stage_since > LAUNCH_S + copying_s:
        return handle_failure(group, now, launch_timeout_verdict(now))
    # The ranks report when they finish ``first_new_step``, which no earlier generation has reached.
    # That ends the recovery.
    first_new_step = max(group.progress.best_step or 0, group.restore.step) + 1
    launch = LaunchGeneration(generation, group.restore, first_new_step)
    return GroupDecision(group, (launch,), "Launching", now + REPEAT_S)


def _decide_training(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Decide while ranks run: follow a request to end or move, and react to any failure."""
    ranks = tuple(mark_ended_if_raised(rank, now) for rank in list_rank_reports(group, observation))
    end = group.end_request
    if end is not None and any(rank.ended_at is None for rank in ranks):
        text = f"sent SIGTERM to all ranks; SIGKILL follows after {end.grace_s:.0f} s"
        group = group.with_event(now, EventReason.ENDING, text).enter_stage(
            CoordinatorState.ENDING, now
        )
        return GroupDecision(
            group, (TerminateRanks(group.generation.number),), "EndRequested", now + end.grace_s
        )
    # The job fails if a restart would keep less than its ``restart.min_protection`` demands.
    low_protection = judge_protection(group, ranks, now)
    if low_protection is not None:
        return handle_failure(group, now, low_protection)
    # If the ranks' copies of the model differ, they may have to roll back.
    repair = repair_replicas(group, now)
    if repair is not None:
        return repair
    # Ranks that only serve the others, such as parameter servers, can fail too.
    all_ranks = (*ranks, *list_needed_serving_ranks(group, ranks))
    node_failure = find_node_failure(group, observation, now)
    verdict = judge_failure(all_ranks)
    failed = (rank for rank in all_ranks if has_failed(rank))
    # A lost node is the cause, unless a rank has failed for a reason of its own. A secondary
    # failure is that of a rank that has only lost a peer.
    if node_failure is not None and (verdict is None or all(map(is_secondary_failure, failed))):
        # The ranks on the surviving nodes may show that the loss happened earlier than we saw it.
        return handle_failure(group, now, correct_by_survivors(node_failure, group, observation))
    # A planned move to other nodes comes before the verdict, because the move's SIGTERM makes ranks
    # exit, which would look like a failure.
    move_result = finish_move(group, observation, ranks, now)
    if move_result is not None:
        return move_result
    if verdict is None:
        return _decide_without_failure(group, observation, ranks, now)
    # So far, ranks have only lost a peer. Wait briefly for that peer's own failure to be reported.
    if has_only_secondary_failures(all_ranks):
        deadline = _compute_cause_deadline(observation, verdict.at)
        if now < deadline:
            return GroupDecision(group, (), "WaitingForCulprit", deadline)
    # Before the script is blamed, check two other causes: failing storage, and a checkpoint of the
    # script's own that may be half-written.
    storage_result = blame_storage(group, observation, now, verdict)
    if storage_result is not None:
        return storage_result
    verdict = blame_checkpoint(verdict, observation, ranks, group)
    return handle_rank_failure(group, now, verdict)


def _decide_without_failure(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> Transition:
    """Decide while no rank has failed: they may have finished, await their state, or train."""
    all_exited = len(ranks) == group.spec.world_size and all(rank.exit_code == 0 for rank in ranks)
    if has_started_small(group) and not all(rank.elastic for rank in ranks):
        # The attempt has started on fewer nodes than requested. The script must allow that
        # (``elastic``) by the time it trains or exits.
        is_training = (find_training_start(group, ranks, now) or math.inf) <= now
        if all_exited or is_training:
            why = "its script does not allow that; see `elastic` in `run.restore`"
            return end_undersized_group(group, now, why)
    if all_exited:
        return _handle_clean_exit(group, observation, ranks, now)
    # Some ranks have never appeared in a report.
    if len(ranks) < group.spec.world_size and now - group.stage_since > LAUNCH_S:
        return handle_failure(group, now, launch_timeout_verdict(now))
    return await_state(group, observation, now) or _watch_progress(group, observation, ranks, now)


def _watch_progress(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> Transition:
    """Check running ranks for a hang, note when they train, and begin a move if one is due.

    A move stops the ranks on purpose, because better nodes are ready or the group must vacate.
    """
    hang = check_hang(group, observation, ranks, now)
    if hang.verdict is not None:
        storage_result = blame_storage(group, observation, now, hang.verdict)
        if storage_result is not None:
            return storage_result
        return handle_failure(hang.group, now, hang.verdict)
    group = hang.group
    actions: tuple[CoordinatorAction, ...] = hang.actions
    # A staged checkpoint is a copy in shared memory. Free it once all ranks have restored.
    has_staged = any(agent.status and agent.status.staged for agent in observation.agents)
    if has_staged and can_unstage(group, ranks):
        actions = (UnstageCheckpoints(), *actions)
    # The generation counts as training from its first new step on, which closes the open incident.
    if not group.generation.has_progressed:
        training_at = find_training_start(group, ranks, now)
        if training_at is not None and training_at <= now:
            group = mark_training(group, ranks, now)
        elif not must_let_script_save(group, observation):
            # No move begins before the first new step, unless the script must save for a shutdown.
            times = (training_at, hang.look_again_at, now + FIRST_STEP_CHECK_S)
            look_again_at = min(time for time in times if time is not None)
            return GroupDecision(group, actions, "WaitingForFirstStep", look_again_at)
    group, move_actions = begin_move(group, observation, ranks, now)
    reason = "Examining" if hang.actions else "Training"
    return GroupDecision(group, (*actions, *move_actions), reason, hang.look_again_at)


def _compute_cause_deadline(observation: GroupObservation, failed_at: float) -> float:
    """Return until when to wait for the real cause, while ranks report only lost peers.

    If an agent has not responded since the failure, its node may be lost. We then wait as long as
    it takes to notice that.

    A silent agent counts as lost after AGENT_LOST_S. Large jobs have longer heartbeat intervals
    than SHORTEST_S, so the difference is added.
    """
    wait_s = REAL_CAUSE_S
    if any(
        agent.heard_at is not None and agent.heard_at < failed_at for agent in observation.agents
    ):
        wait_s = AGENT_LOST_S + heartbeat_s(len(observation.agents)) - SHORTEST_S
    return failed_at + wait_s


def _handle_clean_exit(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> Transition:
    """After all ranks have exited with code 0, check ``success`` and store the outputs."""
    spec = group.spec
    missing_by_node = [
        agent.status.missing_files
        for agent in observation.agents
        if agent.status and agent.status.missing_files is not None
    ]
    # A file needs to exist on only one node, so it is missing until some node has it.
    missing = tuple(
        name for name in spec.success.files if all(name in names for names in missing_by_node)
    )
    # Not all nodes have reported their files, and one of those may have what is missing.
    if missing and len(missing_by_node) < spec.training_nodes:
        ended_at = max(rank.ended_at or now for rank in ranks)
        if now - ended_at <= FILES_S and not list_lost_agents(observation, now):
            return GroupDecision(group, (), "LookingForFiles", now + REPEAT_S)
        return handle_failure(group, now, judge_unseen_files(missing, now))
    incomplete_verdict = judge_success(ranks, spec.success.steps, missing, now)
    if incomplete_verdict is not None:
        return handle_failure(group, now, incomplete_verdict)
    # The script has ended before we saw it train, so close the open incident now.
    if not group.generation.has_progressed:
        group = mark_training(group, ranks, now)
    return await_outputs(group, observation, now) or group.enter_stage(
        CoordinatorState.FINISHING, now
    )


def _decide_stopping(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Wait until all ranks have ended and lost agents have been replaced.

    Then start the next generation.
    """
    lost_agents = list_lost_agents(observation, now)
    if lost_agents and now - group.stage_since > AGENT_RETURN_S:
        node = group.place(lost_agents[0].index).label
        text = (
            f"the agent on node {node} was lost and could not be replaced within "
            f"{AGENT_RETURN_S:.0f} s"
        )
        return lose_group(group, now, Reason.NODE_LOST, text)
    if lost_agents or not are_all_ranks_stopped(observation):
        stuck_pids = [
            pid for agent in observation.agents if agent.status for pid in agent.status.stuck_pids
        ]
        if stuck_pids and now - group.stage_since > AGENT_RETURN_S:
            text = f"processes {stuck_pids} survived SIGKILL. Restart their node"
            return lose_group(group, now, Reason.PROCESSES_STUCK, text)
        return stop_ranks(group, observation, now)
    # Wait while nodes copy the script's files, or a node that shuts down retries their upload.
    # This wait needs no limit: agents give up if storage stalls, and a shutdown ends the group.
    if is_copying_files(observation) or would_strand_files(group, observation):
        return GroupDecision(group, (), "CopyingFiles", now + REPEAT_S)
    # Don't restart over a broken link. It heals, or one of its nodes soon counts as lost.
    if list_link_failures(observation, now) and now - group.stage_since < AGENT_RETURN_S:
        return GroupDecision(group, (), "WaitingForNetwork", now + REPEAT_S)
    # Other nodes should train now, as when one is draining or has a fault.
    if needs_node_change(group, now):
        return group.enter_stage(CoordinatorState.REPLACING, now)
    # All ranks have stopped. Note the time, which ends the phase "stop" of the incident.
    if group.recovery is not None and group.recovery.stopped_at is None:
        group = replace(group, recovery=replace(group.recovery, stopped_at=now))
    if group.history.not_before is not None and now < group.history.not_before:
        # This is the backoff after repeated failures. Time limits count from ``stage_since``, so
        # move it: the pause must not use up the time in which a lost agent may return.
        group = replace(group, stage_since=group.history.not_before)
        return GroupDecision(group, (), "BackingOff", group.history.not_before)
    if not all(agent.status and agent.status.ready for agent in observation.agents):
        return group.enter_stage(CoordinatorState.WARMING, now)
    return _start_generation(group, observation, now)


def _decide_saving_stage(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Save the newest state, by the rule that fits the reason for the save.

    The group is either ending, or gives up its nodes. It does the latter for a preemption, or at a
    rung, the step where a sweep compares its jobs.
    """
    if group.end_request is not None or group.result.outcome is not None:
        return decide_saving(group, observation, now)
    return save_and_vacate(group, observation, now)


_BETWEEN_GENERATIONS = frozenset(
    {
        CoordinatorState.PLACING,
        CoordinatorState.WARMING,
        CoordinatorState.LOCATING,
        CoordinatorState.STAGING,
        CoordinatorState.STOPPING,
        CoordinatorState.REPLACING,
    }
)
_ENDS_AT_ONCE = _BETWEEN_GENERATIONS | {CoordinatorState.LAUNCHING}
_USES_LAUNCHERS = (CoordinatorState.WARMING, CoordinatorState.LAUNCHING, CoordinatorState.TRAINING)
_HANDLERS: Mapping[CoordinatorState, Callable[[Group, GroupObservation, float], Transition]] = {
    CoordinatorState.PLACING: _decide_placing,
    CoordinatorState.WARMING: _decide_warming,
    CoordinatorState.LOCATING: decide_locating,
    CoordinatorState.STAGING: decide_staging,
    CoordinatorState.LAUNCHING: _decide_launching,
    CoordinatorState.TRAINING: _decide_training,
    CoordinatorState.STOPPING: _decide_stopping,
    CoordinatorState.REPLACING: replace_nodes,
    CoordinatorState.FINISHING: finish_group,
    CoordinatorState.ENDING: decide_ending,
    CoordinatorState.SAVING: _decide_saving_stage,
    CoordinatorState.CLOSING: decide_closing,
    CoordinatorState.ENDED: decide_ended,
}
