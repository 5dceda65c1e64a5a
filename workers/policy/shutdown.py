"""PURE: ends a group: grace period after SIGTERM, final checkpoint, SIGKILL for the rest.

Every ending saves the newest snapshot, unless a request forbids it. An outcome never changes.
A group is ENDED only when none of its ranks runs on a reachable node.

``group.end_request`` is the server's request to end, and ``group.stage_since`` when the current
stage began. ``save_final_checkpoint`` returns a tuple of actions while it works, a text if it has
failed, and None once the state is stored.
"""

from __future__ import annotations

import signal
from dataclasses import replace

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.protocol.report import RankPhase
from keepstep.reasons import EventReason, Reason
from workers.contract.messages import FollowUp, Outcome, RankReport
from workers.policy.checkpoints.final_checkpoint import (
    AFTER_WAITING,
    FINAL_SAVE_S,
    save_final_checkpoint,
)
from workers.policy.diagnosis.incidents import put_incident
from workers.policy.model.actions import StopRanks, TerminateRanks
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision
from workers.policy.model.observation import (
    AGENT_RETURN_S,
    GroupObservation,
    find_storage_problem,
    is_copying_files,
    list_lost_agents,
    list_rank_reports,
)

ON_REQUEST = "ended on request"
NO_TRAINER = (
    "The job has `framework: {0}`, but KeepStep saw no Trainer of {0} train, "
    "so it saved no state. If the script has its own loop, use `framework: "
    "pytorch` and run.restore. If a shell script sets PYTHONPATH, keep the old value in it"
)
STOP_LIMIT_S = 120.0  # after this, removing the group must end the ranks


def finish_group(group: Group, observation: GroupObservation, now: float) -> GroupDecision:
    """Save the final checkpoint after all ranks have exited with code 0, then report success."""
    save_result = save_final_checkpoint(group, observation, now)
    if isinstance(save_result, tuple):  # the actions of a save that is in progress
        return GroupDecision(group, save_result, "WritingFinalCheckpoint", now + REPEAT_S)
    if save_result is not None:
        return _finish_unsaved(group, now, why=save_result)
    group = _warn_of_missing_steps(group, now)
    group = _warn_of_final_nan(group, now)
    if group.spec.world_size == 1:
        message = f"the {group.spec.role_of(0) or 'rank'} exited with code 0"
    else:
        message = f"all {group.spec.world_size} ranks exited with code 0"
    message += _describe_lack_of_new_steps(group)
    return close_group(group, now, Outcome.SUCCEEDED, Reason.COMPLETED, message)


def _finish_unsaved(group: Group, now: float, why: str) -> GroupDecision:
    """End a group whose ranks have succeeded, but whose final checkpoint could not be written."""
    message = f"all ranks exited with code 0, but the final checkpoint could not be written: {why}"
    group = _mark_unsaved(group, now, why)
    if group.storage_wait is None:
        return close_group(group, now, Outcome.SUCCEEDED, Reason.COMPLETED, message)
    # The group was still waiting for its storage when the save was given up. That is no success:
    # the last steps must run again, so the attempt ends as stopped if that was requested, else as
    # lost.
    if group.end_request:
        return close_group(group, now, Outcome.STOPPED, Reason.STOPPED, message)
    return close_group(group, now, Outcome.LOST, Reason.STORAGE_UNAVAILABLE, message)


def _warn_of_missing_steps(group: Group, now: float) -> Group:
    """Warn if a successful job has shown no training, which may mean a wrong setup.

    There are two cases. The spec names a trainer library, but no trainer ever ran. Or the job has
    no step, no checkpoint and no check of its results.
    """
    spec = group.spec
    progress = group.progress
    # A trainer that has stepped down did run, but without KeepStep's snapshots.
    saw_trainer = progress.reports_steps or group.protection.has_stepped_down
    expects_trainer = FRAMEWORKS[spec.framework].base  # it is a trainer on top of a framework
    if expects_trainer and not saw_trainer:
        return group.with_event(now, EventReason.STATE_NOT_SAVED, NO_TRAINER.format(spec.framework))
    has_steps = progress.best_step is not None or progress.counted_step is not None
    checks_results = spec.success.steps or spec.success.files or spec.outputs
    if not (has_steps or group.inventory.checkpoints or checks_results):
        text = (
            "all ranks exited with code 0, but the job reported no step and wrote no checkpoint. "
            "Set `outputs` in the spec to check results"
        )
        group = group.with_event(now, EventReason.FINISHED_WITHOUT_PROGRESS, text)
    return group


def _warn_of_final_nan(group: Group, now: float) -> Group:
    """Warn if the last metrics are NaN, and no sample has shown valid weights since.

    A study's trial gets no warning, because it reports NaN as its result.

    ``nonfinite_since`` is the step since which a rank's metrics are NaN or infinite, and
    ``finite_step`` the last step at which a sample of its weights was valid.
    """
    ranks = [rank for rank in group.ranks if (rank.nonfinite_since or 0) > (rank.finite_step or 0)]
    if not ranks or group.spec.trial:
        return group
    rank = ranks[0]
    names = ", ".join(name for name, _ in rank.nonfinite)
    text = (
        f"rank {rank.rank} reported NaN or infinite values of {names} from step "
        f"{rank.nonfinite_since} to the end. The weights may be ruined, so check the result. "
        "Set restart.stop_on_nan to make such a job fail"
    )
    return group.with_event(now, EventReason.DIVERGED, text, rank.rank)


def _describe_lack_of_new_steps(group: Group) -> str:
    """Return a remark if a job that started from another job's checkpoint made no step."""
    origin = group.spec.origin
    if origin is None or group.restore is None or group.restore.step != origin.step:
        return ""
    if any((rank.step or 0) > origin.step for rank in group.ranks):
        return ""
    return f"; it started from step {origin.step} and made no new step"


def _mark_unsaved(group: Group, now: float, why: str) -> Group:
    return group.with_result(unsaved=why).with_event(
        now, EventReason.CHECKPOINT_FAILED, f"the final checkpoint was not written: {why}"
    )


def end_idle_group(group: Group, now: float) -> Group:
    """End a group that is not training, at the server's request.

    If the request asks for a save and the nodes may hold snapshots worth saving, begin that save.
    Otherwise close the group at once. Snapshots are not worth saving during a rollback.
    """
    assert group.end_request is not None
    if group.end_request.save and group.may_hold_state:
        text = "the job was not training; its newest state is being saved"
        return group.with_event(now, EventReason.ENDING, text).enter_stage(
            CoordinatorState.SAVING, now
        )
    group = group.with_event(
        now, EventReason.ENDING, "the job was not training, so it ends at once"
    )
    return group.close(now, Outcome.STOPPED, Reason.STOPPED, ON_REQUEST)


def decide_saving(group: Group, observation: GroupObservation, now: float) -> GroupDecision:
    """Save the newest snapshots, unless the request forbids it, then close the group."""
    if group.end_request is None or group.end_request.save:
        save_result = save_final_checkpoint(group, observation, now)
        if isinstance(save_result, tuple):  # the actions of a save that is in progress
            return GroupDecision(group, save_result, "WritingFinalCheckpoint", now + REPEAT_S)
        if save_result is not None:
            group = _mark_unsaved(group, now, why=save_result)
    # After a failure, the outcome was set before the save, and stays. Otherwise the group ends on
    # request.
    if group.result.outcome is not None:
        return close_group(
            group, now, group.result.outcome, Reason(group.result.reason), group.result.message
        )
    return close_group(group, now, Outcome.STOPPED, Reason.STOPPED, ON_REQUEST)


def end_after_failure(
    group: Group, now: float, outcome: Outcome, reason: Reason, message: str
) -> GroupDecision:
    """End the group after a failure, and save its newest state first."""
    # This sets the outcome and orders the kill. If memory may hold snapshots, the group then goes
    # to SAVING instead of CLOSING.
    closed = close_group(group, now, outcome, reason, message)
    if group.may_hold_state:
        return replace(closed, group=closed.group.enter_stage(CoordinatorState.SAVING, now))
    return closed


def decide_ending(group: Group, observation: GroupObservation, now: float) -> GroupDecision:
    """Give the ranks their grace period after SIGTERM, then save if requested, and close."""
    request = group.end_request
    assert request is not None
    ranks = list_rank_reports(group, observation)
    is_running = any(rank.ended_at is None for rank in ranks)
    all_ended = len(ranks) == group.spec.world_size and not is_running
    deadline = group.stage_since + request.grace_s
    if not all_ended and now < deadline:
        terminate = TerminateRanks(group.generation.number)
        return GroupDecision(group, (terminate,), "GraceRunning", min(now + REPEAT_S, deadline))
    if all_ended:
        text = f"all ranks exited within the grace period of {request.grace_s:g} s"
    else:
        text = f"ranks still ran after the grace period of {request.grace_s:g} s; sent SIGKILL"
        text += _describe_crashed_rank(ranks)
    group = group.with_event(now, EventReason.ENDING, text)
    if request.save and group.may_hold_state:
        return decide_saving(group.enter_stage(CoordinatorState.SAVING, now), observation, now)
    group = _report_unsaved(group, ranks, now)
    return close_group(group, now, Outcome.STOPPED, Reason.STOPPED, ON_REQUEST)


def _describe_crashed_rank(ranks: tuple[RankReport, ...]) -> str:
    """Name a rank that crashed in the grace period, because others may have waited for it."""
    for rank in ranks:
        if rank.ended_at is None or rank.exit_code == 0 or rank.signal == signal.SIGTERM:
            continue
        if rank.signal is None:
            how = f"exited with code {rank.exit_code}"
        else:
            how = f"died of signal {rank.signal}"
        return f". They may have waited for rank {rank.rank}, which had {how}"
    return ""


def _has_saved(rank: RankReport) -> bool:
    """Return whether a rank has saved after SIGTERM. Without steps, only its exit code tells."""
    return rank.phase is RankPhase.DONE if rank.reports_steps else rank.exit_code == 0


def _report_unsaved(group: Group, ranks: tuple[RankReport, ...], now: float) -> Group:
    """Record an event for ranks that did not save their newest step after SIGTERM."""
    unsaved = [rank for rank in ranks if not _has_saved(rank)]
    if not unsaved:
        return group
    first = unsaved[0]
    if first.reports_steps:
        how = "ended without saving"
        where = f"rank {first.rank} was at step {first.step or 0}, phase {first.phase}"
    else:
        how = "ended by a signal or with an error"
        where = "the script reports no steps"
    step = group.checkpoint_step
    kept = f"the newest checkpoint has step {step}" if step else "there is no checkpoint"
    names = ", ".join(str(rank.rank) for rank in unsaved[:8])
    text = f"rank{'' if len(unsaved) == 1 else 's'} {names} {how}: {where}; {kept}"
    return group.with_event(now, EventReason.ENDING, text, first.rank)


def lose_group(
    group: Group, now: float, reason: Reason, message: str, *, saves: bool = False
) -> GroupDecision:
    """End the attempt as lost, so that the server starts another one.

    It first saves the state in the nodes' memory if that may be newer than storage: when nodes that
    have agents cannot start, or when a group that has trained gives up waiting for a lost or stuck
    node. ``saves`` asks for that save whatever the ``reason`` is.
    """
    # The open incident must say that another attempt follows.
    if group.recovery is not None:
        group = put_incident(
            group, replace(group.recovery.incident, action=FollowUp.RELAUNCH, action_reason=message)
        )
    cannot_start = (
        reason in (Reason.CANNOT_START, Reason.START_TIMEOUT)
        and group.stage is not CoordinatorState.PLACING
    )
    has_given_up_on_node = reason in AFTER_WAITING and not group.has_never_trained
    if saves or cannot_start or has_given_up_on_node:
        return end_after_failure(group, now, Outcome.LOST, reason, message)
    return close_group(group, now, Outcome.LOST, reason, message)  # storage has the newest state


def close_group(
    group: Group, now: float, outcome: Outcome, reason: Reason, message: str
) -> GroupDecision:
    """Set the group's outcome, and kill the remaining ranks. It saves nothing."""
    group = group.close(now, outcome, reason, message)
    return GroupDecision(group, (StopRanks(group.generation.number),), reason, now + REPEAT_S)


def _must_await_upload(group: Group, observation: GroupObservation, now: float) -> bool:
    """Return whether the group must stay until an object store accepts the script's files.

    The group stays while a responding node retries an upload. A canceled job does not wait.
    Neither does a job that must urgently leave nodes that are going away, unless a node that got
    SIGTERM still has time until its deadline.
    """
    request = observation.end_request or group.end_request
    is_canceled = request is not None and not request.will_resume
    must_free_nodes = group.membership.vacate is not None and group.membership.vacate.urgent
    has_time = any(now < shutdown.deadline for shutdown in observation.shutdowns.values())
    if is_canceled or (must_free_nodes and not has_time):
        return False
    retrying = (
        agent for agent in observation.agents if agent.status and agent.status.retries_files
    )
    return any(agent.missing_since is None and not agent.node_lost for agent in retrying)


def decide_closing(group: Group, observation: GroupObservation, now: float) -> GroupDecision:
    """Kill the remaining ranks, wait for them and for the script's files, then end the group."""
    stop_actions = (StopRanks(group.generation.number),)
    if _must_await_upload(group, observation, now):
        problem = find_storage_problem(group, observation, needs_writes=True)
        waiting = group if problem is None else group.with_storage_wait(now, problem)
        return GroupDecision(waiting, stop_actions, "WaitingForStorage", now + REPEAT_S)
    group = replace(group, storage_wait=None)
    waited_s = now - group.stage_since
    if is_copying_files(observation) and waited_s <= FINAL_SAVE_S:
        return GroupDecision(group, stop_actions, "CopyingFiles", now + REPEAT_S)
    lost_nodes = {agent.index for agent in list_lost_agents(observation, now)}
    statuses = [
        agent.status
        for agent in observation.agents
        if agent.status and agent.index not in lost_nodes
    ]
    # ``stuck_pids`` processes have survived SIGKILL. Ignore them after AGENT_RETURN_S, or at once
    # after a failed final checkpoint, which has waited for them already.
    ignores_stuck = waited_s > AGENT_RETURN_S or group.result.unsaved is not None
    all_stopped = all(
        status.stopped or (status.stuck_pids and ignores_stuck) for status in statuses
    )
    # A launch may still be on its way to a node that has neither carried it out nor fenced it.
    may_launch = any(
        max(status.generation, status.fenced_generation) < group.generation.number
        for status in statuses
    )
    if (all_stopped and not may_launch) or waited_s > STOP_LIMIT_S:
        assert group.result.outcome is not None
        ended_at = group.result.ended_at or _find_end_time(group, now)
        group = group.enter_stage(CoordinatorState.ENDED, now).with_result(ended_at=ended_at)
        return GroupDecision(group, (), group.result.reason)
    return GroupDecision(group, stop_actions, "StoppingRanks", now + REPEAT_S)


def _find_end_time(group: Group, now: float) -> float:
    """Return when the last rank ended, or ``now`` if not all have reported their end."""
    ends = [rank.ended_at for rank in group.ranks if rank.ended_at is not None]
    return max(ends) if ends and len(ends) == len(group.ranks) else now


def decide_ended(group: Group, observation: GroupObservation, now: float) -> GroupDecision:
    return GroupDecision(group, (), group.result.reason)
