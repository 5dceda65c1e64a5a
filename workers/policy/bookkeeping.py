"""PURE: the work of each decision that is the same in all states."""

from dataclasses import replace

from workers.policy.accounting import set_preparing, update_time_account
from workers.policy.active_nodes import update_membership
from workers.policy.checkpointing import apply_task_results, decide_checkpointing
from workers.policy.diagnosis.protection import (
    remember_protection,
    remember_start,
    warn_if_started_over,
)
from workers.policy.diagnosis.rank_progress import (
    follow_reporting,
    mark_ended_if_raised,
    report_nonfinite,
)
from workers.policy.integrity.replicas import compare_replicas
from workers.policy.integrity.rollback import finish_rollback
from workers.policy.integrity.verification import complete_incidents, judge_resume
from workers.policy.model.actions import CheckpointTask, ReleaseNode
from workers.policy.model.group import Group, GroupDecision
from workers.policy.model.observation import AgentEvent, GroupObservation, list_rank_reports
from workers.policy.model.states import Ended
from workers.policy.recovery.node_faults import add_own_faults
from workers.policy.recovery.planned_moves import follow_shutdowns
from workers.policy.recovery.rehearsal import record_restart


def record_news(
    group: Group, observation: GroupObservation, now: float
) -> tuple[Group, GroupObservation, tuple[CheckpointTask, ...]]:
    """Record what has happened since the last decision: to nodes, ranks, checkpoints and resumes.

    Returns also the amended observation, and the tasks that follow at once. That observation lists
    them as running, so that the rules wait for them.
    """
    group, observation = follow_shutdowns(group, add_own_faults(group, observation), now)
    group = _record_observation(group, observation, now)
    group = update_membership(group, observation, now)
    group, new_tasks = apply_task_results(group, observation, now)
    group, naming_tasks = compare_replicas(group, observation, now)
    new_tasks += naming_tasks
    observation = replace(observation, tasks=observation.tasks.union(new_tasks))
    group = record_restart(judge_resume(group, observation, now), observation, now)
    return group, observation, new_tasks


def add_background_work(
    decision: GroupDecision,
    observation: GroupObservation,
    new_tasks: tuple[CheckpointTask, ...],
    now: float,
) -> GroupDecision:
    """Add periodic checkpoints, the release of retired nodes, and the time account."""
    group = decision.group
    # If the group has just ended, no more verdicts of its ranks will come.
    group = judge_resume(group, observation, now, is_over=isinstance(group.state, Ended))
    group = complete_incidents(group)
    if isinstance(group.state, Ended):
        group = record_restart(group, observation, now)
    group, checkpoint_actions = decide_checkpointing(group, observation, now)
    releases = map(ReleaseNode, group.membership.retired)
    actions = (*decision.actions, *new_tasks, *checkpoint_actions, *releases)
    return replace(decision, group=update_time_account(group, now), actions=actions)


def _is_recorded(group: Group, note: AgentEvent) -> bool:
    content = (note.reason, note.text, note.rank)
    return any(
        (event.reason, event.message, event.rank) == content for event in group.event_log.events
    )


def _record_observation(group: Group, observation: GroupObservation, now: float) -> Group:
    """Record the nodes' notes as events, and keep what their rank reports show.

    A note is a message from an agent for the user. It is dropped if it says nothing new.
    """
    if observation.lapse_s:  # a stall of the coordinator must not use up the state's time
        group = group.with_state(since=group.state.since + observation.lapse_s)
    group = replace(group, fence=max(group.fence, observation.fence))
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
    group = remember_start(remember_protection(group, now), now)
    return warn_if_started_over(group, reached_step, now)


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
